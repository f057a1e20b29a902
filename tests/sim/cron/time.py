"""Virtual time that jumps from event to event, with a session clock that freezes while the cluster is healthy.

Simulating a year of heartbeats would take hours. They change nothing while every worker is reachable, every lease is
valid and no worker is awaited. The workers' session machines, their leases and the membership controller therefore use
`session_now`, which runs only from each fault until the cluster has settled. Everything else (schedules, dispatch
timeouts, runs, retries) uses `now`, which never freezes.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable

from coordinator.common.model import Monotonic

Event = Callable[[], object]


class Time:
    """An event queue ordered by time, then by insertion."""

    def __init__(self) -> None:
        self.now = Monotonic(1_000.0)
        self.is_frozen = False
        self.frozen_at = Monotonic(0.0)
        """The session time while the clock is frozen."""
        self._lag_s = 0.0
        self._session_reached = 0.0
        """A lower bound for the session clock, against rounding errors in `now - lag`."""
        self._order = 0
        self._events: list[tuple[float, int, Event]] = []
        self._session_events: list[tuple[float, int, Event]] = []

    @property
    def session_now(self) -> Monotonic:
        """The current session time."""
        if self.is_frozen:
            return self.frozen_at
        return Monotonic(max(self._session_reached, self.now - self._lag_s))

    def at(self, time: float, what: Event) -> None:
        """Call `what` at a time."""
        self._order += 1
        heapq.heappush(self._events, (time, self._order, what))

    def after(self, delay_s: float, what: Event) -> None:
        """Call `what` after a delay."""
        self._order += 1
        heapq.heappush(self._events, (self.now + delay_s, self._order, what))

    def at_session(self, time: float, what: Event) -> None:
        """Call `what` at a session time."""
        self._order += 1
        heapq.heappush(self._session_events, (time, self._order, what))

    def freeze(self) -> None:
        """Stop the session clock."""
        if not self.is_frozen:
            self.frozen_at, self.is_frozen = self.session_now, True

    def thaw(self) -> None:
        """Resume the session clock."""
        if self.is_frozen:
            self.is_frozen = False
            self._lag_s = self.now - self.frozen_at

    def run_until(self, end: float) -> None:
        """Run all events up to `end`."""
        events, session_events = self._events, self._session_events
        while True:
            time = events[0][0] if events else math.inf
            is_session = False
            if session_events and not self.is_frozen:
                session_time = session_events[0][0] + self._lag_s
                if session_time < time:
                    time, is_session = session_time, True
            if time > end:
                break
            own_time, _, what = heapq.heappop(session_events if is_session else events)
            if time > self.now:
                self.now = Monotonic(time)
            if is_session and own_time > self._session_reached:
                self._session_reached = own_time
            what()
        self.now = Monotonic(max(self.now, end))


class Alarm:
    """A timer that can be rescheduled. Only the latest requested time counts."""

    def __init__(self, set_at: Callable[[float, Event], None], clock: Callable[[], float], ring: Event) -> None:
        self._set_at, self._clock, self._ring = set_at, clock, ring
        self._wanted = math.inf
        self._set_for = math.inf

    def want(self, time: float | None) -> None:
        """Set the time, or cancel the timer with None."""
        self._wanted = math.inf if time is None else time
        if self._wanted < self._set_for:
            self._set_for = self._wanted
            self._set_at(self._wanted, self._rings)

    def _rings(self) -> None:
        if self._clock() < self._set_for:
            return  # A stale heap entry: its time was replaced by an earlier one.
        self._set_for = math.inf
        if self._wanted <= self._clock():
            self._wanted = math.inf
            self._ring()
        else:
            self.want(self._wanted)
