"""The clusterctl commands for managed instances."""
