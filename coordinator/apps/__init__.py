"""The agent platform's features for apps and their users, and the commands that deploy and run an app."""
