"""clusterctl, the command-line client."""
