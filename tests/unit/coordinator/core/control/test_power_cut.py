"""Failover when all workers stop at once, with the combined controllers on the real state machine."""

from __future__ import annotations

import random

import pytest

from coordinator.api.v1 import session_pb2
from coordinator.common.config.sections.cron import CronSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import NodeState, Shard
from coordinator.core.control.interface import SessionOpened
from coordinator.core.control.leader import LeaderControl
from tests.support.drivers.control import ControlDriver, heartbeat, hello, report
from tests.support.drivers.machine import MachineDriver

ACCEPTED = session_pb2.REPLICA_PROGRESS_ACCEPTED
LOST = session_pb2.REPLICA_PROGRESS_LOST
CONFIG = ClusterConfig(cron=CronSettings(jobs=()))
BOTH = ("w1", "w2")


class Scene(ControlDriver):
    """Workers w1 and w2 hold both shards; w1 is primary of shard 1, w2 of shard 2."""

    def __init__(self) -> None:
        machine = MachineDriver()
        machine.bootstrap(shards=2)
        for name in BOTH:
            machine.add_worker(name)
        machine.assign(1, "w1", "w2")
        machine.assign(2, "w2", "w1")
        super().__init__(machine)
        self.sessions = 0
        self.begin()

    def begin(self) -> None:
        """Simulate a new leader to which no worker has connected yet."""
        self.controller = LeaderControl(
            self.machine.state, CONFIG, self.tokens, self.now, self.wall, random.Random(1), leader_id="m1", term=2
        )
        self.settle(self.advance())

    def join(self, name: str, incarnation: str = "1") -> None:
        """Open a worker's session and send its first heartbeat; a new incarnation means a restart."""
        self.sessions += 1
        self.settle(self.tell(SessionOpened(self.sessions, hello(name, incarnation))))
        self.settle(self.tell(heartbeat(self.sessions, name)))

    def says(self, name: str, progress: session_pb2.ReplicaProgress.ValueType) -> None:
        """Report `progress` for both shards on the most recent session."""
        for shard_id in (1, 2):
            said = report(self.sessions, name, shard_id, self.shard(shard_id).epoch, progress)
            self.settle(self.tell(said))

    def silence(self, seconds: float) -> None:
        """Advance time without heartbeats."""
        for _ in range(round(seconds / 0.1)):
            self.settle(self.advance(0.1))

    def shard(self, shard_id: int) -> Shard:
        """Return the shard's replicated state."""
        return self.machine.shard(shard_id)

    def roles(self) -> list[tuple[str, tuple[str, ...]]]:
        """Return the primary and in-sync replicas of both shards."""
        return [(self.shard(shard_id).primary, self.shard(shard_id).in_sync) for shard_id in (1, 2)]


@pytest.fixture
def dark() -> Scene:
    """Return a scene in which both workers went down in the same power cut."""
    scene = Scene()
    for name in BOTH:
        scene.join(name)
        scene.says(name, ACCEPTED)
        scene.settle(scene.advance(0.4))
    scene.silence(20.0)
    assert [scene.machine.state.nodes[name].state for name in BOTH] == [NodeState.DOWN] * 2
    return scene


def test_a_power_cut_leaves_all_copies_in_sync(dark: Scene) -> None:
    """No dead worker takes over from another; the first worker back gets all roles."""
    assert dark.roles() == [("w1", BOTH), ("w2", BOTH)]
    dark.join("w1", "2")
    assert dark.roles() == [("w1", BOTH), ("w2", BOTH)]
    dark.says("w1", ACCEPTED)
    assert dark.roles() == [("w1", BOTH), ("w1", ("w1",))]


def test_worker_that_returns_without_its_disk_is_not_promoted(dark: Scene) -> None:
    """User state survives a power cut that destroys one disk, whichever worker is back first."""
    dark.join("w2", "2")
    dark.says("w2", LOST)
    dark.silence(1.0)
    assert dark.roles() == [("w1", BOTH), ("w2", BOTH)]
    dark.join("w1", "2")
    dark.says("w1", ACCEPTED)
    assert dark.roles() == [("w1", ("w1",)), ("w1", ("w1",))]


def test_new_leader_does_not_promote_a_replica_it_has_not_heard_from() -> None:
    """A restarted worker keeps its roles while the leader has not heard from any other replica."""
    scene = Scene()
    scene.join("w1", "2")
    assert scene.roles() == [("w1", BOTH), ("w2", BOTH)]


def test_late_heartbeat_delays_failover_only_until_it_arrives() -> None:
    """A replica whose heartbeat was late when the primary failed takes over as soon as it is heard."""
    scene = Scene()
    scene.join("w1")
    scene.silence(0.6)
    scene.join("w2")
    scene.says("w2", ACCEPTED)
    scene.silence(1.0)
    assert scene.machine.state.nodes["w1"].is_suspect
    assert scene.roles() == [("w1", BOTH), ("w2", BOTH)]
    scene.settle(scene.tell(heartbeat(scene.sessions, "w2", 2)))
    scene.silence(0.3)
    assert scene.roles() == [("w2", ("w2",)), ("w2", BOTH)]
