"""What the agent platform's commands, dashboard and workers share."""
