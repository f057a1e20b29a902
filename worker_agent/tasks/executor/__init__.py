"""Run an application's tasks in supervised child processes. Start at executor.py."""
