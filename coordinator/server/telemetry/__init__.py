"""The master's metrics and health reporting."""
