"""Lightweight workers: the shipped session state machine, each with its own mutual TLS connection, but no storage.

They report replicas and statistics like real workers, and finish copies at once. Heartbeats carry no metric samples.
A request asks the masters for a key's primary until they name a running worker that knows its role. This measures the
control plane only, and without the polls for the catalog and the policies that real workers add.

All workers share one event loop and the masters' machine, so the session timers are longer than the defaults, and only
a few connect at a time. Otherwise the workers' own side of a thousand handshakes would starve the masters.
"""

from __future__ import annotations

import asyncio
import random
import time
import uuid
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from coordinator.api.v1 import session_pb2, types_pb2
from coordinator.client.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig, SessionSettings
from coordinator.common.model import Monotonic
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import daemon_credentials
from coordinator.core.control.shards.reports import ACCEPTED, HANDED_OFF, SERVING
from coordinator.local.local_cluster import LocalCluster
from worker_agent.cluster.session import interface
from worker_agent.cluster.session.machine import WorkerSession
from worker_agent.cluster.session.stream import MasterStream
from worker_agent.daemon.monitoring import STATS_INTERVAL_S

SESSION = SessionSettings(heartbeat_s=2.0, suspect_s=6.0, session_lease_s=20.0)
ZONES = 10
WAVE_WORKERS = 10
TIMEOUTS = interface.SessionTimeouts(connect_s=30.0)
"""Includes the wait for permission to connect."""
DIALS_MAX = 32
RETRY_S = 0.2


class ProtocolWorker:
    """One worker, which can be started again after it has ended."""

    def __init__(self, config: ClusterConfig, worker_id: str, zone: str, dials: asyncio.Semaphore) -> None:
        self._dials = dials
        self._dialing: asyncio.Task[None] | None = None
        self._config = config
        self._node = types_pb2.Node(id=worker_id, zone=zone, weight=1, grpc_address=f"{worker_id}.invalid:7301")
        self._credentials = daemon_credentials(config, Role.WORKER, worker_id)
        self._session: WorkerSession | None = None
        self._stream: MasterStream | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._closing: set[asyncio.Task[None]] = set()
        self._reports: dict[int, session_pb2.ReplicaReport] = {}
        self._writes: Counter[int] = Counter()
        self._stats_due_s = 0.0
        self._ended = asyncio.Event()
        self.assigned = asyncio.Event()

    def start(self) -> None:
        """Connect as a new process, unless already running."""
        if self._session is not None:
            return
        self._node.incarnation = uuid.uuid4().hex
        self._session = WorkerSession(self._node, self._config.name, random.Random(), times=TIMEOUTS)
        self._ended.clear()
        self._step()

    async def stop(self) -> None:
        """Say goodbye and disconnect."""
        self._step(interface.StopRequested("restart"))
        await self._ended.wait()
        await self.kill()

    async def kill(self) -> None:
        """Disconnect."""
        self._session, self._reports = None, {}
        self.assigned.clear()
        self._close_stream()
        await asyncio.gather(*self._closing)

    def serves(self, shard_id: int) -> bool:
        """Return whether this worker is running as the shard's primary."""
        return shard_id in self._reports and self._reports[shard_id].progress == SERVING

    def count_write(self, shard_id: int) -> None:
        """Change a shard's statistics, as a real write does."""
        self._writes[shard_id] += 1

    def _step(self, event: interface.Event | None = None) -> None:
        if self._session is None:
            return
        now = Monotonic(time.monotonic())
        step = self._session.on_advance(now) if event is None else self._session.on_event(now, event)
        if self._timer is not None:
            self._timer.cancel()
        if step.next_wake is not None:
            self._timer = asyncio.get_running_loop().call_later(max(0.001, step.next_wake - now), self._step)
        for action in step.actions:
            self._execute(action)

    def _execute(self, action: interface.Action) -> None:
        match action:
            case interface.FindMasters():
                self._step(interface.MastersFound(tuple(master.grpc_address for master in self._config.masters)))
            case interface.Dial(number, address):
                self._dialing = asyncio.create_task(self._dial(number, address))
            case interface.CloseStream():
                self._close_stream()
            case interface.Send(_, request):
                self._send(request)
            case interface.SendHeartbeat(_, heartbeat):
                self._send(session_pb2.OpenRequest(heartbeat=heartbeat))
                if self._reports and time.monotonic() >= self._stats_due_s:
                    self._stats_due_s = time.monotonic() + 0.9 * STATS_INTERVAL_S
                    self._report_stats()
            case interface.CollectReports(everything=True):
                self._send_reports(list(self._reports.values()))
            case interface.Apply(assignment):
                self._apply(assignment)
            case interface.End():
                self._ended.set()
            case _:
                pass

    async def _dial(self, number: int, address: str) -> None:
        answered = asyncio.Event()

        def on_response(response: session_pb2.OpenResponse) -> None:
            answered.set()
            self._step(interface.Received(number, response))

        async with self._dials:
            self._stream = MasterStream(
                address,
                self._credentials,
                on_opened=lambda: self._step(interface.StreamOpened(number, ())),
                on_response=on_response,
                on_ended=lambda code, reason: self._step(interface.StreamEnded(number, code, reason)),
            )
            await answered.wait()

    def _apply(self, assignment: session_pb2.Assignment) -> None:
        before, self._reports = self._reports, {entry.shard.id: _report(entry) for entry in assignment.shards}
        self._send_reports([report for report in self._reports.values() if before.get(report.shard_id) != report])
        self._step(interface.AssignmentApplied(assignment.generation))
        self.assigned.set()

    def _report_stats(self) -> None:
        stats = [
            session_pb2.ShardStats(shard_id=each, users=500, last_sequence=self._writes[each])
            for each in self._reports
            if self.serves(each)
        ]
        self._step(interface.ReportsReady(stats=session_pb2.ShardStatsReport(shards=stats)))

    def _send_reports(self, reports: list[session_pb2.ReplicaReport]) -> None:
        if reports:
            self._send(session_pb2.OpenRequest(replica_reports=session_pb2.ReplicaReports(reports=reports)))

    def _send(self, request: session_pb2.OpenRequest) -> None:
        if self._stream is not None:
            self._stream.send(request)

    def _close_stream(self) -> None:
        if self._dialing is not None:
            self._dialing.cancel()
        stream, self._stream = self._stream, None
        if stream is not None:
            self._closing.add(task := asyncio.create_task(stream.close()))
            task.add_done_callback(self._closing.discard)


def _report(entry: session_pb2.ShardAssignment) -> session_pb2.ReplicaReport:
    report = session_pb2.ReplicaReport(shard_id=entry.shard.id, epoch=entry.shard.epoch, progress=ACCEPTED)
    if entry.role == session_pb2.REPLICA_ROLE_PRIMARY and entry.initialized:
        report.progress = HANDED_OFF if entry.handoff_to or entry.seal else SERVING
        report.caught_up.extend(entry.shard.joining)
    return report


class ProtocolFleet:
    """Implements `Fleet`."""

    requests_per_s = 25.0

    def __init__(self, directory: Path, *, workers: int, shards: int) -> None:
        def configure(config: ClusterConfig) -> ClusterConfig:
            return replace(config, session=SESSION, placement=replace(config.placement, shards=shards))

        self.cluster = LocalCluster(directory, workers=workers, change=configure)
        self.worker_ids = self.cluster.worker_ids
        config = self.cluster.config
        config = replace(config, security=replace(config.security, directory=str(self.cluster.certificates)))
        dials = asyncio.Semaphore(DIALS_MAX)
        self._workers = {
            name: ProtocolWorker(config, name, f"zone-{number % ZONES}", dials)
            for number, name in enumerate(self.worker_ids)
        }
        zones = [self.worker_ids[zone::ZONES] for zone in range(ZONES)]
        self.waves = [zone[at : at + WAVE_WORKERS] for zone in zones for at in range(0, len(zone), WAVE_WORKERS)]

    async def start(self, client: AsyncClusterClient, worker_ids: Sequence[str]) -> None:
        """Start workers and wait for their first assignments."""
        for number, name in enumerate(worker_ids):
            # If all queued at once, redirected workers would wait behind the rest, and the leader would take the pause
            # for the end of the start-up.
            if number >= DIALS_MAX:
                await self._workers[worker_ids[number - DIALS_MAX]].assigned.wait()
            self._workers[name].start()
        for name in worker_ids:
            await self._workers[name].assigned.wait()

    async def stop(self, worker_id: str) -> None:
        """Stop a worker cleanly."""
        await self._workers[worker_id].stop()

    async def kill(self, worker_id: str) -> None:
        """End a worker without notice."""
        await self._workers[worker_id].kill()

    async def request(self, client: AsyncClusterClient, number: int) -> None:
        """Find the worker that serves a key."""
        while True:
            [location] = (await client.shards.locate([f"user-{number}"])).locations
            if location.primary and self._workers[location.primary].serves(location.shard_id):
                self._workers[location.primary].count_write(location.shard_id)
                return
            await asyncio.sleep(RETRY_S)
