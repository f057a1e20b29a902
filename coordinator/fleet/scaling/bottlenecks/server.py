"""Evaluate bottlenecks on the leader, commit the resulting commands, and serve BottleneckService."""

from __future__ import annotations

import asyncio
import logging

from coordinator.api.v1.bottleneck_pb2 import Bottleneck, ListBottlenecksRequest, ListBottlenecksResponse
from coordinator.api.v1.bottleneck_pb2_grpc import BottleneckServiceServicer, add_BottleneckServiceServicer_to_server
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE, CONSISTENCY_STALE
from coordinator.api.v1.command_pb2 import Command
from coordinator.common.config.sections.bottlenecks import SIGNATURES
from coordinator.common.model.errors import CoordinatorError, NoLeader
from coordinator.core.serving import Call, Master, ServerPart, Service, require_leader
from coordinator.features.policy.machine import effective_config
from coordinator.fleet.monitoring.monitor import Monitor
from coordinator.fleet.scaling.bottlenecks.detector import Detector
from coordinator.fleet.scaling.bottlenecks.machine import REMEDIATIONS
from coordinator.fleet.scaling.bottlenecks.pipelines import analyze_pipelines
from coordinator.fleet.scaling.bottlenecks.remediation import plan_remediations

COMMANDS_MAX = 200
"""The most Raft commands that one evaluation submits. The next evaluation produces the rest again.

A network fault can affect every worker at once.
"""

_log = logging.getLogger(__name__)


class BottleneckService(BottleneckServiceServicer):
    """Implements bottleneck.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._monitor = master.shared(Monitor)
        self._latest: list[Bottleneck] | None = None

    async def ListBottlenecks(self, request: ListBottlenecksRequest, context: Call) -> ListBottlenecksResponse:
        require_leader(self._master)
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, context)
        if self._latest is None:
            raise NoLeader(f"{self._master.self_id} has not evaluated bottlenecks yet; try again")
        return ListBottlenecksResponse(
            bottlenecks=self._latest,
            pipelines=analyze_pipelines(state, self._monitor),
            remediations=sorted(REMEDIATIONS.sorted_rows(state), key=lambda row: -row.at_unix_ms),
            remediation_mode=self._master.config.bottlenecks.remediation,
        )

    async def lead(self) -> None:
        """Detect and remediate bottlenecks twice per metrics interval, until this master's term as leader ends."""
        config = self._master.config
        detectors = [Detector(signature, config.bottlenecks, self._monitor) for signature in SIGNATURES]
        try:
            while True:
                try:
                    await self._evaluate(detectors)
                except CoordinatorError as error:
                    _log.info("bottleneck decision failed and will be made again: %s", error)
                await asyncio.sleep(config.monitoring.interval_s / 2)
        finally:
            self._latest = None

    async def _evaluate(self, detectors: list[Detector]) -> None:
        master, found, transitions = self._master, [], []
        state = await master.read(CONSISTENCY_STALE, None)
        for detector in detectors:
            bottlenecks, due = detector.evaluate(state, master.clock.monotonic())
            found += bottlenecks
            transitions += due
            await asyncio.sleep(0)  # Let Raft run between signatures.
        config = effective_config(master.config, state)
        actions = plan_remediations(config, state, self._monitor, found, master.clock.wall_ms())
        self._latest = found
        commands = [
            *(
                Command(cause=f"bottlenecks/{each.remediation.target}/{state.index}", remediate=each)
                for each in actions
            ),
            *(Command(cause=f"bottlenecks/{each.subject}/{state.index}", set_bottleneck=each) for each in transitions),
        ]
        if commands:
            await master.submit_all([(command, "") for command in commands[:COMMANDS_MAX]], None)


def _service(master: Master) -> BottleneckService:
    return master.shared(BottleneckService)


PART = ServerPart(
    services=[Service("coordinator.v1.BottleneckService", _service, add_BottleneckServiceServicer_to_server)],
    leader_tasks=[lambda master: _service(master).lead()],
)
