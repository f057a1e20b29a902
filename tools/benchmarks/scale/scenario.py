"""The phases of the scale benchmark, and what is measured in each.

Requests arrive on a fixed schedule whatever happens to earlier ones. One fails if it has no result after the client's
default timeout.

To bound the run time, the rolling restart covers all masters but only as many workers as fit in its time.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Protocol

import psutil

from coordinator.client.client import TIMEOUT_S, AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster, WaitTimeout

START_TIMEOUT_S = 600.0
"""Starting 100 instances takes about 300 s of CPU time."""
RECOVERY_TIMEOUT_S = 90.0
POLL_S = 0.5


class Fleet(Protocol):
    """The workers of one cluster, and the requests that they serve."""

    name: str
    cluster: LocalCluster
    worker_ids: list[str]
    requests_per_s: float
    waves: list[list[str]]
    """All workers, in groups that may restart together."""

    async def start(self, client: AsyncClusterClient, worker_ids: Sequence[str]) -> None:
        """Start workers and wait until they have connected."""

    async def stop(self, worker_id: str) -> None:
        """Stop a worker cleanly."""

    async def kill(self, worker_id: str) -> None:
        """End a worker without notice."""

    async def request(self, client: AsyncClusterClient, number: int) -> None:
        """Make one user request. Raises CoordinatorError."""


class Scenario:
    """Drives one fleet. `report` receives the phase, metric, value and unit."""

    def __init__(self, fleet: Fleet, report: Callable[[str, str, float, str], None]) -> None:
        self._fleet = fleet
        self._cluster = fleet.cluster
        self._report = report
        self._leader_faults = 0
        self._log_offsets: Counter[str] = Counter()
        self._client: AsyncClusterClient

    async def run(self, restart_s: float, kill_interval_s: float) -> None:
        """Run all phases."""
        cluster, fleet = self._cluster, self._fleet
        cluster.start(cluster.master_ids)
        await asyncio.to_thread(cluster.wait_leader)
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, credentials=cluster.credentials()) as self._client:
            try:
                self._leader_faults = 1  # The first election.
                async with self._phase("start"), asyncio.timeout(START_TIMEOUT_S):
                    await fleet.start(self._client, fleet.worker_ids)
                    await self._wait_until_whole()
                async with self._phase("steady"), self._load("steady"):
                    await self._measure_usage(kill_interval_s)
                async with self._phase("rolling restart"), self._load("rolling restart"):
                    await self._restart(restart_s)
                async with self._phase("kills"), self._load("kills"):
                    await self._kill(kill_interval_s)
                async with self._phase("recovery without load"), asyncio.timeout(START_TIMEOUT_S):
                    await self._wait_until_serving()
            finally:
                await asyncio.gather(*map(fleet.kill, fleet.worker_ids))

    async def _measure_usage(self, duration_s: float) -> None:
        leader = psutil.Process(self._cluster.process(await self._leader()).process_id)
        leader.cpu_percent()
        psutil.cpu_percent()
        await asyncio.sleep(duration_s)
        self._report("steady", "leader_cpu", leader.cpu_percent(), "% of a core")
        self._report("steady", "machine_cpu", psutil.cpu_percent(), "%")
        self._report("steady", "leader_memory_mib", leader.memory_info().rss / 2**20, "MiB")
        started_s = time.monotonic()
        await self._client.status()
        self._report("steady", "status_ms", (time.monotonic() - started_s) * 1_000, "ms")

    async def _restart(self, duration_s: float) -> None:
        leader = await self._leader()
        for master_id in sorted(self._cluster.master_ids, key=lambda name: name == leader):
            self._leader_faults += master_id == await self._leader()
            await asyncio.to_thread(self._cluster.restart, master_id)
            await asyncio.to_thread(self._cluster.wait_rejoined, master_id)
        await self._recover([])
        end_s, restarted = time.monotonic() + duration_s, 0
        for wave in self._fleet.waves:
            await asyncio.gather(*map(self._fleet.stop, wave))
            await self._recover(wave)
            restarted += len(wave)
            if time.monotonic() >= end_s:
                break
        self._report("rolling restart", "restarted", restarted, "workers")

    async def _kill(self, interval_s: float) -> None:
        """Kill the first worker, the last worker and the leader in turn. Each stays down for most of its interval."""
        for worker_id in (self._fleet.worker_ids[0], self._fleet.worker_ids[-1]):
            await self._fleet.kill(worker_id)
            await asyncio.sleep(0.8 * interval_s)
            await self._recover([worker_id])
        self._cluster.kill(leader := await self._leader())
        self._leader_faults += 1
        await asyncio.sleep(0.8 * interval_s)
        self._cluster.start([leader])
        await self._recover([])

    async def _leader(self) -> str:
        return (await self._client.status()).leader_id

    async def _recover(self, worker_ids: Sequence[str]) -> None:
        async with asyncio.timeout(RECOVERY_TIMEOUT_S):
            await self._fleet.start(self._client, worker_ids)
            await self._wait_until_whole()

    async def _wait_until_serving(self) -> None:
        """Wait for a whole cluster and a successful request. An unfinished phase may have left daemons stopped."""
        self._cluster.start(self._cluster.master_ids)
        await self._fleet.start(self._client, self._fleet.worker_ids)
        while True:
            await self._wait_until_whole()
            with suppress(TimeoutError, CoordinatorError):
                return await asyncio.wait_for(self._fleet.request(self._client, 0), TIMEOUT_S)

    async def _wait_until_whole(self) -> None:
        while True:
            self._cluster.raise_if_dead()
            with suppress(CoordinatorError):
                status = await self._client.status()
                is_replicated = not status.shards_unavailable and not status.shards_short_of_replicas
                if is_replicated and status.nodes_by_state.get("active", 0) == len(self._fleet.worker_ids):
                    if all(view.connected for view in (await self._client.nodes.list()).nodes):
                        return
            await asyncio.sleep(POLL_S)

    @asynccontextmanager
    async def _phase(self, phase: str) -> AsyncIterator[None]:
        """Report a phase's duration, elections and stalls. A cluster that fails to recover is also a result."""
        started_s = time.monotonic()
        try:
            yield
        except (TimeoutError, WaitTimeout, CoordinatorError) as error:
            self._report(phase, "not_completed", 1, "phases")
            with suppress(CoordinatorError):
                print(repr(error), *(await self._client.status()).problems, sep="\n  ", file=sys.stderr)
        self._report(phase, "duration_s", time.monotonic() - started_s, "s")
        log = "".join(map(self._new_log_text, self._cluster.master_ids))
        elections, self._leader_faults = log.count("became leader in term") - self._leader_faults, 0
        self._report(phase, "unplanned_elections", max(0, elections), "elections")
        stalls_s = map(float, re.findall(r"event loop stalled for ([\d.]+) s", log))
        self._report(phase, "logged_master_stall_s_max", max(stalls_s, default=0), "s")

    def _new_log_text(self, master_id: str) -> str:
        text = self._cluster.process(master_id).log.read_text(errors="replace")[self._log_offsets[master_id] :]
        self._log_offsets[master_id] += len(text)
        return text

    @asynccontextmanager
    async def _load(self, phase: str) -> AsyncIterator[None]:
        """Send requests for the duration of the block, and report their outcomes."""
        rate, errors = self._fleet.requests_per_s, Counter[str]()
        requests: list[asyncio.Task[float]] = []

        async def request(number: int, due_s: float) -> float:
            try:
                async with asyncio.timeout(due_s + TIMEOUT_S - time.monotonic()):
                    await self._fleet.request(self._client, number)
            except (TimeoutError, CoordinatorError) as error:
                errors[type(error).__name__] += 1
            return (time.monotonic() - due_s) * 1_000

        async def send(started_s: float) -> None:
            for number in itertools.count():
                if (wait_s := started_s + number / rate - time.monotonic()) > 0:
                    await asyncio.sleep(wait_s)
                requests.append(asyncio.create_task(request(number, started_s + number / rate)))

        sender = asyncio.create_task(send(time.monotonic()))
        try:
            yield
        finally:
            sender.cancel()
            times_ms = sorted(await asyncio.gather(*requests))
            if errors:
                print(f"errors: {dict(errors)}", file=sys.stderr)
            self._report(phase, "requests", len(times_ms), "requests")
            self._report(phase, "failed_requests", errors.total(), "requests")
            for name, share in (("p50", 0.5), ("p99", 0.99)):
                self._report(phase, f"request_ms_{name}", times_ms[int(share * len(times_ms))], "ms")
