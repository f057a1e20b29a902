"""When a worker with shards is started, and that nothing starts two or stops one."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from coordinator.api.v1.catalog_pb2 import AppInstance
from coordinator.api.v1.command_pb2 import LeaveNode, RegisterNode
from coordinator.api.v1.enrolment_types_pb2 import CreateJoinToken, Enrolment
from coordinator.api.v1.release_pb2 import AppReport
from coordinator.api.v1.scaling_types_pb2 import ClearShardWorkerStart, ReportShardWorkerStart, StartShardWorker
from coordinator.api.v1.session_pb2 import NodeMetrics, OwnUse, Utilization
from coordinator.api.v1.snapshot_pb2 import BackupHeader
from coordinator.api.v1.types_pb2 import Node
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.sections.provisioner import ProvisionerSettings, ShardProvisionerSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings, ShardScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import MoveKind, NodeState
from coordinator.core.machine import backup
from coordinator.core.machine.persistent_map import Map
from coordinator.core.placement.plan import Plan, PlannedMove
from coordinator.features.auth.enrolment.machine import JOIN_TOKENS
from coordinator.features.auth.enrolment.token import JoinToken
from coordinator.features.policy.model import parse_policy, read_applied
from coordinator.fleet.scaling.autoscaling.shard_workers.deciding import (
    Evaluation,
    ShardAutoscaler,
    judge_start,
    new_worker_id,
)
from coordinator.fleet.scaling.autoscaling.shard_workers.holds import Observation, find_hold
from coordinator.fleet.scaling.autoscaling.shard_workers.machine import shard_scale
from coordinator.fleet.scaling.provisioning.model import is_instance_id
from coordinator.fleet.tasks.catalog import INSTANCES, RELEASE_NUMBERS
from tests.support.drivers.machine import MachineDriver

CONFIG = ClusterConfig(
    scaling=ScalingSettings((PoolScalingSettings("default"),), ShardScalingSettings(workers_max=6)),
    shard_provisioner=ShardProvisionerSettings(start_command=("true",)),
)
ROUND_S = 2
MOVING = Plan(moves=(PlannedMove(2, "w1", "new", MoveKind.BALANCE, "test", expected_epoch=1),))

Change = Callable[[Observation], Observation]


class Ring(MachineDriver):
    def __init__(self, *, workers: int = 3, shards: int = 24) -> None:
        super().__init__()
        self.bootstrap(shards=shards, replicas=1)
        for number in range(workers):
            self.add_worker(f"w{number}")
        for shard_id in self.state.shards:
            self.assign(shard_id, f"w{shard_id % workers}")
        self.autoscaler = ShardAutoscaler(CONFIG.scaling.shards)
        self.now_s = 0
        self.percent = 90.0
        self.percent_by_worker: dict[str, float] = {}

    def heartbeat(self, name: str) -> NodeMetrics:
        """Every loop is full if its waits for a core are counted, and so is the memory."""
        own = OwnUse(worker_loop_percent=self.percent_by_worker.get(name, self.percent), memory_percent=99)
        return NodeMetrics(utilization=Utilization(worker_loop_percent=100, own=own), app_report=AppReport(release=1))

    def observe(self) -> Observation:
        return Observation(self.now_s, self.time_ms, self.state, CONFIG, self.heartbeat, Plan(), is_damped=False)

    def after(self, duration_s: int, change: Change = lambda seen: seen) -> Evaluation:
        for _ in range(duration_s // ROUND_S):
            self.now_s += ROUND_S
            evaluation = self.autoscaler.evaluate(change(self.observe()))
        return evaluation

    def start_of(self, worker_id: str) -> StartShardWorker:
        token = CreateJoinToken(public_key=JoinToken().public_key, node_id=worker_id, uses=1, ttl_s=600)
        return StartShardWorker(expected_revision=shard_scale(self.state).revision, token=token)

    def judge(self, command_error: str = "") -> None:
        self.accept(report_shard_worker_start=judge_start(self.observe(), command_error=command_error))


def with_settings(**values: bool) -> Change:
    return lambda seen: replace(seen, state=replace(seen.state, settings=replace(seen.state.settings, **values)))


def with_maximum(count: int) -> Change:
    scaling = replace(CONFIG.scaling, shards=ShardScalingSettings(workers_max=count))
    return with_config(replace(CONFIG, scaling=scaling))


def with_config(config: ClusterConfig) -> Change:
    return lambda seen: replace(seen, config=config)


def with_lost_worker(seen: Observation) -> Observation:
    nodes = seen.state.nodes.set("w1", replace(seen.state.nodes["w1"], state=NodeState.DOWN))
    return replace(seen, state=replace(seen.state, nodes=nodes))


def with_new_release(seen: Observation) -> Observation:
    state = INSTANCES.with_rows(seen.state, Map({"w1": AppInstance(id="w1", app="a:app")}))
    return replace(seen, state=RELEASE_NUMBERS.with_rows(state, Map({"a:app": 2})))


def with_primary_on_new(seen: Observation) -> Observation:
    shards = seen.state.shards.set(1, replace(seen.state.shards[1], primary="new"))
    return replace(seen, state=replace(seen.state, shards=shards))


def test_five_busy_minutes_start_a_worker() -> None:
    """A short dip does not restart the wait, and a long one does."""
    ring = Ring()
    for percent, duration_s in ((90, 240), (30, 60), (90, 200), (30, 6), (90, 90)):
        ring.percent = percent
        assert not ring.after(duration_s).should_start
    assert ring.after(30).should_start


def test_one_hot_worker_or_a_noisy_neighbour_buys_no_machine() -> None:
    """Nor does full memory."""
    ring = Ring()
    ring.percent = 40
    ring.percent_by_worker["w1"] = 100
    assert not ring.after(900).should_start


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("off", with_maximum(0)),
        ("maximum", with_maximum(3)),
        ("no command", with_config(replace(CONFIG, shard_provisioner=ShardProvisionerSettings()))),
        ("no autoscaled pool", with_config(replace(CONFIG, scaling=replace(CONFIG.scaling, pools=())))),
        ("Kubernetes", with_config(replace(CONFIG, provisioner=ProvisionerSettings(kind="kubernetes")))),
        ("restore", with_settings(is_on_hold=True)),
        ("rebalancing paused", with_settings(rebalance_paused=True)),
        ("damping", lambda seen: replace(seen, is_damped=True)),
        ("rebalancing", lambda seen: replace(seen, plan=MOVING)),
        ("repair", with_lost_worker),
        ("deployment", with_new_release),
    ],
)
def test_a_hold_is_named_and_pauses_the_wait(name: str, change: Change) -> None:
    """The load during a hold is no evidence, and the load before it still is."""
    ring = Ring()
    ring.after(200)
    assert not ring.after(900, change).should_start
    hold = find_hold(change(ring.observe()))
    assert hold is not None
    assert hold.name == name
    assert not ring.after(60).should_start
    assert ring.after(60).should_start


@pytest.mark.parametrize(("workers", "shards", "name"), [(2, 24, "few machines"), (3, 15, "few shards")])
def test_a_small_cluster_only_gets_advice(workers: int, shards: int, name: str) -> None:
    """Another worker would not get a fair share of the load."""
    hold = find_hold(Ring(workers=workers, shards=shards).observe())
    assert hold is not None
    assert hold.name == name


def test_the_next_start_waits_for_the_primaries_and_for_new_evidence() -> None:
    """A failed command does not count once its worker has joined. When the load falls, that worker is suggested."""
    ring = Ring()
    ring.after(400)
    deposed_leaders = ring.start_of("other")
    ring.accept(start_shard_worker=ring.start_of("new"))
    ring.refuse(start_shard_worker=ring.start_of("second"))
    ring.judge("the connection was lost")
    ring.add_worker("new")
    ring.judge("the connection was lost")
    assert not shard_scale(ring.state).start.error
    assert not ring.after(900).should_start

    has_some = with_primary_on_new(ring.observe())
    assert judge_start(ring.observe(), command_error="") is None
    assert judge_start(replace(has_some, plan=MOVING), command_error="") is None
    ring.accept(report_shard_worker_start=judge_start(has_some, command_error=""))
    ring.refuse(start_shard_worker=deposed_leaders)
    assert not ring.after(280, with_primary_on_new).should_start
    assert ring.after(40, with_primary_on_new).should_start

    ring.percent = 45
    assert not ring.after(900, with_primary_on_new).drain_candidate
    ring.percent = 30
    assert not ring.after(200, with_primary_on_new).drain_candidate
    assert ring.after(200, with_primary_on_new).drain_candidate == "new"


def test_a_failed_start_blocks_until_it_is_cleared() -> None:
    """Clearing withdraws the token, so the late worker cannot join beside the next."""
    ring = Ring()
    ring.accept(start_shard_worker=ring.start_of("new"))
    [token_id] = JOIN_TOKENS.of(ring.state)
    ring.refuse(clear_shard_worker_start=ClearShardWorkerStart())
    ring.judge("no machine is free")
    assert not ring.after(3_600).should_start
    ring.accept(clear_shard_worker_start=ClearShardWorkerStart())
    ring.refuse(enrol_node=Enrolment(node_id="new", key_hash=b"key", token_id=token_id))
    ring.refuse(report_shard_worker_start=ReportShardWorkerStart(worker_id="new", reason="late"))
    assert ring.after(320).should_start


def test_a_worker_that_awaits_admission_must_leave_first() -> None:
    """It would otherwise join beside its successor, once Consul is back."""
    ring = Ring()
    ring.accept(start_shard_worker=ring.start_of("new"))
    ring.accept(register_node=RegisterNode(node=Node(id="new", incarnation="1", weight=1, grpc_address="new:1")))
    ring.judge("it is not ready")
    assert "nodes remove new" in ring.refuse(clear_shard_worker_start=ClearShardWorkerStart()).message
    ring.accept(leave_node=LeaveNode(node_id="new"))
    ring.judge()
    assert ring.after(320).should_start


@pytest.mark.parametrize("user_state", [False, True])
def test_a_restore_fails_the_open_start(user_state: bool) -> None:
    """Its machine may exist, so only an operator may allow another."""
    ring = Ring()
    ring.accept(start_shard_worker=ring.start_of("new"))
    saved = backup.decode_backup(backup.encode_backup(BackupHeader(), ring.state), "test")
    state = backup.restored_state(saved, "0" * 32, backup.RestoreOptions(user_state=user_state))
    assert "restored" in shard_scale(state).start.error
    assert not JOIN_TOKENS.of(state)


def test_no_pool_takes_the_worker_for_an_orphan() -> None:
    """That needs no record of the worker, so it also holds after a restore."""
    worker_id = new_worker_id()
    assert not any(is_instance_id(worker_id[:length], worker_id) for length in range(1, len(worker_id)))


def test_an_applied_table_can_turn_it_off() -> None:
    """A table with only defaults overrides the files too, and other tables leave it alone."""
    for text, workers_max in (("[scaling.shards]\nworkers_max = 0", 0), ("[scaling.pools.gpt]", 6)):
        stored = read_applied(parse_policy(text, "test").to_proto(revision=1), Report())
        assert stored.override(CONFIG).scaling.shards.workers_max == workers_max
