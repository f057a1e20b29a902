"""What `clusterctl status check` does: survey the daemons, evaluate the facts, and write a report."""
