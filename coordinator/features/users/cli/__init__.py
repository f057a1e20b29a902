"""The `clusterctl users` commands."""
