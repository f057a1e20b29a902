"""Real third-party servers, and stand-ins for a model provider and notification receivers."""
