"""The `clusterctl schedules` commands."""
