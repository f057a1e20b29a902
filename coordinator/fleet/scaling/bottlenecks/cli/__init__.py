"""The bottlenecks command of clusterctl."""
