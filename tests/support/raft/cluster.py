"""Three real RaftNodes over loopback sockets in one event loop, for integration tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from coordinator.common.config.settings import MasterSettings, RaftSettings
from coordinator.common.model import Clock, SystemClock
from coordinator.core.raft import Machine, RaftNode
from coordinator.local.ports import free_ports
from tests.support.cluster import RELAXED_RAFT
from tests.support.raft.machine import MACHINE
from tests.support.waiting import WAIT_S

IDS = ("m1", "m2", "m3")
CLUSTER_NAME = "test"


async def until(condition: Callable[[], object]) -> None:
    """Wait until the condition holds, or raise TimeoutError."""
    async with asyncio.timeout(WAIT_S):
        while not condition():  # noqa: ASYNC110 - conditions of several masters, without one event
            await asyncio.sleep(0.002)


class RaftCluster:
    """Masters that can be stopped and restarted from their directories."""

    def __init__(self, directory: Path, settings: RaftSettings, machine: Machine) -> None:
        self.directory = directory
        self.settings = settings
        self.machine = machine
        ports = free_ports(len(IDS))
        self.masters = tuple(
            MasterSettings(id, "127.0.0.1:1", f"127.0.0.1:{port}", "127.0.0.1:2")
            for id, port in zip(IDS, ports, strict=True)
        )
        self.clocks: dict[str, Clock] = {id: SystemClock() for id in IDS}
        self.nodes: dict[str, RaftNode] = {}

    def make(self, id: str, cluster_name: str = CLUSTER_NAME) -> RaftNode:
        """Create a node without starting it."""
        return RaftNode(
            self_id=id,
            masters=self.masters,
            cluster_name=cluster_name,
            directory=self.directory / id,
            settings=self.settings,
            clock=self.clocks[id],
            machine=self.machine,
        )

    async def start(self, *ids: str) -> None:
        """Start the given masters (default: all)."""
        for id in ids or IDS:
            self.nodes[id] = self.make(id)
            await self.nodes[id].start()

    async def stop(self, *ids: str) -> None:
        """Stop the given masters (default: all) without notifying their peers."""
        for id in ids or tuple(self.nodes):
            await self.nodes.pop(id).stop()

    async def leader(self) -> RaftNode:
        """Wait until all running masters are ready and agree on a leader, and return it."""
        await until(
            lambda: (
                any(node.is_leader for node in self.nodes.values())
                and len({node.leader_id for node in self.nodes.values()}) == 1
                and all(node.is_ready for node in self.nodes.values())
            )
        )
        return next(node for node in self.nodes.values() if node.is_leader)

    async def followers(self) -> list[RaftNode]:
        """Return all running masters except the leader."""
        leader = await self.leader()
        return [node for node in self.nodes.values() if node is not leader]

    async def agree(self) -> None:
        """Wait until all running masters have the same applied index, and assert that their states match."""
        await until(lambda: len({node.status().applied_index for node in self.nodes.values()}) == 1)
        assert len({node.state for node in self.nodes.values()}) == 1


@asynccontextmanager
async def cluster(
    directory: Path, settings: RaftSettings = RELAXED_RAFT, machine: Machine = MACHINE
) -> AsyncIterator[RaftCluster]:
    """Run a three-master cluster for the duration of the block."""
    made = RaftCluster(directory, settings, machine)
    try:
        await made.start()
        yield made
    finally:
        await made.stop()
