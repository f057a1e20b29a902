"""Schedule parsing and time zone arithmetic."""
