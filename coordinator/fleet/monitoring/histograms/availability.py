"""Availability: the share of seconds in which the whole cluster was seen to serve.

Every master marks as WATCHED the seconds in which it knows a leader and every shard has a primary. The leader also
marks as DOWN the seconds in which it sees an outage. That includes the time spent on a request that failed or was too
slow. A second is available only if it is WATCHED and not DOWN, so time in which no master reports counts as downtime.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping

from coordinator.api.v1.metrics_pb2 import GetAvailabilityResponse, Histogram
from coordinator.api.v1.session_pb2 import Heartbeat, NodeMetrics
from coordinator.common.metrics.slices import REQUEST_S_MAX, SLICE_MS, Key, encode
from coordinator.core.machine.shard_summary import summarize_shards, unserved_primaries
from coordinator.core.machine.state import State
from coordinator.fleet.monitoring.histograms import store
from coordinator.fleet.monitoring.history import DAY_MS, History
from coordinator.fleet.tasks import catalog

TARGET_PERCENT = 99.99
PERIOD_MS = 30 * DAY_MS
WATCHED, DOWN = "watched", "down"
TICK_GAP_MS_MAX = 2_000
"""If two successful checks are at most this far apart, the time between them is marked too."""
SETTLED_MS = 2_000
UNSERVED_S_MAX = 60.0
"""The most downtime that one heartbeat can report."""
STUCK_S_MAX = 60.0
"""A pool counts as down once tasks have waited this long for its first instance, or for a throttling provider."""


class Marks:
    """The seconds that one master has marked recently, as histograms with a bucket for each second of a slice."""

    def __init__(self) -> None:
        self._unsaved: defaultdict[Key, Counter[int]] = defaultdict(Counter)
        self._served_ms = 0

    def on_check(self, state: State, has_leader: bool, now_ms: int) -> None:
        """Mark the time since the last check if the cluster serves."""
        if not has_leader or not state.shards or unserved_primaries(state):
            self._served_ms = 0
            return
        self._mark(WATCHED, self._served_ms if now_ms - self._served_ms <= TICK_GAP_MS_MAX else now_ms, now_ms)
        self._served_ms = now_ms

    def on_outage(self, duration_s: float, now_ms: int) -> None:
        """Mark an outage that has lasted until now."""
        for metric in (WATCHED, DOWN):  # Both, so that the difference of their sums is the available time.
            self._mark(metric, now_ms - round(1000 * duration_s), now_ms)

    def on_heartbeat(self, metrics: NodeMetrics, now_ms: int) -> None:
        """Mark the time for which a worker's requests were not served."""
        write_ms = metrics.write_ms if metrics.write_ms > 1000 * REQUEST_S_MAX else 0
        if unserved_ms := max(metrics.unserved_ms, write_ms):
            self.on_outage(min(unserved_ms / 1000, UNSERVED_S_MAX), now_ms)

    def take_unsaved(self) -> list[Histogram]:
        """Return the marks since the last call."""
        marks, self._unsaved = self._unsaved, defaultdict(Counter)
        return [encode(key, seconds) for key, seconds in marks.items()]

    def _mark(self, metric: str, start_ms: int, end_ms: int) -> None:
        for second in range(start_ms // 1000, end_ms // 1000 + 1):
            offset_ms = second * 1000 % SLICE_MS
            self._unsaved[Key(second * 1000 - offset_ms, metric)][offset_ms // 1000] = 1


class OutageDetector:
    """Finds the outages that the replicated state does not show, for one leadership term. No I/O."""

    def __init__(self, silence_s_max: float) -> None:
        self._silence_s_max = silence_s_max
        self._heard_at_s: dict[tuple[str, str], float] = {}
        """When each primary and dispatcher last reported, or was first expected to."""

    def on_heartbeat(self, node_id: str, heartbeat: Heartbeat, now_s: float) -> None:
        """Note that a worker and its dispatcher are alive."""
        self._heard_at_s["node", node_id] = now_s
        if heartbeat.dispatcher.shards:
            self._heard_at_s["dispatcher", node_id] = now_s

    def outage_s(self, state: State, pools: Mapping[str, Mapping[str, float]], now_s: float) -> float | None:
        """Return how far back to mark an outage that lasts until now, or None if there is none."""
        expected = [("node", name) for name in summarize_shards(state).primaries if name]
        expected += [("dispatcher", name) for _, name in expected if catalog.POOLS.of(state)]
        self._heard_at_s = {each: self._heard_at_s.get(each, now_s) for each in expected}
        if (silence_s := now_s - min(self._heard_at_s.values(), default=now_s)) > self._silence_s_max:
            return min(silence_s, 2 * self._silence_s_max)  # Earlier checks have marked the rest.
        stuck_ms = [values.get("oldest_wait_time", 0) for values in pools.values() if values.get("slots") == 0]
        stuck_s = max([0, *stuck_ms, *(values.get("throttled_time", 0) for values in pools.values())]) / 1000
        # Once the limit is passed, the time before it counts too.
        return min(stuck_s, STUCK_S_MAX + self._silence_s_max) if stuck_s > STUCK_S_MAX else None


def measure(history: History, start_ms: int, end_ms: int, now_ms: int) -> GetAvailabilityResponse:
    """Return the availability of a period, without the time before the cluster first served. Blocks."""
    response = GetAvailabilityResponse(target_percent=TARGET_PERCENT)
    if (first_ms := store.first_complete_ms(history, WATCHED)) is None:
        return response
    last_ms = (now_ms - SETTLED_MS) // SLICE_MS * SLICE_MS
    if not (tiles := list(store.tile(max(start_ms, first_ms), min(end_ms, last_ms), 0, now_ms))):
        return response
    seconds = {key.metric: counts.total() for key, counts in store.read(history, (WATCHED, DOWN), tiles).items()}
    response.start_unix_ms, response.end_unix_ms = tiles[0][1], tiles[-1][2]
    total_s = (response.end_unix_ms - response.start_unix_ms) // 1000
    response.downtime_s = total_s - seconds.get(WATCHED, 0) + seconds.get(DOWN, 0)
    response.percent = 100 * (1 - response.downtime_s / total_s)
    response.budget_s = round((end_ms - start_ms) / 1000 * (1 - TARGET_PERCENT / 100), 3)
    return response
