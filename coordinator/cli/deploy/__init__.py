"""`clusterctl deploy`: plan a release, prove it, make it current, and watch the instances change over."""
