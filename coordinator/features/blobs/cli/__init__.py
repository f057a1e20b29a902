"""The `clusterctl blobs` commands."""
