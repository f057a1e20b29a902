"""The clusterctl commands for join tokens."""
