"""Health checks and metrics of a worker."""
