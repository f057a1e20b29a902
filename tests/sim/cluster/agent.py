"""One worker process: the shipped components, wired as in worker_agent/cluster/assembly.py, without gRPC or cron."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from coordinator.api.v1 import session_pb2, state_pb2, types_pb2
from coordinator.common.config.settings import MasterSettings, StateSettings
from coordinator.common.discovery.embedded import EmbeddedDiscovery
from coordinator.common.model import Monotonic
from coordinator.common.rpc.masters import Masters
from coordinator.common.runtime.files import read_if_exists
from tests.sim.cluster.transports import ForwardingLinks, PeerTransport
from tests.support.fakes.dispatcher import IdleDispatcher
from worker_agent.cluster.context import ASSIGNMENT_FILE, STORES_DIRECTORY
from worker_agent.cluster.session.assignments import AssignmentTracker, decode
from worker_agent.cluster.session.cluster_clock import ClusterClock
from worker_agent.cluster.session.contact import LeaderContact
from worker_agent.cluster.session.driver import SessionDriver
from worker_agent.cluster.session.machine import WorkerSession
from worker_agent.cluster.shards.host import Shards
from worker_agent.cluster.state.core import StateCore
from worker_agent.cluster.state.operations import Operations, Outcome, Unconfirmed, request_deadline_s
from worker_agent.cluster.state.routing import Router, ShardHint
from worker_agent.cluster.storage.commit_loop import CommitLoop
from worker_agent.cluster.telemetry.histograms import HistogramReporter
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.cluster.telemetry.reporter import MetricsReporter
from worker_agent.daemon.agent import HANDOFF_TIMEOUT_S

if TYPE_CHECKING:
    from tests.sim.cluster.worker import Worker

STATS_INTERVAL_S = 1.0


class IdleLauncher:
    """The launcher of a cluster that has no cron jobs."""

    slots_free = 0

    def pending_reports(self) -> tuple[()]:
        return ()

    known_launches = pending_reports

    def set_lease_end(self, until: Monotonic) -> None:
        pass

    def end_lease(self, reason: str) -> None:
        pass


class Agent:
    """The components of one process. Create it on the worker's event loop."""

    def __init__(self, worker: Worker, rng: random.Random) -> None:
        self._worker = worker
        self._rng = rng
        name, cluster = worker.id, worker.world.cluster
        plan, times = cluster.cluster_plan, worker.world.plan.times
        assignment_path, directory = worker.disk.path / ASSIGNMENT_FILE, worker.disk.path / STORES_DIRECTORY
        content = read_if_exists(assignment_path)
        stored = None if content is None else decode(content, name)
        settings = StateSettings(
            delete_delay_s=plan.delete_delay_s,
            scrub_interval_s=plan.scrub_interval_s,
        )
        node = types_pb2.Node(
            id=name,
            weight=1.0,
            incarnation=rng.randbytes(8).hex(),
            grpc_address=name,
            http_address=name,
            first_worker=dict(plan.first_workers).get(name, ""),
            min_in_sync=plan.workers.min_in_sync,
        )
        session = WorkerSession(
            node,
            cluster.config.name,
            rng,
            cluster_id=stored.cluster_id if stored else "",
            generation=stored.assignment.generation if stored else 0,
        )
        commits = CommitLoop(directory, log_bytes=plan.commit_log_bytes)
        self.shards = Shards(
            name,
            directory,
            worker,
            settings,
            times,
            session.has_lease,
            self._report,
            commits=commits,
            slowdown=session.lateness.slowdown,
        )
        self.transport = PeerTransport(worker, self.shards)
        self.shards.attach(self.transport)
        router = Router(self.shards, cast("Any", ForwardingLinks(worker)), name)
        self._operations = Operations(StateCore(self.shards, router, settings))
        clock = ClusterClock(worker)
        self._driver = SessionDriver(
            session=session,
            assignments=AssignmentTracker(stored, plan.workers.min_in_sync),
            shards=self.shards,
            launcher=cast("Any", IdleLauncher()),
            discovery=EmbeddedDiscovery(tuple(MasterSettings(id, id, id, id) for id in cluster.ids)),
            clock=clock,
            assignment_path=assignment_path,
            metrics=self._metrics,
            contact=LeaderContact(clock, cluster.config.session.suspect_s),
            reporter=MetricsReporter(
                worker,
                RecordedMetrics(worker.monotonic()),
                IdleDispatcher(),
                lambda: 0,
                lambda: 0,
                HistogramReporter(worker, []),
            ),
            masters=Masters(["unused:1"], timeout_s=1.0),
            credentials=None,
        )

    async def run(self) -> None:
        """Run until the session ends, then close the stores."""
        stats = asyncio.create_task(self._report_stats())
        self._driver.start()
        end = await self._driver.ended
        assert self._worker.is_stopping, f"{self._worker.id} exited: {end.reason}"
        await self._driver.close()
        stats.cancel()
        await self.shards.close()

    async def stop(self) -> None:
        """Hand off the primaries and end the session."""
        await self.shards.hand_off(HANDOFF_TIMEOUT_S)
        self._driver.stop("restart")

    async def serve(
        self, operation: state_pb2.Operation, timeout_s: float, hint: ShardHint, respond: Callable[[Outcome], None]
    ) -> None:
        """Run one read or write."""
        deadline_s = request_deadline_s(timeout_s)
        started = self._operations.start(operation, deadline_s, hint)
        if isinstance(started, asyncio.Future):
            started = self._operations.finish(started, operation.write, deadline_s)
        elif isinstance(started, Unconfirmed):
            started = self._operations.confirm(started, operation, deadline_s)
        outcome = started if isinstance(started, Outcome) else await started
        if outcome.HasField("write"):
            self._worker.world.checks.acknowledged(operation.write, outcome.write.version)
        respond(outcome)

    def _report(self, report: session_pb2.ReplicaReport) -> None:
        self._worker.world.checks.reported(self._worker, report)
        self._driver.report_replica(report)

    async def _report_stats(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, STATS_INTERVAL_S))
        while True:
            self._driver.report_stats(await self.shards.stats())
            await asyncio.sleep(STATS_INTERVAL_S)

    def _metrics(self) -> session_pb2.NodeMetrics:
        name, world = self._worker.id, self._worker.world
        return session_pb2.NodeMetrics(
            unreachable_peers=[each for each in world.names if {(name, each), (each, name)} & world.net.holes],
            unwritable_shards=sum(bool(shard.problem) for shard in self.shards.shards),
            sync_ms=1 + 1_000 * self._worker.sync_s_min,
            round_trips_ms={each: 1 + 2_000 * world.net.extra_s(name, each) for each in world.names if each != name},
            write_ms=self._worker.world.cluster.write_ms(self._worker.id),
        )
