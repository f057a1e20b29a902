"""Put a cluster through faults while requests arrive. The benchmarks `scale` and `fleet` choose the phases.

Requests arrive on a fixed schedule whatever happens to earlier ones. One fails if it has no result after the client's
default timeout.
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
from typing import NamedTuple, Protocol

from coordinator.client.client import TIMEOUT_S, AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster, WaitTimeout

RECOVERY_TIMEOUT_S = 90.0
POLL_S = 0.5


class Fleet(Protocol):
    """The workers of one cluster, and the requests that they serve."""

    cluster: LocalCluster
    worker_ids: list[str]
    requests_per_s: float

    async def start(self, client: AsyncClusterClient, worker_ids: Sequence[str]) -> None:
        """Start workers and wait until they have connected."""

    async def stop(self, worker_id: str) -> None:
        """Stop a worker cleanly."""

    async def kill(self, worker_id: str) -> None:
        """End a worker without notice."""

    async def request(self, client: AsyncClusterClient, number: int) -> None:
        """Make one user request. Raises CoordinatorError."""


class Outcome(NamedTuple):
    """What became of one request."""

    due_s: float
    """When it was to be sent, on the monotonic clock."""
    elapsed_s: float
    has_failed: bool


class Scenario:
    """Drives one fleet. `report` receives the phase, metric, value and unit."""

    def __init__(self, fleet: Fleet, report: Callable[[str, str, float, str], None]) -> None:
        self._fleet = fleet
        self._cluster = fleet.cluster
        self.report = report
        self._leader_faults = 0
        self._log_offsets: Counter[str] = Counter()
        self.client: AsyncClusterClient

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Start the masters and connect `client`. At the end, kill the workers."""
        self._cluster.start(self._cluster.master_ids)
        await asyncio.to_thread(self._cluster.wait_leader)
        self._leader_faults = 1  # The first election.
        addresses = [master.grpc_address for master in self._cluster.config.masters]
        async with AsyncClusterClient(addresses, credentials=self._cluster.credentials()) as self.client:
            try:
                yield
            finally:
                await asyncio.gather(*map(self._fleet.kill, self._fleet.worker_ids))

    async def restart_masters(self) -> None:
        """Restart one master after another, and the leader last."""
        leader = await self.leader()
        for master_id in sorted(self._cluster.master_ids, key=lambda name: name == leader):
            self._leader_faults += master_id == await self.leader()
            await asyncio.to_thread(self._cluster.restart, master_id)
            await asyncio.to_thread(self._cluster.wait_rejoined, master_id)
        await self.recover([])

    async def kill_worker(self, worker_id: str, interval_s: float) -> None:
        """Kill a worker, and start it again when most of the interval has passed."""
        await self._fleet.kill(worker_id)
        await asyncio.sleep(0.8 * interval_s)
        await self.recover([worker_id])

    async def kill_leader(self, interval_s: float) -> None:
        """Kill the leader, and start it again when most of the interval has passed."""
        leader = await self.leader()
        self._cluster.kill(leader)
        self._leader_faults += 1
        await asyncio.sleep(0.8 * interval_s)
        self._cluster.start([leader])
        await self.recover([])

    async def leader(self) -> str:
        """Return the leader's id."""
        return (await self.client.status()).leader_id

    async def recover(self, worker_ids: Sequence[str]) -> None:
        """Start these workers, and wait until the cluster is whole. Raises TimeoutError."""
        async with asyncio.timeout(RECOVERY_TIMEOUT_S):
            await self._fleet.start(self.client, worker_ids)
            await self.wait_until_whole(self._fleet.worker_ids)

    async def wait_until_serving(self) -> None:
        """Wait for a whole cluster and a successful request. An unfinished phase may have left daemons stopped."""
        self._cluster.start(self._cluster.master_ids)
        await self._fleet.start(self.client, self._fleet.worker_ids)
        while True:
            await self.wait_until_whole(self._fleet.worker_ids)
            with suppress(TimeoutError, CoordinatorError):
                return await asyncio.wait_for(self._fleet.request(self.client, 0), TIMEOUT_S)

    async def wait_until_whole(self, worker_ids: Sequence[str]) -> None:
        """Wait until these workers are active and connected, and every shard has its replicas."""
        while True:
            self._cluster.raise_if_dead()
            with suppress(CoordinatorError):
                status = await self.client.status()
                is_replicated = not status.shards_unavailable and not status.shards_short_of_replicas
                if is_replicated and status.nodes_by_state.get("active", 0) == len(worker_ids):
                    if all(view.connected for view in (await self.client.nodes.list()).nodes):
                        return
            await asyncio.sleep(POLL_S)

    @asynccontextmanager
    async def phase(self, phase: str) -> AsyncIterator[None]:
        """Report a phase's duration, elections and stalls. A cluster that fails to recover is also a result."""
        started_s = time.monotonic()
        try:
            yield
        except (TimeoutError, WaitTimeout, CoordinatorError) as error:
            self.report(phase, "not_completed", 1, "phases")
            with suppress(CoordinatorError):
                print(repr(error), *(await self.client.status()).problems, sep="\n  ", file=sys.stderr)
        self.report(phase, "duration_s", time.monotonic() - started_s, "s")
        log = "".join(map(self._new_log_text, self._cluster.master_ids))
        elections, self._leader_faults = log.count("became leader in term") - self._leader_faults, 0
        self.report(phase, "unplanned_elections", max(0, elections), "elections")
        stalls_s = map(float, re.findall(r"event loop stalled for ([\d.]+) s", log))
        self.report(phase, "logged_master_stall_s_max", max(stalls_s, default=0), "s")

    def _new_log_text(self, master_id: str) -> str:
        text = self._cluster.process(master_id).log.read_text(errors="replace")[self._log_offsets[master_id] :]
        self._log_offsets[master_id] += len(text)
        return text

    @asynccontextmanager
    async def load(self, phase: str) -> AsyncIterator[list[Outcome]]:
        """Send requests for the duration of the block, and report on them. The yielded list is complete after it."""
        errors = Counter[str]()
        outcomes: list[Outcome] = []
        requests: list[asyncio.Task[None]] = []

        async def request(number: int, due_s: float) -> None:
            has_failed = False
            try:
                async with asyncio.timeout(due_s + TIMEOUT_S - time.monotonic()):
                    await self._fleet.request(self.client, number)
            except (TimeoutError, CoordinatorError) as error:
                errors[type(error).__name__] += 1
                has_failed = True
            outcomes.append(Outcome(due_s, elapsed_s=time.monotonic() - due_s, has_failed=has_failed))

        async def send(started_s: float) -> None:
            for number in itertools.count():
                due_s = started_s + number / self._fleet.requests_per_s
                await asyncio.sleep(max(0.0, due_s - time.monotonic()))
                requests.append(asyncio.create_task(request(number, due_s)))

        sender = asyncio.create_task(send(time.monotonic()))
        try:
            yield outcomes
        finally:
            sender.cancel()
            await asyncio.gather(*requests)
            if errors:
                print(f"errors: {dict(errors)}", file=sys.stderr)
            times_ms = sorted(1_000 * each.elapsed_s for each in outcomes)
            self.report(phase, "requests", len(times_ms), "requests")
            self.report(phase, "failed_requests", errors.total(), "requests")
            self.report(phase, "request_ms_max", times_ms[-1], "ms")
            for name, share in (("p50", 0.5), ("p99", 0.99)):
                self.report(phase, f"request_ms_{name}", times_ms[int(share * len(times_ms))], "ms")
