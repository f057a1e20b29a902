"""Probe a shard worker's disk and links, so that the leader can find one that is slow (core/control/slow/).

Every worker does the same small piece of work. The times of real commits would not be comparable: they depend on the
load, and a worker that is out of the in-sync sets has none. Only probes that end are counted. A disk that hangs and a
peer that is silent have their own timeouts.
"""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.files import PRIVATE_FILE_MODE, sync_file
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import Activity, until_tick_s
from worker_agent.base.link.client import Links

INTERVAL_S = 1.0
SAMPLES_KEPT, SAMPLES_MIN = 5, 3
"""The median of these is reported, so that one or two slow probes change nothing."""
PROBE_FILE = "disk-probe"
PAGE = bytes(4_096)
PING_TIMEOUT_S = 2.0
PADDING_BYTES = 32 << 10
"""Added to the pings of a worker that is out, since a narrow link is fast while idle. It takes 0.1 s at 2.6 Mbit/s."""
REST_PER_PADDED_PING = 4
"""The pause after padded pings, as a multiple of their time. Without it they crowd heartbeats off a narrow link."""


class Samples:
    """The latest times of one probe."""

    def __init__(self) -> None:
        self.times_ms: deque[float] = deque(maxlen=SAMPLES_KEPT)

    def median_ms(self) -> float:
        """Return the median, or 0 if there are too few."""
        return statistics.median_low(self.times_ms) if len(self.times_ms) >= SAMPLES_MIN else 0.0


class SpeedProbes:
    """Probes once a second while the worker is busy or slow, and rarely while it is idle.

    Args:
        directory: Where the shards are stored.
        slow_s: A probe that takes longer is followed up even if the worker is idle.
        peers: Returns the gRPC addresses of the workers to ping.
        is_out: Returns whether the leader has taken this worker out of the in-sync sets.
    """

    def __init__(
        self,
        directory: Path,
        links: Links,
        activity: Activity,
        *,
        slow_s: float,
        peers: Callable[[], Awaitable[Collection[str]]],
        is_out: Callable[[], bool],
    ) -> None:
        self._path = directory / PROBE_FILE
        self._links = links
        self._activity = activity
        self._slow_ms = 1_000 * slow_s
        self._peers = peers
        self._is_out = is_out
        self._syncs = Samples()
        self._round_trips: dict[str, Samples] = {}
        self._lateness = Samples()

    def fill(self, metrics: NodeMetrics) -> None:
        """Add the results to a heartbeat's metrics."""
        metrics.sync_ms = self._syncs.median_ms()
        metrics.probe_lateness_ms = max(self._lateness.times_ms, default=0.0)
        for address, samples in self._round_trips.items():
            median_ms = samples.median_ms()
            if median_ms:
                metrics.round_trips_ms[address] = median_ms

    async def run(self) -> None:
        """Probe until cancelled."""
        while True:
            await self._wait()
            addresses = set(await self._peers()) - {self._links.own_address, *self._links.broken}
            self._round_trips = {address: self._round_trips.get(address) or Samples() for address in addresses}
            if addresses or self._is_out():  # A worker without peers has nobody to be compared with.
                await asyncio.gather(self._probe_disk(), *map(self._probe_link, addresses))
            else:
                self._syncs.times_ms.clear()
            if self._is_out():
                latest_ms = [samples.times_ms[-1] for samples in self._round_trips.values() if samples.times_ms]
                await asyncio.sleep(REST_PER_PADDED_PING * max(latest_ms, default=0.0) / 1_000)

    async def _wait(self) -> None:
        """Wait for the next round. After a slow probe, also measure how late this process's timers are."""
        all_samples = (self._syncs, *self._round_trips.values())
        slowest_ms = max((time_ms for samples in all_samples for time_ms in samples.times_ms), default=0.0)
        if slowest_ms <= self._slow_ms and not self._is_out():
            self._lateness.times_ms.clear()
            await self._activity.next_tick(INTERVAL_S)
            return
        loop = asyncio.get_running_loop()
        delay_s = until_tick_s(INTERVAL_S)
        due_s = loop.time() + delay_s
        await asyncio.sleep(delay_s)
        self._lateness.times_ms.append(1_000 * max(0.0, loop.time() - due_s))

    async def _probe_disk(self) -> None:
        try:
            self._syncs.times_ms.append(await in_thread(_time_sync_ms, self._path))
        except OSError:  # The shards' own writes report a failing disk.
            self._syncs.times_ms.clear()

    async def _probe_link(self, address: str) -> None:
        started_s = time.perf_counter()
        with suppress(CoordinatorError):
            with suppress(TimeoutError):  # The time so far is a lower bound.
                async with asyncio.timeout(PING_TIMEOUT_S):
                    await self._links.ping(address, PADDING_BYTES if self._is_out() else 0)
            self._round_trips[address].times_ms.append(1_000 * (time.perf_counter() - started_s))


def _time_sync_ms(path: Path) -> float:
    """Overwrite one page and sync it, as a commit does. Raises OSError."""
    if not path.exists():
        path.touch(PRIVATE_FILE_MODE)
    with path.open("r+b", buffering=0) as file:
        file.write(PAGE)
        started_s = time.perf_counter()
        sync_file(file.fileno(), is_data_only=True)
        return 1_000 * (time.perf_counter() - started_s)
