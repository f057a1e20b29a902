"""Identify what a handler gives a graph, so that a replay can tell whether it is the same.

The input must always be the same. The rest is compared only after a conflict on a state key: the run stands if it
cannot have got the key's old value from the handler (runtime/replay/agent_calls.py).
"""

from __future__ import annotations

from itertools import count
from typing import Any
from uuid import uuid4

from langchain_core.runnables import RunnableConfig

from coordinator.features.tasks.payloads import to_plain
from worker_agent.runtime.metering.attribution import current_owner
from worker_agent.runtime.replay.identity import digest
from worker_agent.sdk.context import BlockingContext, Context

_graph_numbers = count()


def new_graph_id() -> str:
    """Return an id for a new graph. It is the same in each process only if the app builds the graph at its start."""
    if current_owner.get().context:
        return uuid4().hex  # Its prompts and closures may hold anything that the task has read.
    return str(next(_graph_numbers))


def plain_input(input: Any) -> Any:
    """Return a graph's input as JSON that is the same in every attempt."""
    return _without_message_ids(to_plain(input, converts_keys=True, unknown=lambda each: type(each).__name__))


def setup_digest(graph_id: str, config: RunnableConfig, context: Any) -> str:
    """Return a digest of what a run's nodes get besides the input. It is a random one if that cannot be compared."""
    given = [graph_id, config.get("configurable"), config.get("metadata"), config.get("tags"), context]
    try:
        return digest(to_plain(given, converts_keys=True, unknown=_refuse_unless_context))
    except (ValueError, RecursionError):
        return uuid4().hex


def _refuse_unless_context(value: object) -> None:
    # What a node reads through `ctx` is in the journal.
    if not isinstance(value, Context | BlockingContext):
        raise ValueError(f"a {type(value).__name__} has no JSON form")


def _without_message_ids(value: Any) -> Any:
    """Leave out the ids that LangChain generates for new messages, which differ in every attempt."""
    if isinstance(value, list):
        return [_without_message_ids(each) for each in value]
    if isinstance(value, dict):
        is_message = "content" in value and "type" in value
        return {key: _without_message_ids(each) for key, each in value.items() if not (is_message and key == "id")}
    return value
