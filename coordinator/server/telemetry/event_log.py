"""Stream the event log: retained events first, then new ones.

Each reader holds only a cursor into the replicated state, so a slow reader uses no extra memory. A reader that falls
behind the retention limit gets an error instead of a gap.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from coordinator.common.model import LogRecord
from coordinator.common.model.clock import check_period
from coordinator.common.model.errors import InvalidRequest, Overloaded, RefusalReason, Refused
from coordinator.core.machine.draft import EVENTS_KEPT
from coordinator.core.machine.state import State, Transition
from coordinator.core.raft.node import RaftNode
from coordinator.server.rpc.stream_waiter import StreamWaiter, next_heartbeat_s

LATEST_DEFAULT = 100
RECORDS_PER_MESSAGE_MAX = 500


@dataclass(frozen=True, slots=True)
class EventBatch:
    """Events, and the position from which a reader resumes after them."""

    records: list[LogRecord]
    cluster_id: str
    next_sequence: int
    """0 while the reader waits for a start in the future, which a resumed stream would take for a restore."""


class EventLog:
    """Reads events from the local state, which may lag behind the leader's."""

    def __init__(self, raft: RaftNode, waiter: StreamWaiter) -> None:
        self._raft = raft
        self._waiter = waiter
        self._announced_sequence = 0
        raft.on_transition(self._on_transition)

    def _on_transition(self, transition: Transition) -> None:
        # Look at the state, because an installed snapshot lists no records.
        if transition.state.next_event_sequence != self._announced_sequence:
            self._announced_sequence = transition.state.next_event_sequence
            self._waiter.wake()

    async def read(
        self,
        from_sequence: int,
        latest: int,
        follow: bool,
        kind: str,
        *,
        continues: bool = False,
        cluster_id: str = "",
        since_ms: int = 0,
        until_ms: int = 0,
    ) -> AsyncIterator[EventBatch]:
        """Yield batches of events in order. The first is yielded immediately, even if empty, to confirm the stream.

        The stream ends after the newest event. With `follow`, it goes on, with empty batches as heartbeats. `continues`
        marks a resumed stream whose reader has seen everything before `from_sequence` in the cluster `cluster_id`.

        Raises:
            InvalidRequest: The period is invalid.
            Overloaded: The next event is no longer retained. A new stream starts at the oldest event instead.
            Refused: The cluster has been restored since the reader's last batch.
            NoLeader: With `follow`, this master has lost its leader or is stopping.
        """
        check_period(since_ms, until_ms)
        if follow and until_ms:
            raise InvalidRequest("cannot follow events up to an end time; leave out one of the two")
        _check_not_restored(self._raft.state, cluster_id, from_sequence if continues else 0)

        def is_wanted(record: LogRecord) -> bool:
            return kind in ("", record.kind) and since_ms <= record.at_ms <= (until_ms or record.at_ms)

        next_sequence = from_sequence or self._first_of_latest(
            latest or (EVENTS_KEPT if since_ms else LATEST_DEFAULT), is_wanted
        )

        def has_news() -> bool:
            return self._raft.state.next_event_sequence > next_sequence

        loop = asyncio.get_running_loop()
        heartbeat_at_s = loop.time()
        is_first = True
        while True:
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
            if wanted or is_first or loop.time() >= heartbeat_at_s:
                is_first = False
                has_started = next_sequence <= state.next_event_sequence
                yield EventBatch(wanted, state.cluster_id, next_sequence if has_started else 0)
                heartbeat_at_s = next_heartbeat_s()
            if follow:
                await self._waiter.wait(has_news, heartbeat_at_s)
            elif not has_news():
                return

    def _first_of_latest(self, latest: int, is_wanted: Callable[[LogRecord], bool]) -> int:
        """Return the sequence number at which the last `latest` wanted events begin."""
        state = self._raft.state
        found = 0
        sequence = state.next_event_sequence
        while sequence - 1 in state.events and found < latest:
            sequence -= 1
            found += is_wanted(state.events[sequence])
        return max(1, sequence)


def _check_not_restored(state: State, cluster_id: str, resumed_sequence: int) -> None:
    """Raise Refused if a reader's position is from another history. The state must be from a linearizable read."""
    if cluster_id not in ("", state.cluster_id):
        evidence = f"its id changed from {cluster_id} to {state.cluster_id}"
    elif resumed_sequence > state.next_event_sequence:
        evidence = f"its log ends at event {state.next_event_sequence - 1}, but this reader saw {resumed_sequence - 1}"
    else:
        return
    raise Refused(
        RefusalReason.PRECONDITION,
        f"cannot resume the event stream, because the cluster was restored or replaced: {evidence}; read the current "
        "state again, and start a new stream",
    )
