"""Stream the event log: retained events first, then new ones.

Each reader holds only a cursor into the replicated state, so a slow reader uses no extra memory. A reader that falls
behind the retention limit gets an error instead of a gap.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from coordinator.common.model import LogRecord
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import InvalidRequest, Overloaded
from coordinator.core.machine.draft import EVENTS_KEPT
from coordinator.core.machine.state import Transition
from coordinator.core.raft.node import RaftNode

LATEST_DEFAULT = 100
RECORDS_PER_MESSAGE_MAX = 500


class EventLog:
    """Reads events from the local state, which may lag behind the leader's."""

    def __init__(self, raft: RaftNode, stopping: asyncio.Event) -> None:
        self._raft = raft
        self._stopping = stopping
        self._more = asyncio.Event()
        raft.on_transition(self._on_transition)

    def _on_transition(self, transition: Transition) -> None:
        if transition.records:
            self.wake()

    def wake(self) -> None:
        """Wake all readers, after new events or at shutdown."""
        self._more.set()
        self._more = asyncio.Event()

    async def read(
        self,
        from_sequence: int,
        latest: int,
        follow: bool,
        kind: str,
        *,
        continues: bool = False,
        since_ms: int = 0,
        until_ms: int = 0,
    ) -> AsyncIterator[list[LogRecord]]:
        """Yield batches of events in order. The first is yielded immediately, even if empty, to confirm the stream.

        The stream ends after the newest event or, with `follow`, at shutdown. `continues` marks a resumed stream whose
        reader has seen everything before `from_sequence`.

        Raises:
            InvalidRequest: The period is invalid.
            Overloaded: The next event is no longer retained. A new stream starts at the oldest event instead.
        """
        check_period(since_ms, until_ms)
        if follow and until_ms:
            raise InvalidRequest("cannot follow events up to an end time; leave out one of the two")

        def is_wanted(record: LogRecord) -> bool:
            return kind in ("", record.kind) and since_ms <= record.at_ms <= (until_ms or record.at_ms)

        next_sequence = from_sequence or self._first_of_latest(
            latest or (EVENTS_KEPT if since_ms else LATEST_DEFAULT), is_wanted
        )
        is_first = True
        while True:
            # Capture the event before reading the state, to avoid a lost wakeup.
            more = self._more
            state = self._raft.state
            oldest = state.next_event_sequence - len(state.events)
            if next_sequence < oldest:
                if continues or not is_first:
                    raise Overloaded(
                        f"this reader fell behind: it needs event {next_sequence}, but the oldest retained event "
                        f"is {oldest}; resume from there"
                    )
                next_sequence = oldest
            end = min(state.next_event_sequence, next_sequence + RECORDS_PER_MESSAGE_MAX)
            batch = [state.events[sequence] for sequence in range(next_sequence, end)]
            next_sequence = max(next_sequence, end)
            wanted = list(filter(is_wanted, batch))
            if wanted or is_first:
                is_first = False
                yield wanted
            if batch:
                continue
            if not follow or self._stopping.is_set():
                return
            await more.wait()

    def _first_of_latest(self, latest: int, is_wanted: Callable[[LogRecord], bool]) -> int:
        """Return the sequence number at which the last `latest` wanted events begin."""
        state = self._raft.state
        found = 0
        sequence = state.next_event_sequence
        while sequence - 1 in state.events and found < latest:
            sequence -= 1
            found += is_wanted(state.events[sequence])
        return max(1, sequence)
