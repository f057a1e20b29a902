"""Take back the values that a state's model rejects, so that one bad write does not fail every later turn.

LangGraph stores a node's output unchecked, and validates the state only when the next node starts. A rejected field
gets the value that it had before the graph's last input. The others stay, because they may record a finished payment.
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


def restore_rejected(run: GraphRun, channels: dict[str, Any]) -> set[str]:
    """Replace the channels of the outermost graph whose values its state's class rejects. Return their names."""
    schema = getattr(run.builder, "state_schema", None)
    is_checked = isinstance(schema, type) and (issubclass(schema, BaseModel) or is_dataclass(schema))
    current = {key: channels[key] for key in run.builder.schemas[schema] if key in channels} if is_checked else {}
    if not current or _accepts(schema, current):
        return set()

    inputs = [row for row in run.thread.rows if row.is_root_checkpoint and START in row.refs]
    earlier = inputs[-1].refs if inputs else {}
    restored = dict(current)
    for key, channel in current.items():
        if isinstance(channel, LastValue | BinaryOperatorAggregate):  # The others have no whole value in a checkpoint.
            restored[key] = channel.from_checkpoint(run.load(earlier[key]) if key in earlier else MISSING)
    if not inputs or not _accepts(schema, restored):  # A deployment has changed the class. Let LangGraph report that.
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


def _accepts(schema: Any, channels: Mapping[str, Any]) -> bool:
    try:
        schema(**{key: channel.get() for key, channel in channels.items() if channel.is_available()})
    except ValidationError as error:
        return all(each["type"] == "missing" and len(each["loc"]) == 1 for each in error.errors())  # Input may add it.
    except Exception:  # A validator may raise anything.
        return False
    return True
