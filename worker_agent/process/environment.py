"""The environment of child processes."""

import os

from coordinator.tasks.model import QUEUES

SECRET_VARIABLES = (
    "WORKER_AGENT_TOKEN",
    "CONSUL_HTTP_TOKEN",
    "CLUSTER__DISCOVERY__CONSUL__TOKEN",
    "CLUSTER__LLM__API_KEY",
    "CLUSTER__CACHE__REDIS_URL",
    "CLUSTER__CACHE__POSTGRES_URL",
    *(f"CLUSTER__TASKS__QUEUES__{queue.upper()}" for queue in QUEUES),
)
"""The agent's own secrets, which cron runs and task handlers never inherit."""


def without_secrets() -> dict[str, str]:
    """Return this process's environment without `SECRET_VARIABLES`."""
    return {name: value for name, value in os.environ.items() if name.upper() not in SECRET_VARIABLES}
