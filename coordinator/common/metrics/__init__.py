"""What masters, workers and the configuration know about metrics: names, histogram buckets and expressions."""
