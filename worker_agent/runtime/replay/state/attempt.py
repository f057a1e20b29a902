"""One run of a transaction's function. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from worker_agent.common.protocol.requests import Changes
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.state.branch_writes import BranchWrites


@dataclass(eq=False, slots=True)
class TransactionAttempt:
    """What the function has read and changed so far."""

    number: int
    """See `Transact`."""
    changes: Changes = field(default_factory=Changes)
    texts: dict[str, str | None] = field(default_factory=dict)
    """The values that it has read, by key."""
    log_keys: set[str] = field(default_factory=set)
    """The logs that it has read."""
    calls: list[CallRecord] = field(default_factory=list)
    """The times that it has drawn, and the model calls that it has paid for."""
    branch_writes: BranchWrites = field(default_factory=BranchWrites)
