"""`tools/bench sweep`: how the cost of each feature grows with its size."""
