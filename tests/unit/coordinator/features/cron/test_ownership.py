"""The controller that assigns owners and standbys to jobs."""

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.core.control.interface import Action
from coordinator.features.cron.machine.tables import JOBS
from coordinator.features.cron.ownership import OwnershipControl
from tests.support.drivers.control import ControlDriver, operations
from tests.support.drivers.machine import MachineDriver


class Scene(ControlDriver):
    """A cluster with one unassigned shard."""

    def __init__(self, *workers: str) -> None:
        super().__init__(MachineDriver())
        self.machine.bootstrap(shards=1)
        for name in workers:
            self.machine.add_worker(name)
        self.controller = OwnershipControl(self.machine.state, PlacementSettings(), self.tokens, self.now)

    def assign_shard(self) -> list[Action]:
        assignment = command_pb2.AssignShards.Assignment(shard_id=1, replicas=["w1", "w2"])
        return self.run(assign_shards=command_pb2.AssignShards(assignments=[assignment]))

    def add_job(self, name: str) -> list[Action]:
        spec = types_pb2.CronJobSpec(id=name, schedule="* * * * *", command=["true"])
        return self.run(apply_job=command_pb2.ApplyJob(spec=spec, source="api"))


def test_jobs_wait_for_the_initial_shard_assignment() -> None:
    """The first worker of a new cluster does not receive every job."""
    scene = Scene("w1", "w2")
    assert scene.add_job("j") + scene.advance(1.0) == []
    assert operations(scene.assign_shard()) == ["assign_jobs"]


def test_jobs_get_owners_and_follow_a_lost_worker() -> None:
    """A new job gets an owner at once, and another one when its owner is suspected."""
    scene = Scene("w1", "w2", "w3")
    scene.assign_shard()
    scene.add_job("j")
    assert operations(scene.settle(scene.advance(0.05))) == ["assign_jobs"]
    job = JOBS.of(scene.machine.state)["j"]
    assert job.owner
    assert len(job.standbys) == 2
    scene.run(suspect_node=command_pb2.SuspectNode(node_id=job.owner, incarnation="1"))
    actions = scene.settle(scene.advance(0.05))
    assert "assign_jobs" in operations(actions)
    assert JOBS.of(scene.machine.state)["j"].owner == job.standbys[0]


def test_a_batch_of_jobs_is_proposed_once() -> None:
    """No other batch is proposed while one is in flight."""
    scene = Scene("w1", "w2")
    scene.assign_shard()
    scene.add_job("j")
    first = scene.advance(0.05)
    assert operations(first) == ["assign_jobs"]
    assert operations(scene.add_job("k") + scene.advance(1.0)) == []
    assert operations(scene.settle(first)) == ["assign_jobs", "assign_jobs"]
    assert all(job.owner for job in JOBS.of(scene.machine.state).values())
