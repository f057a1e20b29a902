"""The `clusterctl service` commands."""
