"""A master's histograms: `master.shared(Histograms)` collects, stores, copies and queries them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.api.v1.metrics_pb2 import GetHistogramChangesRequest
from coordinator.api.v1.metrics_pb2_grpc import MetricsServiceStub
from coordinator.api.v1.session_pb2 import Heartbeat
from coordinator.common.metrics.registry import CLUSTER, PERCENTILES, Subject
from coordinator.common.metrics.slices import Collector
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.runtime.ticks import next_tick
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.fleet.monitoring.aggregator import STALE_REPORTS, STALE_S_MIN
from coordinator.fleet.monitoring.histograms import availability, store
from coordinator.fleet.monitoring.monitor import CALL_TIMEOUT_S, REFRESH_S, Monitor

CHECK_S = 0.5
CATCH_UP_S = 1.0
SAVE_S = 2.0
"""The interval between saves. If all masters crash at once, up to this much unsaved time counts as downtime."""

_log = logging.getLogger(__name__)


class Histograms:
    """Current percentiles on the leader, and stored histograms on every master."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._monitor = master.shared(Monitor)
        self._marks = availability.Marks()
        self._start_term()

    def _start_term(self) -> None:
        self._collector = Collector()
        heartbeat_s = self._master.config.session.heartbeat_s
        self._outages = availability.OutageDetector(max(STALE_S_MIN, STALE_REPORTS * heartbeat_s))
        self._published: set[Subject] = set()

    # On the leader

    def on_heartbeat(self, node_id: str, heartbeat: Heartbeat) -> None:
        """Count the histograms in a worker's heartbeat."""
        now_s = self._master.clock.monotonic()
        self._outages.on_heartbeat(node_id, heartbeat, now_s)
        self._marks.on_heartbeat(heartbeat.metrics, self._master.clock.wall_ms())
        if heartbeat.HasField("histograms"):
            self._collector.add(node_id, heartbeat.histograms, now_s)

    async def lead(self) -> None:
        """Refresh the current percentiles until the term ends."""
        try:
            while True:
                self.refresh(await self._master.read(CONSISTENCY_STALE, None))
                await next_tick(min(REFRESH_S, self._master.config.monitoring.interval_s))
        finally:
            self._start_term()

    def refresh(self, state: State) -> None:
        """Publish the current percentiles, and mark an outage."""
        now_s, now_ms = self._master.clock.monotonic(), self._master.clock.wall_ms()
        pools = self._monitor.snapshot.get("pool", {})
        current = self._collector.percentiles(now_s, now_ms)
        # Ignore unknown pools. Otherwise a worker could create metrics for any pool name.
        current = {each: values for each, values in current.items() if each.scope != "pool" or each.name in pools}
        for subject in self._published | current.keys():
            self._monitor.publish(subject, **{name: current.get(subject, {}).get(name) for name in PERCENTILES})
        self._published = set(current)
        if (outage_s := self._outages.outage_s(state, pools, now_s)) is not None:
            self._marks.on_outage(outage_s, now_ms)

    async def publish_availability(self) -> None:
        """Keep `availability_percent` up to date until the term ends."""
        while True:
            with suppress(CoordinatorError):
                now_ms = self._master.clock.wall_ms()
                found = await self.use(availability.measure, now_ms - availability.PERIOD_MS, now_ms, now_ms)
                percent = found.percent if found.HasField("percent") else None
                self._monitor.publish(CLUSTER, availability_percent=percent)
            await asyncio.sleep(self._master.config.monitoring.interval_s)

    # On any master

    async def use[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Save the pending counts, and then call `function` through `Monitor.use_history`."""
        await self._save()
        return await self._monitor.use_history(function, *arguments)

    async def query[T](self, function: Callable[..., T], *arguments: object) -> T:
        """Like `use`, but first catch up with the leader if it answers promptly."""
        if (leader_id := self._master.leader_id) not in ("", self._master.self_id):
            with suppress(CoordinatorError, TimeoutError):
                await asyncio.wait_for(self._copy_from(leader_id), CATCH_UP_S)
        return await self.use(function, *arguments)

    async def _save(self) -> None:
        if unsaved := self._marks.take_unsaved() + self._collector.take_unsaved():
            await self._monitor.use_history(store.merge, unsaved, self._master.clock.wall_ms())

    async def watch(self) -> None:
        """Mark the seconds in which the cluster serves."""
        while True:
            await next_tick(CHECK_S)
            state = await self._master.read(CONSISTENCY_STALE, None)
            self._marks.on_check(state, bool(self._master.leader_id), self._master.clock.wall_ms())

    async def write(self) -> None:
        """Save new counts until the master stops."""
        while True:
            await next_tick(SAVE_S)
            with suppress(CoordinatorError):  # `Monitor.write_history` reports a file that cannot be used.
                await self._save()

    async def copy(self) -> None:
        """Merge the other masters' changes until this one stops."""
        while True:
            await asyncio.sleep(self._master.config.monitoring.interval_s / 2)
            for each in self._master.config.masters:
                try:
                    if each.id != self._master.self_id:
                        await self._copy_from(each.id)
                except CoordinatorError as error:
                    _log.debug("cannot copy the histograms of %s: %s", each.id, error)

    async def _copy_from(self, master_id: str) -> None:
        use, stub = self._monitor.use_history, MetricsServiceStub(self._master.channel(master_id))
        while True:
            request = GetHistogramChangesRequest(after_version=await use(store.copied_version, master_id))
            with translate_rpc_errors(master_id):
                page = await stub.GetHistogramChanges(request, timeout=CALL_TIMEOUT_S)
            if page.histograms:
                await use(store.apply_changes, master_id, page, self._master.clock.wall_ms())
            if len(page.histograms) < store.PAGE_ROWS:
                return
