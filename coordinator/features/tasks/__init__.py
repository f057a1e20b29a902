"""Tasks: the model, catalog, client and commands. Owners and executors are in `worker_agent.tasks`."""
