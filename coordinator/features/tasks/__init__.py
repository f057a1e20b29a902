"""Tasks: the model, catalog, client and commands. Dispatchers and executors are in `worker_agent.tasks`."""
