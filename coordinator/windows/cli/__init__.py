"""The `clusterctl windows` commands."""
