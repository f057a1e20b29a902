"""The tools for testing an app."""
