"""The `clusterctl health` command."""
