"""Backup files, and the transfer of user state between a file and a running cluster."""
