"""Tasks: the model, catalog, client and commands. Owners and executors are in `worker_agent.tasks`.

A task's *owner* is the worker that stores it: the primary of its user's shard. The owner's *dispatcher* assigns it to
an *instance*, a worker that runs the app. tools/docs/concepts/glossary.md defines the other terms.
"""
