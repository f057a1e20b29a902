"""Keep the worker's secrets out of what its child processes inherit."""

import os
from collections.abc import Mapping

from coordinator.common.config.environment import PREFIX
from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE
from coordinator.common.runtime.sources import TERMINAL_VARIABLE

SECRET_VARIABLES = (
    JOIN_TOKEN_VARIABLE,  # A deployment reads the environment file again, which may have it.
    TERMINAL_VARIABLE,
    "CONSUL_HTTP_TOKEN",
    "CONSUL_HTTP_TOKEN_FILE",
    "CONSUL_HTTP_AUTH",
    "CONSUL_CLIENT_CERT",
    "CONSUL_CLIENT_KEY",
)
"""The agent's own secrets, which cron runs and task handlers never inherit."""


def is_secret(name: str) -> bool:
    """Return whether a variable is in `SECRET_VARIABLES` or overrides the configuration, which holds many secrets."""
    return name.upper() in SECRET_VARIABLES or name.upper().startswith(PREFIX)


def without_secrets(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return an environment without secrets."""
    return {name: value for name, value in environment.items() if not is_secret(name)}
