"""The clusterctl commands that manage access to a running cluster."""
