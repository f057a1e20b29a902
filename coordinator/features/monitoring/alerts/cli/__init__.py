"""The `clusterctl alerts` commands."""
