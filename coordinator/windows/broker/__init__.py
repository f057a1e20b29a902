"""The privilege broker, which performs allow-listed operations for unprivileged tasks."""
