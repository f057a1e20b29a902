"""The combined controllers: action order, event routing, and a new leader's first steps."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from coordinator.api.v1 import catalog_pb2, command_pb2, session_pb2, types_pb2
from coordinator.common.config.sections.cron import CronSettings
from coordinator.common.config.settings import ClusterConfig, DiscoverySettings, PlacementSettings
from coordinator.common.model import NodeState
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import NoLeader
from coordinator.core.control.interface import (
    Action,
    DiscoveryReported,
    HeartbeatReceived,
    LaunchReported,
    Propose,
    SendAssignment,
    SendToNode,
    SessionClosed,
    SessionOpened,
)
from coordinator.core.control.leader import MOVES_PAUSE_S_MIN, PAUSE_S_MIN, LeaderControl
from coordinator.features.cron.actions import SendLaunch, StopLaunch
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.machine.tables import JOBS, LAUNCHES
from coordinator.features.cron.scheduler.controller import REPORT_BATCH_S
from tests.support.drivers.control import ControlDriver, heartbeat, hello, only, operations, welcomes
from tests.support.drivers.machine import MachineDriver

LOOP = CronJobSpec(id="loop", schedule="0 5 * * *", command=("true",), environment=(("Z", "1"), ("A", "2")))
CONFIG = ClusterConfig(placement=PlacementSettings(shards=4, replicas=2), cron=CronSettings(jobs=(LOOP,)))


class Scene(ControlDriver):
    """A leader on a state machine that is not bootstrapped."""

    def __init__(self, config: ClusterConfig = CONFIG) -> None:
        super().__init__(MachineDriver())
        self.begin(config)

    def begin(self, config: ClusterConfig) -> LeaderControl:
        """Simulate a new leader."""
        self.leader = LeaderControl(
            self.machine.state, config, self.tokens, self.now, self.wall, random.Random(1), leader_id="m1", term=2
        )
        self.controller = self.leader
        return self.leader

    def form_all(self) -> None:
        """Initialize all shards."""
        initialized = [
            command_pb2.InitializeShards.Initialized(shard_id=shard.id, epoch=shard.epoch)
            for shard in self.machine.state.shards.values()
        ]
        self.settle(self.run(initialize_shards=command_pb2.InitializeShards(shards=initialized)))

    def join(self, session: int, name: str) -> None:
        """Open a worker's session and send its first heartbeat."""
        self.settle(self.tell(SessionOpened(session, hello(name))))
        self.settle(self.tell(heartbeat(session, name)))


def founded(*names: str) -> Scene:
    """Return a leader whose workers hold all shards."""
    scene = Scene()
    scene.settle(scene.advance())
    for session, name in enumerate(names, start=1):
        scene.join(session, name)
    for round_number in range(12):
        if round_number == 10:
            scene.form_all()
        scene.settle(scene.advance(0.5))
        for session, name in enumerate(names, start=1):
            scene.settle(scene.tell(heartbeat(session, name)))
    assert all(shard.epoch for shard in scene.machine.state.shards.values())
    return scene


def test_first_leader_bootstraps_the_cluster() -> None:
    """The first leader bootstraps the cluster from the configuration, then applies its jobs."""
    scene = Scene()
    first = scene.advance()
    assert operations(first) == ["bootstrap_cluster"]
    done = scene.settle(first)
    assert operations(done) == ["bootstrap_cluster", "apply_job"]
    state = scene.machine.state
    assert (len(state.cluster_id), len(state.shards), state.settings.replicas) == (32, 4, 2)
    assert JOBS.of(state)["loop"].source == "config"


def test_by_default_a_new_cluster_has_up_to_three_replicas() -> None:
    """An existing one keeps its two, although its file names no number either."""
    default = ClusterConfig(placement=PlacementSettings(shards=4))
    new, existing = Scene(default), Scene()
    existing.settle(existing.advance())
    existing.begin(default)
    for scene in (new, existing):
        scene.settle(scene.advance())
    for number in (1, 2, 3, 4):
        new.machine.add_worker(f"w{number}")
        existing.machine.add_worker(f"w{number}")
        assert new.machine.state.settings.replicas == min(number, 3)
        assert existing.machine.state.settings.replicas == 2


def test_failed_bootstrap_is_retried() -> None:
    """A failed bootstrap is proposed again with the same cluster id."""
    scene = Scene()
    (first,) = scene.advance()
    assert scene.fail(first, NoLeader("nobody leads")) == []
    (second,) = scene.advance(0.2)
    assert isinstance(first, Propose)
    assert isinstance(second, Propose)
    assert first.command.bootstrap_cluster == second.command.bootstrap_cluster


def test_later_leader_with_the_same_configuration_changes_nothing() -> None:
    """The same configuration again changes nothing, whatever the order of its tables."""
    scene = Scene()
    scene.settle(scene.advance())
    scene.begin(CONFIG)
    assert operations(scene.advance()) == []


def test_jobs_of_the_configuration_follow_the_file() -> None:
    """The file's jobs are updated or deleted with it. It takes over a job of the API with the same id, and no other."""
    other = replace(LOOP, id="other")
    scene = Scene(replace(CONFIG, cron=CronSettings(jobs=(LOOP, other))))
    scene.settle(scene.advance())
    scene.settle(scene.run(set_cluster_version=command_pb2.SetClusterVersion(version=2)))
    for job_id in ("edited", "same", "unrelated"):
        by_api = job_spec_to_proto(replace(LOOP, id=job_id))
        scene.settle(scene.run(apply_job=command_pb2.ApplyJob(spec=by_api, source="api")))
    changed = replace(LOOP, schedule="0 6 * * *")
    in_file = (changed, replace(changed, id="edited"), replace(LOOP, id="same"))
    scene.begin(replace(CONFIG, cron=CronSettings(jobs=in_file)))
    scene.settle(scene.advance())
    jobs = JOBS.of(scene.machine.state)
    assert {job.id: (job.spec.schedule, job.source) for job in jobs.values()} == {
        "loop": ("0 6 * * *", "config"),
        "edited": ("0 6 * * *", "config"),
        "same": (LOOP.schedule, "config"),
        "unrelated": (LOOP.schedule, "api"),
    }


def test_refused_job_is_reported_and_not_retried() -> None:
    """A configuration that cannot be applied shows in the leader's problems."""
    scene = Scene(replace(CONFIG, cron=CronSettings(jobs=(replace(LOOP, id="bad name"),))))
    scene.settle(scene.advance())
    (problem,) = map(str, scene.leader.problems())
    assert "bad name" in problem
    assert operations(scene.advance(10.0)) == []


def test_the_assignment_follows_the_welcome() -> None:
    """The Welcome is sent first and the assignment next, in one step."""
    scene = Scene()
    scene.settle(scene.advance())
    done = scene.settle(scene.tell(SessionOpened(1, hello("w1"))))
    kinds = [type(action) for action in done if not isinstance(action, Propose)]
    assert kinds == [SendToNode, SendAssignment]
    assert welcomes(done) == [1]


def test_only_affected_workers_are_notified_of_a_change() -> None:
    """A move is sent only to the three workers involved."""
    scene = founded("w1", "w2", "w3", "w4")
    shard = scene.machine.shard(1)
    (target, other) = sorted({"w1", "w2", "w3", "w4"} - set(shard.in_sync))
    command = command_pb2.StartMove(
        shard_id=1,
        source=shard.in_sync[1],
        target=target,
        kind=types_pb2.MOVE_KIND_BALANCE,
        expected_epoch=shard.epoch,
    )
    told = {action.node_id for action in only(scene.run(start_move=command), SendAssignment)}
    assert told == {*shard.in_sync, target}
    assert scene.leader.assignment(target).shards[0].shard.id
    assert other not in told


def test_changes_close_together_are_sent_as_one() -> None:
    """The first change is sent at once and later ones are batched; urgent changes use a shorter pause."""
    scene = founded("w1", "w2")
    scene.advance(1.0)
    sends = []
    for shard_id in (1, 2, 3):
        shard = scene.machine.shard(shard_id)
        other = next(name for name in shard.in_sync if name != shard.primary)
        command = command_pb2.StartMove(
            shard_id=shard_id,
            source=shard.primary,
            target=other,
            kind=types_pb2.MOVE_KIND_TRANSFER,
            expected_epoch=shard.epoch,
        )
        sends.append(sorted(action.node_id for action in only(scene.run(start_move=command), SendAssignment)))
    assert sends == [["w1", "w2"], [], []]
    assert only(scene.advance(PAUSE_S_MIN), SendAssignment) == []
    later = only(scene.advance(MOVES_PAUSE_S_MIN - PAUSE_S_MIN), SendAssignment)
    assert sorted(action.node_id for action in later) == ["w1", "w2"]
    move_id = min(scene.machine.state.moves)
    assert only(scene.run(abort_move=command_pb2.AbortMove(move_id=move_id, reason="test")), SendAssignment) == []
    assert len(only(scene.advance(PAUSE_S_MIN), SendAssignment)) == 2


def test_workers_are_notified_of_a_move_together() -> None:
    """An idle worker is not told early, since it could close a shard that its primary still writes to."""
    scene = founded("w1", "w2", "w3")
    scene.advance(1.0)
    sends = []
    for pair in (("w1", "w2"), ("w2", "w3")):
        shard = next(shard for shard in scene.machine.state.shards.values() if shard.in_sync == pair)
        other = next(name for name in pair if name != shard.primary)
        command = command_pb2.StartMove(
            shard_id=shard.id,
            source=shard.primary,
            target=other,
            kind=types_pb2.MOVE_KIND_TRANSFER,
            expected_epoch=shard.epoch,
        )
        sends.append(sorted(action.node_id for action in only(scene.run(start_move=command), SendAssignment)))
    assert sends == [["w1", "w2"], []]
    assert only(scene.advance(MOVES_PAUSE_S_MIN / 2), SendAssignment) == []
    later = only(scene.advance(MOVES_PAUSE_S_MIN / 2), SendAssignment)
    assert sorted(action.node_id for action in later) == ["w2", "w3"]


def test_launch_is_dispatched_only_after_the_welcome() -> None:
    """A launch for a worker without a session stays committed and is dispatched after its Welcome."""
    scene = founded("w1", "w2")
    owner = JOBS.of(scene.machine.state)["loop"].owner
    session = 1 if owner == "w1" else 2
    scene.tell(SessionClosed(session, owner))
    launch = command_pb2.CommitLaunch(job_id="loop", worker=owner, trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    assert only(scene.run(commit_launch=launch), SendLaunch) == []
    back = scene.tell(SessionOpened(9, hello(owner)))
    kinds = [type(action) for action in back]
    assert kinds.index(SendToNode) < kinds.index(SendAssignment) < kinds.index(SendLaunch)


def test_reports_from_a_replaced_session_are_ignored() -> None:
    """Reports of a session that a newer one has replaced are ignored by every controller."""
    scene = founded("w1", "w2")
    scene.settle(scene.tell(SessionOpened(9, hello("w1"))))
    report = session_pb2.LaunchReport(job_id="loop", scheduled_at_unix_ms=1, attempt=1)
    assert scene.tell(LaunchReported(1, "w1", report)) == []


def test_only_the_heartbeats_of_the_current_session_lose_runs() -> None:
    """A run missing from a heartbeat is lost, and stops are sent to its worker; a replaced session is ignored."""
    scene = founded("w1", "w2")
    manual = command_pb2.CommitLaunch(job_id="loop", worker="w1", trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    scene.settle(scene.run(commit_launch=manual))
    [launch] = LAUNCHES.of(scene.machine.state).values()
    token = session_pb2.LaunchToken(job_id="loop", scheduled_at_unix_ms=launch.scheduled_at_ms, attempt=1)
    report = session_pb2.LaunchReport(
        job_id="loop", scheduled_at_unix_ms=launch.scheduled_at_ms, attempt=1, state=types_pb2.LAUNCH_STATE_RUNNING
    )
    scene.settle(scene.tell(SessionOpened(9, hello("w1"))))
    scene.settle(scene.tell(LaunchReported(9, "w1", report)))
    scene.settle(scene.advance(REPORT_BATCH_S))

    def beat(session: int, *launches: session_pb2.LaunchToken) -> list[Action]:
        named = session_pb2.Heartbeat(sequence=5, launches=launches)
        return scene.tell(HeartbeatReceived(session, "w1", named))

    cancel = command_pb2.CancelLaunch(job_id="loop", scheduled_at_unix_ms=launch.scheduled_at_ms, reason="enough")
    [stop] = only(scene.run(cancel_launch=cancel), StopLaunch)
    assert (stop.node_id, stop.attempt, stop.reason) == ("w1", 1, "enough")
    assert operations(beat(1)) == operations(beat(9, token)) == []
    assert operations(beat(9)) == ["lose_launch"]


def test_with_consul_a_new_worker_waits_for_consul() -> None:
    """With the Consul backend, a worker is admitted only once discovery reports it healthy."""
    scene = Scene(replace(CONFIG, discovery=DiscoverySettings(backend="consul")))
    scene.settle(scene.advance())
    scene.join(1, "w1")
    states = [scene.machine.state.nodes["w1"].state]
    scene.settle(scene.tell(DiscoveryReported(frozenset({"w1"}))))
    states.append(scene.machine.state.nodes["w1"].state)
    assert states == [NodeState.JOINING, NodeState.ACTIVE]


def test_leader_exposes_stats_plan_and_sessions() -> None:
    """Live stats, the latest plan and all sessions can be read at any time."""
    scene = founded("w1", "w2")
    live = scene.leader.live("w1")
    assert live is not None
    assert live.connected
    assert scene.leader.live("w9") is None
    assert sorted(scene.leader.sessions()) == ["w1", "w2"]
    assert scene.leader.metrics("w1") == session_pb2.NodeMetrics()
    assert scene.leader.plan() is not None


def deploy(scene: Scene, **loops: str) -> None:
    """Register an app with a task for each name."""
    tasks = [catalog_pb2.TaskDefinition(name=name, pool="default", loop=loop) for name, loop in loops.items()]
    app = catalog_pb2.RegisterAppRequest(instance=catalog_pb2.AppInstance(id="w1", app="mine:app"), tasks=tasks)
    scene.settle(scene.run(register_app=catalog_pb2.RegisterApp(app=app)))


def loop_jobs(scene: Scene) -> dict[str, str]:
    return {job.id: job.spec.schedule for job in JOBS.of(scene.machine.state).values() if job.spec.fan_out}


def test_the_jobs_follow_the_loops_that_the_app_declares() -> None:
    """A task without `loop` gets no job, whatever its name. A pause outlasts a deployment."""
    scene = Scene()
    scene.settle(scene.advance())
    deploy(scene, digest="@daily", heartbeat="", broken="often")
    assert loop_jobs(scene) == {"digest": "@daily"}
    scene.settle(scene.run(set_job_paused=command_pb2.SetJobPaused(job_id="digest", paused=True)))
    deploy(scene, digest="@hourly")
    assert loop_jobs(scene) == {"digest": "@hourly"}
    assert JOBS.of(scene.machine.state)["digest"].paused
    deploy(scene, digest="")
    assert loop_jobs(scene) == {}


@pytest.mark.parametrize("job_id", ["digest", "mine"])
def test_the_operators_job_replaces_the_apps_until_it_is_deleted(job_id: str) -> None:
    """That holds for a job from the configuration, which a new leader applies, and across a deployment."""
    scene = Scene()
    scene.settle(scene.advance())
    deploy(scene, digest="@daily")
    own = CronJobSpec(id=job_id, schedule="@weekly", task="digest", fan_out=True)
    scene.begin(replace(CONFIG, cron=CronSettings(jobs=(own,))))
    scene.settle(scene.advance())
    deploy(scene, digest="@hourly")
    assert loop_jobs(scene) == {job_id: "@weekly"}
    scene.settle(scene.run(delete_job=command_pb2.DeleteJob(job_id=job_id)))
    assert loop_jobs(scene) == {"digest": "@hourly"}
