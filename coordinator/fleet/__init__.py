"""The fleet's layer: durable tasks, and their balancing, scaling, quotas and monitoring."""
