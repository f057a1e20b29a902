"""Point model clients at the stand-in model, and run it for `clusterctl dev --stand-in`."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from coordinator.apps.common.providers import OPENAI, PROVIDERS
from coordinator.common.config.environment import REPLACED_URL_VARIABLE, STAND_IN_URL_VARIABLE
from coordinator.local.errors import LocalError

_API_KEY = "sk-stand-in-key"


def stand_in_environment(url: str, api_key: str = "") -> dict[str, str]:
    """Return the variables that send each provider's clients to a stand-in model, and replace their keys."""
    variables = {}
    for provider in PROVIDERS:
        variables[provider.url_variable] = url + provider.stand_in_path
        variables |= dict.fromkeys(provider.key_variables, api_key or _API_KEY)
    return variables


def replace_providers(url: str, environment: Mapping[str, str]) -> None:
    """Put a stand-in's variables into this process's environment, and remove whatever would get past them."""
    replaced_url = os.environ.get(REPLACED_URL_VARIABLE) or os.environ.get(OPENAI.url_variable) or OPENAI.default_url
    os.environ[REPLACED_URL_VARIABLE] = replaced_url
    os.environ[STAND_IN_URL_VARIABLE] = url
    os.environ.update(environment)
    # LangChain, LiteLLM and the providers' clients prefer these to the usual ones.
    for name in ("OPENAI_API_BASE", "ANTHROPIC_API_URL", "ANTHROPIC_API_BASE", "ANTHROPIC_AUTH_TOKEN"):
        os.environ.pop(name, None)
    os.environ.pop("GOOGLE_GENAI_USE_VERTEXAI", None)
    # The Agents SDK would send its traces to OpenAI, whatever the address of the model.
    os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"


@contextmanager
def running_stand_in() -> Iterator[str]:
    """Run the stand-in model until the block ends, for all processes that start meanwhile. Yield its address.

    Raises:
        LocalError: It did not start.
    """
    command = [sys.executable, "-P", "-m", "worker_agent.testing.stand_in"]
    # It exits when its input closes, so it also ends if this process is killed.
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        url = process.stdout.readline().strip()
        if not url:
            raise LocalError(f"the stand-in model exited with status {process.wait()}; see its error above")
        replace_providers(url, stand_in_environment(url))
        yield url
