"""Scheduled backups: their settings, where they are kept, and when they are taken. cli/backup/ writes the files."""
