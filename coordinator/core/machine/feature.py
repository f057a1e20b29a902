"""What a feature adds to the replicated state machine."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

from coordinator.common.feature_list import load_parts
from coordinator.common.model import ClusterSettings
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.state import State
from coordinator.core.machine.table import Index, Table

Handler = Callable[[Draft, Any], None]
"""Applies one operation's message to a draft, or raises Refused."""


@dataclass(frozen=True)
class MachinePart:
    """The tables, command handlers and hooks that one feature adds to the replicated state machine.

    Every function here must be deterministic: no clock, I/O or randomness.
    """

    handlers: Mapping[int, Mapping[str, Handler]]
    """Handlers by the cluster version that introduced them, then by field name in `Command.operation`."""
    tables: Sequence[Table[Any, Any]] = ()
    indexes: Sequence[Index[Any, Any]] = ()
    on_settings_changed: Callable[[Draft, ClusterSettings], None] = lambda draft, before: None
    """Hook called with the draft and the old settings when a command sets the cluster settings. May raise Refused."""
    on_nodes_changed: Callable[[Draft], None] = lambda draft: None
    """Hook called at the end of a command that has changed a worker's record."""
    on_node_removed: Callable[[Draft, str], None] = lambda draft, node_id: None
    """Hook called with the draft and the worker's id, in the command that deletes a worker."""
    manages_node: Callable[[Draft, str], bool] = lambda draft, node_id: False
    """Returns whether the feature starts and stops this worker, as opposed to an operator."""
    on_restore: Callable[[Draft], None] = lambda draft: None
    """Hook called when a backup is restored. It ends pending work, which the original cluster may have done since."""
    forget_workers: Callable[[Draft], None] = lambda draft: None
    """Drops all live references to workers, when a backup is restored onto new ones."""
    validate: Callable[[State], None] = lambda state: None
    """Asserts the invariants of one state."""
    validate_step: Callable[[State, State], None] = lambda before, after: None
    """Asserts the invariants between consecutive states."""


@cache
def machine_parts() -> tuple[MachinePart, ...]:
    """Return the machine part of every feature."""
    return load_parts("machine")
