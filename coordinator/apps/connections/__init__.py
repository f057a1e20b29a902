"""The OAuth grants of a user. worker_agent/connections/README.md explains how they are made and stored."""
