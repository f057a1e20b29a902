"""The metrics and capacity commands of clusterctl."""
