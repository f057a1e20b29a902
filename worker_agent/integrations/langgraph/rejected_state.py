"""Take back the values that a state's model rejects, so that one bad write does not fail every later turn.

LangGraph stores a node's output unchecked, and validates the state only when the next node starts. A rejected field
gets the value that it had before the graph's last input. The others stay, because they may record a finished payment.
A value that was valid when its run ended stays too: a deployment has changed the class, and LangGraph reports that.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any

from langgraph._internal._typing import MISSING
from langgraph.channels import BinaryOperatorAggregate, LastValue
from langgraph.constants import START
from pydantic import BaseModel, ValidationError

from worker_agent.integrations.langgraph.run import GraphRun
from worker_agent.integrations.langgraph.thread import Row


def mark_if_rejected(run: GraphRun) -> None:
    """Note a run that ends with a rejected state. It does not fail, because no node starts after that write."""
    if _fields_if_rejected(run, run.channels):
        run.hold([Row("rejected", namespace="", id=run.id, info=[], refs={})])


def restore_rejected(run: GraphRun, channels: dict[str, Any]) -> set[str]:
    """Replace the channels of the outermost graph whose values its state's class rejects. Return their names."""
    current = _fields_if_rejected(run, channels)
    previous = run.thread.before_run(run.id).run if current else None
    if not previous or (previous.has_ended_cleanly and not run.thread.find("rejected", "", previous.id)):
        return set()

    schema = run.builder.state_schema
    inputs = [row for row in run.thread.rows if row.is_root_checkpoint and START in row.refs]
    earlier = inputs[-1].refs if inputs else {}
    restored = dict(current)
    for key, channel in current.items():
        if isinstance(channel, LastValue | BinaryOperatorAggregate):  # The others have no whole value in a checkpoint.
            restored[key] = channel.from_checkpoint(run.load(earlier[key]) if key in earlier else MISSING)
    if not inputs or not _accepts(schema, restored):  # The last run is not the cause.
        return set()

    rejected = set()
    for key, channel in current.items():
        if _accepts(schema, restored | {key: channel}):
            restored[key] = channel
        else:
            rejected.add(key)
    channels.update(restored)
    run.adapter.ctx.log.warning("the graph's state rejects what the last turn wrote to %s, so that is undone", rejected)
    return rejected


def _fields_if_rejected(run: GraphRun, channels: Mapping[str, Any]) -> dict[str, Any]:
    """Return the channels of the state's fields if its class rejects their values, and otherwise none."""
    schema = getattr(run.builder, "state_schema", None)
    is_checked = isinstance(schema, type) and (issubclass(schema, BaseModel) or is_dataclass(schema))
    fields = {key: channels[key] for key in run.builder.schemas[schema] if key in channels} if is_checked else {}
    return fields if fields and not _accepts(schema, fields) else {}


def _accepts(schema: Any, channels: Mapping[str, Any]) -> bool:
    try:
        schema(**{key: channel.get() for key, channel in channels.items() if channel.is_available()})
    except ValidationError as error:
        return all(each["type"] == "missing" and len(each["loc"]) == 1 for each in error.errors())  # Input may add it.
    except Exception:  # A validator may raise anything.
        return False
    return True
