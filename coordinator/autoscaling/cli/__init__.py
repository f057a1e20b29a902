"""The `clusterctl scale` commands."""
