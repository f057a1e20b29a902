"""The environment of child processes."""

import os

from coordinator.features.tasks.model import QUEUES

SECRET_VARIABLES = (
    "WORKER_AGENT_TOKEN",
    "CONSUL_HTTP_TOKEN",
    "CONSUL_HTTP_TOKEN_FILE",
    "CONSUL_HTTP_AUTH",
    "CONSUL_CLIENT_CERT",
    "CONSUL_CLIENT_KEY",
    "CLUSTER__DISCOVERY__CONSUL__TOKEN",
    "CLUSTER__BLOBS__URL",
    "CLUSTER__LLM__API_KEY",
    "CLUSTER__CACHE__REDIS_URL",
    "CLUSTER__CACHE__POSTGRES_URL",
    *(f"CLUSTER__TASKS__QUEUES__{queue.upper()}" for queue in QUEUES),
)
"""The agent's own secrets, which cron runs and task handlers never inherit."""


def is_secret(name: str) -> bool:
    """Return whether a variable is in `SECRET_VARIABLES` or configures an alert channel, which can have any name."""
    return name.upper() in SECRET_VARIABLES or name.upper().startswith("CLUSTER__ALERTS__CHANNELS__")


def without_secrets() -> dict[str, str]:
    """Return this process's environment without secrets."""
    return {name: value for name, value in os.environ.items() if not is_secret(name)}
