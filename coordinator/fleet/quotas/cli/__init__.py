"""The `clusterctl quota` commands."""
