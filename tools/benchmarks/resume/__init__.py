"""How soon tasks continue after a worker fails, and whether restarts fail requests."""
