"""One run of a transaction's function. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field

from worker_agent.common.protocol.requests import Changes
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.state.branch_writes import BranchWrites


@dataclass(eq=False, slots=True)
class TransactionAttempt:
    """What one run of a transaction's function has read and changed so far."""

    number: int
    """The id of this run within the task's attempt, by which the worker links its reads to its `Transact` request."""
    changes: Changes = field(default_factory=Changes)
    texts: dict[str, str | None] = field(default_factory=dict)
    """The values that it has read, by key."""
    log_keys: set[str] = field(default_factory=set)
    """The keys of the logs that the function has read."""
    calls: list[CallRecord] = field(default_factory=list)
    """The entries of the function's calls for times, random values and model replies, which its next run reuses."""
    branch_writes: BranchWrites = field(default_factory=BranchWrites)
