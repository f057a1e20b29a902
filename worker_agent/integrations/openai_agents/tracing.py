"""Keep the runs of other providers' models out of OpenAI's traces.

Unless it is told otherwise, the SDK uploads each prompt, reply and tool result whenever OPENAI_API_KEY is set.
"""

from __future__ import annotations

from typing import Any

from agents import Agent, RunConfig
from agents.run_internal.turn_preparation import get_model
from agents.tracing import get_trace_provider
from agents.tracing.processors import default_processor


def is_upload_unasked(agent: Agent[Any], config: RunConfig) -> bool:
    """Return whether a trace would take a run to OpenAI, although the app has sent it elsewhere."""
    if config.tracing_disabled or config.tracing or _has_own_processors():
        return False
    return not _is_at_openai(get_model(agent, config))


def _has_own_processors() -> bool:
    provider: Any = get_trace_provider()
    if not hasattr(provider, "_multi_processor"):  # The app has its own provider.
        return True
    return tuple(provider._multi_processor._processors) != (default_processor(),)


def _is_at_openai(model: Any) -> bool:
    client = getattr(model, "_client", None)
    url = getattr(client, "base_url", None)
    return str(getattr(url, "host", "")).endswith(".openai.com")
