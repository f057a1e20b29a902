"""The parts of connections that need no declaration. See worker_agent/connections/README.md."""
