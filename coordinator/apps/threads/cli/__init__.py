"""`clusterctl chat` and the `clusterctl threads` commands."""
