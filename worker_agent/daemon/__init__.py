"""The worker daemon: its command, and the assembly of its parts. Start with agent.py."""
