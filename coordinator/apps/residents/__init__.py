"""What operators see of resident programs. worker_agent/residents/README.md explains how they run."""
