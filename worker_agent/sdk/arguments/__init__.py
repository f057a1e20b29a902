"""Bound the time that validating arguments may take."""
