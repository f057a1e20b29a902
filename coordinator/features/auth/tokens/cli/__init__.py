"""The `clusterctl` commands for tokens."""
