"""Validate submitted arguments without delaying the worker or other users."""
