"""Reading the event log: events arrive at once, in order, and never with an unreported gap."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordinator.common.model import LogRecord, WallMs
from coordinator.common.model.errors import InvalidRequest, Overloaded
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State
from coordinator.core.raft.node import RaftNode
from coordinator.server.rpc.stream_waiter import StreamWaiter
from coordinator.server.telemetry.event_log import EventLog


def kept(first: int, last: int) -> State:
    """Return a state that retains the events `first` to `last`."""
    records = {number: LogRecord(number, number, WallMs(number), "node", "w1", "") for number in range(first, last + 1)}
    return State(events=Map(records), next_event_sequence=last + 1)


def log_of(state: State) -> EventLog:
    raft = cast(RaftNode, SimpleNamespace(state=state, on_transition=lambda callback: None))
    return EventLog(raft, StreamWaiter("m1", raft, asyncio.Event()))


async def told(state: State, from_sequence: int, *, continues: bool = False) -> list[list[int]]:
    """Return the sequence numbers in each batch of a read without follow."""
    batches = log_of(state).read(from_sequence, 0, False, "", continues=continues)
    return [[record.sequence for record in batch.records] async for batch in batches]


async def test_first_batch_is_sent_even_if_empty() -> None:
    """The first batch is sent even if empty, so that a reader can tell an idle log from a lost master."""
    assert await told(kept(1, 3), 2) == [[2, 3]]
    assert await told(kept(1, 3), 4) == [[]]


async def test_pruned_events_fail_only_a_resuming_reader() -> None:
    """A new reader gets the retained events; a resuming reader gets an error if some were pruned."""
    assert await told(kept(5, 6), 1) == [[5, 6]]
    assert await told(kept(5, 6), 5, continues=True) == [[5, 6]]
    with pytest.raises(Overloaded, match="it needs event 4, but the oldest retained event is 5"):
        await told(kept(5, 6), 4, continues=True)


async def test_a_period_is_applied_before_the_count() -> None:
    """A start without a count gives all events of the period."""
    log = log_of(kept(1, 900))

    async def read(latest: int, follow: bool = False, **period: Any) -> list[int]:
        return [each.sequence async for batch in log.read(0, latest, follow, "", **period) for each in batch.records]

    assert await read(2, until_ms=50) == [49, 50]
    assert await read(0, since_ms=10, until_ms=700) == list(range(10, 701))
    with pytest.raises(InvalidRequest, match="the start must come first"):
        await read(0, since_ms=2, until_ms=1)
    with pytest.raises(InvalidRequest, match="cannot follow"):
        await read(0, follow=True, until_ms=1)
