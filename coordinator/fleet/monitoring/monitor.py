"""A master's metrics, for the other features: `master.shared(Monitor)`.

    workers --heartbeats--> leader: Aggregator --every second--> current values
                                                                   | mean per interval
                  followers <--poll-- latest frames <--------------+--> recent frames, history file

Every master keeps the recent frames and the history, so windows and forecasts survive a failover. A master that was
away copies the history that it missed. Disk access has its own thread, and a slow disk only drops samples.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

import psutil

from coordinator.api.v1 import metrics_pb2
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.api.v1.metrics_pb2 import MetricFrame
from coordinator.api.v1.metrics_pb2_grpc import MetricsServiceStub
from coordinator.api.v1.session_pb2 import Heartbeat
from coordinator.common.metrics.expression import Expression
from coordinator.common.metrics.registry import CLUSTER, SCOPES, MetricScope, Subject, find_metric, parse_scope
from coordinator.common.model.errors import CoordinatorError, NoLeader, Overloaded
from coordinator.common.model.formatting import format_names
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.runtime.ticks import next_tick
from coordinator.core.machine.restarts import count_under_replicated, restart_explains_missing_replicas
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.fleet.monitoring import frames
from coordinator.fleet.monitoring.aggregator import STALE_REPORTS, Aggregator, Snapshot
from coordinator.fleet.monitoring.history import DAY_MS, MINUTE_MS, STEPS_MS, History, Points
from coordinator.fleet.monitoring.masters import MasterReports

Gap = dict[tuple[MetricScope, int], int]
"""The history still to copy from another master: by (scope, resolution in ms), the Unix ms at which to resume."""

HISTORY_FILE = "metrics.sqlite"
REFRESH_S = 1.0
CALL_TIMEOUT_S = 3.0
CLOSE_TIMEOUT_S = 0.5
BUFFERED_FRAMES = 6 * len(SCOPES)
"""The capacity of the buffers of frames that wait for the followers and for the disk.

Either may fall six sampling intervals behind before samples are dropped.
"""

_log = logging.getLogger(__name__)


class Monitor:
    """Collects and serves metrics: their current values on the leader, and their history on every master."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._interval_ms = round(master.config.monitoring.interval_s * 1000)
        self._aggregator = Aggregator(master.config)
        self.snapshot: Snapshot = {}
        """The current value of every metric; empty unless this master leads. It is replaced, never modified."""
        self._refreshed_ms = 0
        self._bucket_ms = 0
        self._bucket: list[MetricFrame] = []
        """One frame per refresh and scope in the current interval."""
        self._latest: deque[MetricFrame] = deque(maxlen=BUFFERED_FRAMES)
        self._unwritten: deque[MetricFrame] = deque(maxlen=BUFFERED_FRAMES)
        self._has_unwritten = asyncio.Event()
        self._recent = {scope: frames.RecentFrames(scope) for scope in SCOPES}
        silence_s = STALE_REPORTS * master.config.monitoring.interval_s + CALL_TIMEOUT_S
        self.masters = MasterReports(lambda: {master.self_id, *(each.id for each in master.config.masters)}, silence_s)
        self._master_notes: dict[str, str] = {}
        self._host = metrics_pb2.GetLatestFramesRequest()
        self._directory = Path(master.config.data_directory) / master.self_id
        self._history = History(self._directory / HISTORY_FILE)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="metrics")
        self._is_closed = False

    # On the leader

    def values(self, subject: Subject) -> Mapping[str, float]:
        """Return a subject's current values. A metric without data is absent."""
        return self.snapshot[subject.scope].get(subject.name, {}) if self.snapshot else {}

    def subjects(self, scope: MetricScope) -> list[Subject]:
        """Return the subjects that have values, sorted."""
        return [Subject(scope, name) for name in sorted(self.snapshot.get(scope, ()))]

    def evaluate(self, expression: Expression, subject: Subject) -> bool | None:
        """Return whether a condition holds for a subject, or None for no data."""
        return expression.evaluate(self.values(subject), partial(self.window, subject))

    def inputs(self, expression: Expression, subject: Subject) -> dict[str, float | None]:
        """Return the values on which `evaluate` bases its result."""
        return expression.inputs(self.values(subject), partial(self.window, subject))

    def cause(self, expression: Expression, subject: Subject) -> str:
        """Return the first explanation attached to one of a condition's metrics, such as a failing provider, or ""."""
        of_masters = self._master_notes if subject == CLUSTER else {}
        notes = (of_masters.get(name) or self._aggregator.note(subject, name) for name in expression.metrics)
        return next(filter(None, notes), "")

    def window(self, subject: Subject, metric: str, seconds: float) -> Sequence[float]:
        """Return one sample for each complete interval that ended in the last `seconds`."""
        start_ms = self._refreshed_ms - seconds * 1000 - self._interval_ms + 1
        return self._recent[subject.scope].since(subject.name, metric, start_ms) if self.snapshot else ()

    def publish(self, subject: Subject, **values: float | None) -> None:
        """Set gauges from the next refresh until they are replaced or the term ends. None removes one."""
        self._aggregator.publish(subject, values)

    def explain(self, subject: Subject, metric: str, text: str) -> None:
        """Set the text that alerts on a metric report as their cause.

        The text lasts until it is replaced or this leader's term ends. An empty text removes it.
        """
        self._aggregator.explain(subject, metric, text)

    # On any master

    async def read(self, scope: MetricScope) -> dict[Subject, Mapping[str, float]]:
        """Return the leader's current values. Raises NoLeader."""
        if self.snapshot:
            return {subject: self.values(subject) for subject in self.subjects(scope)}
        response = await self._call_leader("GetMetrics", metrics_pb2.GetMetricsRequest(scope=scope, is_local=True))
        return {Subject(scope, name): dict(response.subjects[name].values) for name in sorted(response.subjects)}

    async def history(self, metric: str, subject: Subject, start_ms: int, end_ms: int, step_s: float = 60) -> Points:
        """Return a subject's mean per step. Gaps are omitted, and an unreadable history is empty."""
        find_metric(metric, subject.scope)
        try:
            series = await self.use_history(History.query, metric, *subject, start_ms, end_ms, round(step_s * 1000))
        except CoordinatorError as error:
            _log.warning("%s", error)
            return []
        return series.get(subject.name, [])

    async def use_history[T](self, method: Callable[..., T], *arguments: object) -> T:
        """Call a method of `History` in its thread. Raises its errors, or Overloaded during shutdown."""
        if self._is_closed:
            raise Overloaded(f"master {self._master.self_id} is shutting down; try another master")
        return await asyncio.get_running_loop().run_in_executor(self._thread, method, self._history, *arguments)

    # Collection

    def on_heartbeat(self, node_id: str, heartbeat: Heartbeat) -> None:
        """Store the samples in a worker's heartbeat."""
        self._aggregator.on_heartbeat(node_id, heartbeat, self._master.clock.monotonic())

    def on_poll(self, request: metrics_pb2.GetLatestFramesRequest) -> list[MetricFrame]:
        """Store the health report in a follower's poll, and return the recent metric frames that it lacks."""
        self.masters.on_report(request, self._master.clock.monotonic(), self._master.clock.wall_ms())
        # A position in the future means that a clock was set back.
        after_ms = request.after_unix_ms if request.after_unix_ms <= self._master.clock.wall_ms() else 0
        return [frame for frame in self._latest if frame.time_unix_ms > after_ms]

    async def lead(self) -> None:
        """Refresh the current values until the term ends."""
        try:
            while True:
                self.refresh(await self._master.read(CONSISTENCY_STALE, None))
                await next_tick(min(REFRESH_S, self._interval_ms / 1000))
        finally:
            self._aggregator = Aggregator(self._master.config)
            self.snapshot, self._bucket = {}, []
            self.masters.end_term()

    def refresh(self, state: State) -> None:
        """Recompute the current values, and record the previous interval if it has ended."""
        now_ms = self._refreshed_ms = self._master.clock.wall_ms()
        bucket_ms = now_ms - now_ms % self._interval_ms
        if self._bucket and bucket_ms != self._bucket_ms:
            self._record([self._interval_frame(scope) for scope in SCOPES])
            self._bucket = []
        self._bucket_ms = bucket_ms
        self.snapshot = self._aggregator.snapshot(state, self._master.clock.monotonic())
        cluster = self.snapshot["cluster"][""]
        if not (short := count_under_replicated(state)) or not restart_explains_missing_replicas(state, now_ms):
            cluster["shards_under_replicated"] = short
        self.masters.on_report(self._report(), self._master.clock.monotonic(), now_ms)
        for name, (value, note) in self.masters.measure(self._master.clock.monotonic()).items():
            cluster[name], self._master_notes[name] = value, note
        # A CPU quota can stop a worker for most of the time and yet let its timers fire punctually.
        capped = {name for name, each in self.snapshot["node"].items() if each.get("cpu_cores", 1) < 1}
        capped = {name for name in capped if self.snapshot["node"][name].get("cpu_percent", 0) > 90}
        starved = sorted({*self._master.starved(), *(name for name in capped if name in state.shard_index)})
        cluster["daemons_starved"], self._master_notes["daemons_starved"] = len(starved), format_names(starved)
        failing = self._aggregator.failing_apps()
        cluster["apps_failing"] = len(failing)
        self._master_notes["apps_failing"] = format_names(failing)
        for expires_ms in self.masters.certificates_ms:
            days = (expires_ms - now_ms) / DAY_MS
            cluster["certificate_days_left"] = min(days, cluster.get("certificate_days_left", days))
        self._bucket += [frames.pack(scope, now_ms, self.snapshot[scope]) for scope in SCOPES if scope != "node"]

    def _report(self) -> metrics_pb2.GetLatestFramesRequest:
        report = metrics_pb2.GetLatestFramesRequest(
            after_unix_ms=self._latest[-1].time_unix_ms if self._latest else 0,
            master_id=self._master.self_id,
            certificate_expires_unix_ms=self._master.certificate_expires_ms,
        )
        report.MergeFrom(self._host)
        return report

    def _sample_host(self) -> metrics_pb2.GetLatestFramesRequest:
        """Sample the host's utilization. Call it on the history's thread: psutil averages the CPU per thread."""
        sample = metrics_pb2.GetLatestFramesRequest()
        with suppress(OSError):
            sample.cpu_percent, sample.memory_percent = psutil.cpu_percent(), psutil.virtual_memory().percent
        with suppress(OSError):
            sample.disk_percent = psutil.disk_usage(str(self._directory)).percent
        return sample

    def _interval_frame(self, scope: MetricScope) -> MetricFrame:
        if scope == "node":  # Workers have already averaged over the interval.
            return frames.pack(scope, self._bucket_ms, self.snapshot[scope])
        return frames.average(scope, self._bucket_ms, (frame for frame in self._bucket if frame.scope == scope))

    def _record(self, new: Sequence[MetricFrame]) -> None:
        for frame in new:
            if frame.scope in SCOPES:
                self._recent[parse_scope(frame.scope)].add(frame)
                self._latest.append(frame)
                self._unwritten.append(frame)
                self._has_unwritten.set()

    # History

    async def follow(self) -> None:
        """Poll for samples while another master leads. At a clean stop, tell the other masters."""
        try:
            while True:
                await asyncio.sleep(self._interval_ms / 1000)
                request = self._report()
                request.is_learner = self._master.is_learner
                with suppress(NoLeader):
                    self._record((await self._call_leader("GetLatestFrames", request)).frames)
        finally:
            if self._master.stopping.is_set() and not self._master.has_failed:
                request = self._report()
                request.is_stopping, request.after_unix_ms = True, self._master.clock.wall_ms()
                others = {each.id for each in self._master.config.masters} - {self._master.self_id}
                calls = (self._call(each, "GetLatestFrames", request) for each in others)
                with suppress(TimeoutError):
                    await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), CLOSE_TIMEOUT_S)

    async def write_history(self) -> None:
        """Store samples as they are recorded, until the master stops."""
        problem = ""
        gaps: dict[str, Gap] = {}  # By master, until all of it has been copied.
        try:
            while True:
                await self._has_unwritten.wait()
                self._has_unwritten.clear()
                batch = list(self._unwritten)
                self._unwritten.clear()
                self._host = await asyncio.wrap_future(self._thread.submit(self._sample_host))
                try:
                    last_ms = await self.use_history(History.last_sample_ms)
                    if batch[0].time_unix_ms - last_ms > MINUTE_MS:
                        others = {each.id for each in self._master.config.masters} - {self._master.self_id}
                        for peer in others:
                            gaps[peer] = {
                                (scope, step_ms): gaps.get(peer, {}).get((scope, step_ms), last_ms - step_ms)
                                for step_ms, scope in product(reversed(STEPS_MS), SCOPES)
                            }
                    await self.use_history(History.append, batch)
                    gaps = {peer: gap for peer, gap in gaps.items() if not await self._copy(peer, gap)}
                    problem = ""
                except CoordinatorError as error:
                    if problem != str(error):
                        _log.warning("dropping metric samples: %s", error)
                    problem = str(error)
        finally:
            self._is_closed = True
            await asyncio.wait([asyncio.wrap_future(self._thread.submit(self._history.close))], timeout=CLOSE_TIMEOUT_S)
            self._thread.shutdown(wait=False)

    async def _copy(self, master_id: str, gap: Gap) -> bool:
        """Copy missing history from another master, and return whether all is copied. Stops if new samples wait."""
        for (scope, step_ms), after_ms in list(gap.items()):
            request = metrics_pb2.GetStoredFramesRequest(scope=scope, step_ms=step_ms, after_unix_ms=after_ms)
            try:
                while page := (await self._call(master_id, "GetStoredFrames", request)).frames:
                    await self.use_history(History.restore, scope, step_ms, page)
                    gap[scope, step_ms] = request.after_unix_ms = page[-1].time_unix_ms
                    if self._unwritten:  # Months of samples take longer than the buffer lasts.
                        return False
                del gap[scope, step_ms]
            except CoordinatorError as error:
                _log.debug("cannot copy the metric history of %s: %s", master_id, error)
                return False
        return True

    async def _call_leader(self, method: str, request: object) -> Any:
        if (leader_id := self._master.leader_id) in ("", self._master.self_id):
            raise NoLeader(f"no leader is collecting metrics (reported by {self._master.self_id}); try again")
        try:
            return await self._call(leader_id, method, request)
        except CoordinatorError as error:
            raise NoLeader(f"{self._master.self_id} got no metrics from leader {leader_id}: {error}") from None

    async def _call(self, master_id: str, method: str, request: object) -> Any:
        with translate_rpc_errors(master_id):
            stub = MetricsServiceStub(self._master.channel(master_id))
            return await getattr(stub, method)(request, timeout=CALL_TIMEOUT_S)
