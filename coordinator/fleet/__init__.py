"""The agent platform's durable tasks, and their balancing, scaling, quotas and monitoring."""
