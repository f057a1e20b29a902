"""The order in which the controllers receive their events.

Events keep their order, except that a heartbeat overtakes all other kinds. A burst of work can queue seconds of events,
and a worker whose heartbeats wait that long gives up on its leader.

Overtaking is safe:
- A worker sends heartbeats only between its Welcome and its Goodbye, so none passes the start or end of its session.
- Heartbeats already overtake launch reports on the worker, which lists a launch until its result is acknowledged.
- Membership stops granting leases when it proposes a worker's expiry, so it need not see that entry applied.

The reverse is not safe. A heartbeat that fell behind the report of a later start would make that run look lost.
"""

from __future__ import annotations

from collections import deque

from coordinator.core.control.interface import Applied, Event, HeartbeatReceived


class EventQueue:
    """The queue of events not yet delivered to the leader's controllers. Heartbeats are delivered first."""

    def __init__(self) -> None:
        self._heartbeats: deque[HeartbeatReceived] = deque()
        self._others: deque[Event] = deque()

    def __len__(self) -> int:
        return len(self._heartbeats) + len(self._others)

    def put(self, event: Event) -> None:
        """Add an event, coalescing consecutive `Applied` events.

        Delivering each one to all controllers took a quarter of the leader's time with 64 concurrent clients.
        """
        last = self._others[-1] if self._others else None
        if isinstance(event, HeartbeatReceived):
            self._heartbeats.append(event)
        elif isinstance(event, Applied) and isinstance(last, Applied):
            self._others[-1] = Applied(event.state, last.changes + event.changes)
        else:
            self._others.append(event)

    def pop(self) -> Event:
        """Remove and return the next event. Raises IndexError if there is none."""
        return (self._heartbeats or self._others).popleft()

    def clear(self) -> None:
        """Drop all events."""
        self._heartbeats.clear()
        self._others.clear()
