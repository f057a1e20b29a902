"""Drive one real component step by step, without a cluster."""
