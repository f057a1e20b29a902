"""The balance controller: when it assigns, plans and starts moves."""

from __future__ import annotations

from concurrent.futures import Future
from typing import Any

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import MovePhase, WallMs
from coordinator.common.model.errors import NoLeader
from coordinator.core.control.interface import Action, Applied, Propose
from coordinator.core.control.planning import InlinePlanning
from coordinator.core.control.shards.balance import DEBOUNCE_S, SETTLE_QUIET_S, SETTLE_S_MAX, WAITING_S, BalanceControl
from coordinator.core.control.shards.failed_copies import AVOID_S, FailedCopies
from coordinator.core.placement.planner import Planner
from tests.support.drivers.control import ControlDriver, heartbeat, only, operations
from tests.support.drivers.machine import MachineDriver

SETTINGS = PlacementSettings(shards=8, repair_delay_s=30.0, move_cooldown_s=60.0, moves_max=2)


class CountingPlanner(InlinePlanning):
    """Inline planning that counts the plans made."""

    def __init__(self) -> None:
        super().__init__(Planner(SETTINGS))
        self.plans = 0

    def submit(self, function: Any, *arguments: Any, **options: Any) -> Future[Any]:
        self.plans += function is Planner.plan
        return super().submit(function, *arguments, **options)


class Scene(ControlDriver):
    """A cluster with eight unassigned shards."""

    def __init__(self, shards: int = 8) -> None:
        machine = MachineDriver()
        machine.bootstrap(shards=shards)
        super().__init__(machine)
        self.begin()

    def begin(self) -> None:
        """Simulate a new leader."""
        self.planner = CountingPlanner()
        self.stalls = FailedCopies()
        self.balance = BalanceControl(
            self.machine.state, SETTINGS, self.tokens, self.now, self.planner, stalls=self.stalls
        )
        self.controller = self.balance

    def come(self, name: str) -> list[Action]:
        """Admit a worker and return the controller's actions."""
        node = types_pb2.Node(id=name, incarnation="1", weight=1.0, grpc_address=f"{name}:1")
        actions = self.run(register_node=command_pb2.RegisterNode(node=node))
        return actions + self.run(activate_node=command_pb2.ActivateNode(node_id=name, incarnation="1"))

    def add_job(self, name: str) -> list[Action]:
        """Add a cron job and return the controller's actions."""
        spec = types_pb2.CronJobSpec(id=name, schedule="* * * * *", command=["true"])
        return self.run(apply_job=command_pb2.ApplyJob(spec=spec, source="api"))

    def end_move(self, move_id: int) -> None:
        """Run a move to completion."""
        while (move := self.machine.state.moves.get(move_id)) is not None:
            epoch = self.machine.shard(move.shard_id).epoch
            match move.phase:
                case MovePhase.COPYING:
                    self.run(promote_replica=command_pb2.PromoteReplica(move_id=move_id, expected_epoch=epoch))
                case MovePhase.HANDOFF:
                    self.run(cut_over=command_pb2.CutOver(move_id=move_id, expected_epoch=epoch))
                case _:
                    self.run(remove_replica=command_pb2.RemoveReplica(move_id=move_id, expected_epoch=epoch))

    def form_all(self) -> None:
        """Initialize all shards."""
        initialized = [
            command_pb2.InitializeShards.Initialized(shard_id=shard.id, epoch=shard.epoch)
            for shard in self.machine.state.shards.values()
        ]
        self.settle(self.run(initialize_shards=command_pb2.InitializeShards(shards=initialized)))

    def assign_all(self, *names: str) -> None:
        """Add the workers, assign and initialize every shard, and let the controller settle."""
        for name in names:
            self.come(name)
        self.settle(self.advance(SETTLE_S_MAX))
        self.form_all()
        self.settle(self.advance(0.2))


def test_initial_assignment_waits_for_workers_to_stop_joining() -> None:
    """Three workers that join within a second all get shards in one initial command."""
    scene = Scene()
    for name in ("w1", "w2", "w3"):
        assert scene.come(name) == []
        scene.advance(0.3)
    assert scene.advance(SETTLE_QUIET_S - 0.4) == []
    actions = scene.advance(0.2)
    assert operations(actions) == ["assign_shards"]
    scene.settle(actions)
    assert {shard.epoch for shard in scene.machine.state.shards.values()} == {1}
    assert {name for shard in scene.machine.state.shards.values() for name in shard.in_sync} == {"w1", "w2", "w3"}


def test_single_worker_gets_all_shards_after_the_maximum_wait() -> None:
    """With fewer workers than replicas, shards are assigned after five seconds anyway."""
    scene = Scene()
    scene.come("w1")
    assert scene.advance(SETTLE_S_MAX - 0.1) == []
    scene.settle(scene.advance(0.1))
    assert {shard.in_sync for shard in scene.machine.state.shards.values()} == {("w1",)}


def test_without_workers_nothing_is_assigned() -> None:
    """Without workers, no timer is set."""
    scene = Scene()
    assert scene.advance(60.0) == []
    assert scene.next_wake is None


def test_a_large_map_is_assigned_in_parts() -> None:
    """Every command stays far below its limit, and no shard is decided twice."""
    scene = Scene(shards=4_100)
    scene.come("w1")
    scene.come("w2")
    actions = scene.advance(SETTLE_QUIET_S)
    assert operations(actions) == ["assign_shards"], "one part at a time"
    assert all(len(action.command.SerializeToString()) < 1 << 19 for action in only(actions, Propose))
    assert scene.advance(1.0) == []
    scene.settle(actions)
    assert all(shard.epoch == 1 for shard in scene.machine.state.shards.values())


def test_failed_assignment_is_recomputed() -> None:
    """A failed assignment is recomputed from the current state after a second."""
    scene = Scene()
    scene.come("w1")
    (first,) = scene.advance(SETTLE_S_MAX)
    assert scene.fail(first, NoLeader("nobody leads")) == []
    assert operations(scene.settle(scene.advance(1.0))) == ["assign_shards"]


def test_a_new_worker_gets_its_share_by_moves_within_the_budget() -> None:
    """A join triggers a plan at once; moves start up to the budget, and the next starts when one ends."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.come("w3"))
    actions = scene.settle(scene.advance(0.1))
    assert operations(actions) == ["start_move", "start_move"]
    plan = scene.balance.plan()
    assert plan is not None
    assert len(plan.moves) > 2
    assert operations(scene.settle(scene.advance(0.5))) == []
    abort = command_pb2.AbortMove(move_id=min(scene.machine.state.moves), reason="test")
    scene.settle(scene.run(abort_move=abort))
    assert operations(scene.settle(scene.advance(0.2))) == ["start_move"]


def test_the_next_move_of_a_plan_starts_without_another_plan() -> None:
    """A plan continues after a successful move; it is recomputed after a second, or at once when a worker changes."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.come("w3"))
    scene.settle(scene.advance(0.1))
    planned, plans = scene.balance.plan(), scene.planner.plans
    assert planned is not None
    waiting = [move.shard_id for move in planned.moves if not move.within_budget]
    scene.end_move(min(scene.machine.state.moves))
    [start] = only(scene.settle(scene.advance(DEBOUNCE_S)), Propose)
    assert start.command.start_move.shard_id == waiting[0]
    assert scene.planner.plans == plans
    scene.settle(scene.advance(WAITING_S))
    assert scene.planner.plans == plans + 1
    scene.run(set_node_weight=command_pb2.SetNodeWeight(node_id="w3", weight=1.5))
    scene.end_move(min(scene.machine.state.moves))
    scene.advance(0.1)
    assert scene.planner.plans == plans + 2


def test_no_plan_is_made_while_proposals_are_in_flight() -> None:
    """The state does not show pending proposals yet, so a new plan would spend the budgets twice."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.come("w3"))
    starting = scene.advance(0.1)
    assert operations(starting) == ["start_move", "start_move"]
    plans = scene.planner.plans
    scene.run(set_node_weight=command_pb2.SetNodeWeight(node_id="w3", weight=1.5))
    assert scene.advance(5.0) == []
    assert scene.planner.plans == plans
    scene.settle(starting)
    scene.advance(0.2)
    assert scene.planner.plans > plans


def test_a_steady_cluster_is_not_planned() -> None:
    """Heartbeats and launches do not trigger a plan."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.add_job("j")
    scene.settle(scene.advance(0.1))
    scene.advance(0.1)
    plans = scene.planner.plans
    assert scene.next_wake is None
    launch = command_pb2.CommitLaunch(job_id="j", worker="w1", trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    for second in range(100):
        scene.tell(heartbeat(1, "w1", second))
        scene.run(commit_launch=launch)
        assert scene.advance(1.0) == []
    assert scene.planner.plans == plans


def test_repair_is_scheduled_for_the_end_of_the_repair_delay() -> None:
    """With a spare copy, repair waits for repair_delay_s, and the controller sets a timer for it."""
    scene = Scene()
    settings = types_pb2.Settings(replicas=3)
    scene.run(change_settings=command_pb2.ChangeSettings(settings=settings))
    scene.assign_all("w1", "w2", "w3", "w4")
    before = scene.machine.state
    suspect = command_pb2.SuspectNode(node_id="w1", incarnation="1")
    scene.settle(scene.run(suspect_node=suspect))
    assert scene.settle(scene.advance(0.1)) == []
    wake = scene.next_wake
    assert wake is not None
    assert 20.0 < wake - scene.now < SETTINGS.repair_delay_s + 0.1
    assert before.moves == scene.machine.state.moves
    scene.machine.time_ms = WallMs(scene.machine.time_ms + 31_000)
    assert set(operations(scene.settle(scene.advance(31.0)))) == {"start_move"}


def test_dropped_replica_triggers_a_plan() -> None:
    """Dropping a lagging replica triggers a plan, since no other event would."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.advance(0.1))
    scene.advance(0.1)
    assert scene.next_wake is None
    shard = scene.machine.state.shards[1]
    other = next(name for name in shard.in_sync if name != shard.primary)
    drop = command_pb2.DropReplica(shard_id=shard.id, node_id=other, expected_epoch=shard.epoch, reason="it lags")
    scene.run(drop_replica=drop)
    assert operations(scene.advance(0.2)) == ["start_move"]


def test_target_of_a_stalled_copy_is_avoided() -> None:
    """A worker whose copy stalled is avoided for a while: the repair goes to another worker or waits."""
    scene = Scene()
    scene.assign_all("w1", "w2", "w3")
    scene.settle(scene.advance(0.1))
    shard = scene.machine.state.shards[1]
    [lost, spare] = [name for name in ("w1", "w2", "w3") if name != shard.primary]
    lost, spare = (lost, spare) if lost in shard.in_sync else (spare, lost)
    drop = command_pb2.DropReplica(shard_id=shard.id, node_id=lost, expected_epoch=shard.epoch, reason="it lags")
    scene.run(drop_replica=drop)
    scene.stalls.note(scene.now, lost)
    [start] = [one.command.start_move for one in only(scene.advance(0.2), Propose)]
    assert (start.shard_id, start.target) == (shard.id, spare)

    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.advance(0.1))
    shard = scene.machine.state.shards[1]
    [lost] = set(shard.in_sync) - {shard.primary}
    drop = command_pb2.DropReplica(shard_id=shard.id, node_id=lost, expected_epoch=shard.epoch, reason="it lags")
    scene.run(drop_replica=drop)
    scene.stalls.note(scene.now, lost)
    assert scene.advance(0.2) == []
    plan = scene.balance.plan()
    assert plan is not None
    assert any(f"{lost} stalled during its last copy" in refusal for refusal in plan.messages), plan.messages
    assert scene.next_wake is not None
    scene.advance(AVOID_S)
    [start] = [one.command.start_move for one in only(scene.advance(0.2), Propose)]
    assert start.target == lost


def test_plan_blames_an_unreachable_new_worker() -> None:
    """The plan blames a worker that its peers cannot reach, not the workers that stay overloaded because of it."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.advance(0.1))
    scene.stalls.note(scene.now, "w3")
    scene.come("w3")
    assert scene.advance(0.2) == []
    plan = scene.balance.plan()
    assert plan is not None
    [problem] = set(plan.messages) - set(plan.deferred)
    assert problem.startswith("w3 receives no shards")
    assert "clusterctl status check" in problem


def test_unreadable_shard_does_not_delay_other_repairs() -> None:
    """The repair of an unreadable shard is deferred with a reason; other repairs to the same worker start at once."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.advance(0.1))
    corrupted, sound = [shard for _, shard in sorted(scene.machine.state.shards.items()) if shard.primary == "w1"][:2]
    scene.stalls.note_unreadable(scene.now, corrupted.id)
    for shard in (corrupted, sound):
        drop = command_pb2.DropReplica(shard_id=shard.id, node_id="w2", expected_epoch=shard.epoch, reason="it lags")
        scene.run(drop_replica=drop)
    actions = scene.advance(0.2)
    [start] = [one.command.start_move for one in only(actions, Propose)]
    assert (start.shard_id, start.target) == (sound.id, "w2")
    plan = scene.balance.plan()
    assert plan is not None
    why = f"shard {corrupted.id} cannot be repaired: w1 failed to read the data during the last copy"
    assert any(why in refusal for refusal in plan.messages), plan.messages
    scene.settle(actions)
    [start] = [one.command.start_move for one in only(scene.advance(AVOID_S), Propose)]
    assert (start.shard_id, start.target) == (corrupted.id, "w2")


def test_refused_move_is_retried_after_a_delay() -> None:
    """A move that fails to start is retried after a second, not at once."""
    scene = Scene()
    scene.assign_all("w1", "w2")
    scene.settle(scene.come("w3"))
    starting = scene.advance(0.1)
    for proposal in starting:
        assert scene.fail(proposal, NoLeader("nobody leads")) == []
    assert scene.advance(0.5) == []
    assert operations(scene.advance(0.6)) == ["start_move", "start_move"]


def test_new_leader_assigns_unassigned_shards() -> None:
    """A leader that begins with workers and unassigned shards settles and assigns."""
    scene = Scene()
    scene.come("w1")
    scene.come("w2")
    scene.begin()
    scene.tell(Applied(scene.machine.state, ()))
    assert operations(scene.settle(scene.advance(SETTLE_QUIET_S))) == ["assign_shards"]
