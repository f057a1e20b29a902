"""The moves controller: each phase, its deadline, and a new leader in the middle."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.model import Monotonic, MovePhase
from coordinator.common.model.errors import NoLeader
from coordinator.core.control.interface import ReplicasReported, SessionOpened, StatsReported
from coordinator.core.control.shards.failed_copies import AVOID_S, FailedCopies
from coordinator.core.control.shards.moves import COPY_DEADLINE_S, HANDOFF_DEADLINE_S, QUICK_RETURN_S, MoveControl
from coordinator.core.control.shards.reports import Reports
from tests.support.drivers.control import ControlDriver, hello, operations, report
from tests.support.drivers.machine import MachineDriver

ACCEPTED = session_pb2.REPLICA_PROGRESS_ACCEPTED
SERVING = session_pb2.REPLICA_PROGRESS_SERVING
HANDED_OFF = session_pb2.REPLICA_PROGRESS_HANDED_OFF
LOST = session_pb2.REPLICA_PROGRESS_LOST


class Scene(ControlDriver):
    """Four workers; shard 1 is on w1 (primary) and w2."""

    def __init__(self) -> None:
        machine = MachineDriver()
        machine.bootstrap(shards=4)
        for name in ("w1", "w2", "w3", "w4"):
            machine.add_worker(name)
        machine.assign(1, "w1", "w2")
        machine.assign(2, "w2", "w3")
        super().__init__(machine)
        self.begin()

    def begin(self) -> None:
        """Simulate a new leader."""
        self.reports = Reports()
        self.stalls = FailedCopies()
        self.controller = MoveControl(self.machine.state, self.reports, self.tokens, self.now, self.stalls)

    def start(self, kind: types_pb2.MoveKind.ValueType, source: str, target: str, shard_id: int = 1) -> int:
        """Start a move as an operator would and return its id."""
        command = command_pb2.StartMove(
            shard_id=shard_id,
            source=source,
            target=target,
            kind=kind,
            reason="test",
            expected_epoch=self.machine.shard(shard_id).epoch,
        )
        self.settle(self.run(start_move=command))
        return self.machine.state.next_move_id - 1

    def said(
        self, name: str, progress: session_pb2.ReplicaProgress.ValueType, shard_id: int = 1, caught_up: str = ""
    ) -> list[str]:
        """Send a report for the shard's current epoch and return the operations committed."""
        epoch = self.machine.shard(shard_id).epoch
        said = report(1, name, shard_id, epoch, progress, caught_up=caught_up)
        return operations(self.settle(self.tell(said)))

    def caught_up(self, target: str, primary: str = "w1") -> list[str]:
        """Report, as the primary, that the target has caught up."""
        return self.said(primary, ACCEPTED, caught_up=target)

    def ended(self, move_id: int) -> tuple[MovePhase, str]:
        """Return the move's final phase and outcome."""
        move = self.machine.state.ended_moves[move_id]
        return move.phase, move.outcome


def test_a_primary_moves_through_all_phases() -> None:
    """Target caught up -> promote; handed off -> cutover; new primary serving -> remove."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    assert scene.said("w3", SERVING) == []
    assert scene.said("w1", ACCEPTED) == []
    assert scene.caught_up("w3") == ["promote_replica"]
    assert scene.said("w1", ACCEPTED) == []
    assert scene.said("w1", HANDED_OFF) == ["cut_over"]
    assert scene.said("w3", ACCEPTED) == []
    assert scene.said("w3", SERVING) == ["remove_replica"]
    shard = scene.machine.shard(1)
    assert (shard.primary, shard.in_sync) == ("w3", ("w2", "w3"))
    assert scene.ended(move)[0] is MovePhase.DONE
    assert scene.next_wake is None


def test_a_secondary_moves_without_a_cutover() -> None:
    """If the source is not primary, its removal waits only for the primary to confirm the new replica set."""
    scene = Scene()
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w2", "w3")
    assert scene.caught_up("w3") == ["promote_replica"]
    assert scene.said("w3", ACCEPTED) == []
    assert scene.said("w1", SERVING) == ["remove_replica"]


def test_a_source_stays_while_the_primary_is_unconfirmed() -> None:
    """The source stays even past the deadline: it may be the only replica that can show the primary's disk is stale."""
    scene = Scene()
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w2", "w3")
    scene.caught_up("w3")
    assert scene.tell(report(1, "w1", 1, scene.machine.shard(1).epoch, ACCEPTED, is_unconfirmed=True)) == []
    assert scene.advance(2 * HANDOFF_DEADLINE_S) == []
    assert scene.said("w1", ACCEPTED) == ["remove_replica"]


def test_a_repair_ends_with_the_promotion() -> None:
    """A repair only adds a copy, so it has no removal phase."""
    scene = Scene()
    scene.settle(scene.run(change_settings=command_pb2.ChangeSettings(settings=types_pb2.Settings(replicas=3))))
    move = scene.start(types_pb2.MOVE_KIND_REPAIR, "", "w3")
    assert scene.caught_up("w3") == ["promote_replica"]
    assert scene.ended(move)[0] is MovePhase.DONE


def test_a_transfer_cuts_over_when_the_primary_has_handed_off() -> None:
    """A transfer has only a handoff phase."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_TRANSFER, "w1", "w2")
    assert scene.said("w1", HANDED_OFF) == ["cut_over"]
    assert scene.machine.shard(1).primary == "w2"
    assert scene.ended(move)[0] is MovePhase.DONE


@pytest.mark.parametrize(("progress", "lagging"), [(ACCEPTED, "w2"), (LOST, "")])
def test_cutover_is_recorded_even_if_the_target_cannot_serve(
    progress: session_pb2.ReplicaProgress.ValueType, lagging: str
) -> None:
    """The cutover is recorded so that a blocking replica can be dropped; the source stays until the target serves."""
    scene = Scene()
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    assert scene.caught_up("w3") == ["promote_replica"]
    kept = scene.machine.shard(1).epoch + 1
    assert scene.said("w1", HANDED_OFF, caught_up="w3") == []
    assert scene.tell(report(1, "w3", 1, kept, ACCEPTED)) == []
    cut_over = scene.settle(scene.tell(report(1, "w3", 1, kept, progress, lagging=lagging)))
    assert operations(cut_over) == ["cut_over"]
    shard = scene.machine.shard(1)
    assert (shard.primary, shard.epoch, shard.in_sync) == ("w3", kept, ("w1", "w2", "w3"))
    late = operations(scene.settle(scene.advance(5.1)))
    assert late == ([] if progress == LOST else ["remove_replica"]), "a copy that is lost stands in for none"
    assert scene.next_wake is None


def test_a_surplus_copy_is_removed_at_once() -> None:
    """Removing a surplus copy waits for no report."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_SURPLUS, "w2", "")
    assert scene.ended(move)[0] is MovePhase.DONE
    assert scene.machine.shard(1).in_sync == ("w1",)


def test_reports_of_other_epochs_are_ignored() -> None:
    """A report for an older or newer epoch does not advance a move."""
    scene = Scene()
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    epoch = scene.machine.shard(1).epoch
    assert scene.tell(report(1, "w1", 1, epoch - 1, ACCEPTED, caught_up="w3")) == []
    assert scene.tell(report(1, "w1", 1, epoch + 1, ACCEPTED, caught_up="w3")) == []


def test_a_late_report_does_not_hide_a_newer_one() -> None:
    """The report of the highest epoch is the one that counts."""
    scene = Scene()
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    epoch = scene.machine.shard(1).epoch
    first = scene.tell(report(1, "w1", 1, epoch, ACCEPTED, caught_up="w3"))
    assert scene.tell(report(1, "w1", 1, epoch - 1, ACCEPTED)) == []
    assert operations(scene.settle(first)) == ["promote_replica"]


def test_a_new_session_voids_old_reports() -> None:
    """Reports from an earlier session are discarded; the worker resends those that still hold."""
    scene = Scene()
    epoch = scene.machine.shard(1).epoch + 1
    scene.tell(report(1, "w1", 1, epoch, ACCEPTED, caught_up="w3"))
    scene.tell(SessionOpened(2, hello("w1", "2")))
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    assert scene.machine.shard(1).epoch == epoch
    assert [move.phase for move in scene.machine.state.moves.values()] == [MovePhase.COPYING]


@pytest.mark.parametrize(
    ("kind", "target", "deadline_s", "why", "epochs"),
    [
        (types_pb2.MOVE_KIND_BALANCE, "w3", 3600.0, "the copy got no further for 3600 s", 1),
        # One epoch was reserved for the target.
        (types_pb2.MOVE_KIND_TRANSFER, "w2", 5.0, "w1 did not hand off within 5 s", 2),
    ],
)
def test_deadline_before_the_cutover_rolls_back(
    kind: types_pb2.MoveKind.ValueType, target: str, deadline_s: float, why: str, epochs: int
) -> None:
    """A copy or handoff that misses its deadline aborts the move and restores the replicas."""
    scene = Scene()
    move = scene.start(kind, "w1", target)
    epoch = scene.machine.shard(1).epoch
    assert scene.next_wake == scene.now + deadline_s
    assert scene.advance(deadline_s - 0.1) == []
    scene.settle(scene.advance(0.2))
    assert scene.ended(move) == (MovePhase.ABORTED, why)
    shard = scene.machine.shard(1)
    assert (shard.primary, shard.in_sync, shard.joining) == ("w1", ("w1", "w2"), ())
    assert shard.epoch == epoch + epochs


def report_copied(scene: Scene, copied_bytes: int) -> None:
    """Report, as the primary, how much of shard 1 it has sent."""
    stats = session_pb2.ShardStats(shard_id=1, copy_rows=1_000, copied_bytes=copied_bytes)
    scene.settle(scene.tell(StatsReported(1, "w1", (stats,))))


def test_a_copy_may_take_hours_while_it_gets_further() -> None:
    scene = Scene()
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w2", "w3")
    for copied_mib in range(1, 10):
        assert scene.advance(COPY_DEADLINE_S / 2) == []
        report_copied(scene, copied_mib << 20)
    assert scene.caught_up("w3") == ["promote_replica"]


def test_a_copy_that_keeps_starting_over_is_rolled_back() -> None:
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w2", "w3")
    for copied_mib in (9, 1, 9, 1):
        report_copied(scene, copied_mib << 20)
        scene.settle(scene.advance(COPY_DEADLINE_S / 3.5))
    assert scene.ended(move) == (MovePhase.ABORTED, "the copy got no further for 3600 s")


def test_deadline_after_the_cutover_completes_the_move() -> None:
    """A new primary that does not confirm its role delays the removal only until the deadline."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    scene.caught_up("w3")
    scene.said("w1", HANDED_OFF)
    assert scene.advance(4.9) == []
    scene.settle(scene.advance(0.2))
    assert scene.ended(move)[0] is MovePhase.DONE


def test_suspect_source_fails_over_without_a_cutover() -> None:
    """A suspect source loses its role by failover, which ends the move without a cutover."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    scene.caught_up("w3")
    suspect = command_pb2.SuspectNode(node_id="w1", incarnation="1", reason="silent")
    assert operations(scene.settle(scene.run(suspect_node=suspect))) == []
    assert scene.ended(move)[0] is MovePhase.DONE
    assert scene.machine.shard(1).primary == "w3"


def test_cancelled_drain_aborts_its_copies() -> None:
    """Cancelling a drain aborts its copies."""
    scene = Scene()
    scene.settle(scene.run(drain_node=command_pb2.DrainNode(node_id="w2")))
    move = scene.start(types_pb2.MOVE_KIND_DRAIN, "w2", "w4")
    scene.settle(scene.run(undrain_node=command_pb2.UndrainNode(node_id="w2")))
    assert scene.ended(move) == (MovePhase.ABORTED, "the drain of w2 was cancelled")


@pytest.mark.parametrize("kind", [types_pb2.MOVE_KIND_REPAIR, types_pb2.MOVE_KIND_BALANCE])
def test_returning_replica_preempts_a_copy(kind: types_pb2.MoveKind.ValueType) -> None:
    """A returning replica lacks only seconds of log, so it preempts the copy, but only once, so that copies finish."""
    scene = Scene()
    lost = command_pb2.SuspectNode(node_id="w2", incarnation="1", reason="killed")
    source = "w1" if kind == types_pb2.MOVE_KIND_BALANCE else ""
    if not source:
        scene.settle(scene.run(suspect_node=lost))
    move = scene.start(kind, source, "w3")
    if source:
        scene.settle(scene.run(suspect_node=lost))
    assert move in scene.machine.state.moves
    scene.settle(scene.run(activate_node=command_pb2.ActivateNode(node_id="w2", incarnation="1")))
    assert scene.ended(move) == (MovePhase.ABORTED, "w2 is back and can catch up faster than w3")
    again = scene.start(types_pb2.MOVE_KIND_REPAIR, "", "w3")
    scene.said("w1", SERVING)
    assert again in scene.machine.state.moves


def test_long_absent_replica_does_not_preempt_a_copy() -> None:
    """After a long absence the log may no longer cover the replica, and the copy is well advanced."""
    scene = Scene()
    scene.settle(scene.run(expire_node=command_pb2.ExpireNode(node_id="w2", incarnation="1")))
    move = scene.start(types_pb2.MOVE_KIND_REPAIR, "", "w3")
    scene.settle(scene.advance(QUICK_RETURN_S + 1.0))
    node = types_pb2.Node(id="w2", incarnation="2", weight=1.0, grpc_address="w2:1")
    scene.settle(scene.run(register_node=command_pb2.RegisterNode(node=node)))
    scene.settle(scene.run(activate_node=command_pb2.ActivateNode(node_id="w2", incarnation="2")))
    scene.said("w1", SERVING)
    assert move in scene.machine.state.moves


def test_copy_to_a_draining_worker_is_aborted() -> None:
    """A copy to a draining worker is aborted, since it would have to move again."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w2", "w4")
    scene.settle(scene.run(drain_node=command_pb2.DrainNode(node_id="w4")))
    assert scene.ended(move) == (MovePhase.ABORTED, "its target w4 is draining")


@pytest.mark.parametrize("steps", [0, 1, 2])
def test_a_new_leader_resumes_from_the_state(steps: int) -> None:
    """After a leader change in any phase, the new leader receives all reports again and finishes the move."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    script = [("w1", ACCEPTED, "w3"), ("w1", HANDED_OFF, ""), ("w3", SERVING, "")]
    for name, progress, caught_up in script[:steps]:
        scene.said(name, progress, caught_up=caught_up)
    scene.begin()
    assert scene.advance() == []
    for name, progress, caught_up in script[steps:]:
        assert len(scene.said(name, progress, caught_up=caught_up)) == 1
    assert scene.ended(move)[0] is MovePhase.DONE


def test_new_leader_restarts_deadlines() -> None:
    """Deadlines run on the leader's own monotonic clock, from when it first saw the phase."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_TRANSFER, "w1", "w2")
    scene.advance(4.0)
    scene.begin()
    scene.advance()
    assert scene.advance(4.9) == []
    scene.settle(scene.advance(0.2))
    assert scene.ended(move)[0] is MovePhase.ABORTED


def test_a_command_that_failed_is_proposed_again() -> None:
    """A failed command is retried after a pause, with at most one in flight."""
    scene = Scene()
    scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    epoch = scene.machine.shard(1).epoch
    first = scene.tell(report(1, "w1", 1, epoch, ACCEPTED, caught_up="w3"))
    assert operations(first) == ["promote_replica"]
    assert scene.tell(report(1, "w1", 1, epoch, ACCEPTED, caught_up="w3")) == []
    assert scene.fail(first[0], NoLeader("nobody leads")) == []
    assert operations(scene.settle(scene.advance(0.11))) == ["promote_replica"]


def test_reports_on_shards_that_do_not_move_cost_nothing() -> None:
    """Reports on shards that are not moving cause no action and set no timer."""
    scene = Scene()
    reports = tuple(session_pb2.ReplicaReport(shard_id=shard, epoch=1, progress=ACCEPTED) for shard in (1, 2))
    assert scene.tell(ReplicasReported(1, "w1", reports)) == []
    assert scene.next_wake is None


@pytest.mark.parametrize("kind", ["split", "merge"])
def test_split_and_merge_wait_for_every_seal(kind: str) -> None:
    """A split waits for its primary's seal and a merge for both; reports for another epoch are ignored."""
    scene = Scene()
    scene.machine.assign(3, "w1", "w2")
    if kind == "split":
        scene.settle(scene.run(split_shard=command_pb2.SplitShard(shard_id=3)))
    else:
        scene.machine.assign(4, "w1", "w2")
        scene.settle(scene.run(merge_shards=command_pb2.MergeShards(lower_shard_id=3, upper_shard_id=4)))
        assert scene.said("w1", HANDED_OFF, shard_id=4) == []
    (move_id,) = scene.machine.state.moves
    assert scene.tell(report(1, "w1", 3, scene.machine.shard(3).epoch - 1, HANDED_OFF)) == []
    assert scene.said("w2", HANDED_OFF, shard_id=3) == []
    assert scene.said("w1", HANDED_OFF, shard_id=3) == ["finish_split_merge"]
    assert scene.ended(move_id)[0] is MovePhase.DONE
    assert scene.next_wake is None


def test_a_primary_that_does_not_seal_serves_again() -> None:
    """The deadline aborts a split, at a new epoch."""
    scene = Scene()
    scene.settle(scene.run(split_shard=command_pb2.SplitShard(shard_id=1)))
    (move_id,) = scene.machine.state.moves
    epoch = scene.machine.shard(1).epoch
    scene.settle(scene.advance(5.1))
    assert scene.ended(move_id) == (MovePhase.ABORTED, "w1 did not seal within 5 s")
    assert scene.machine.shard(1).epoch == epoch + 1


def test_new_leader_finishes_a_merge() -> None:
    """A new leader finishes a merge from the state and the resent reports."""
    scene = Scene()
    scene.machine.assign(3, "w1", "w2")
    scene.machine.assign(4, "w1", "w2")
    scene.settle(scene.run(merge_shards=command_pb2.MergeShards(lower_shard_id=3, upper_shard_id=4)))
    scene.said("w1", HANDED_OFF, shard_id=3)
    scene.begin()
    assert scene.advance() == []
    assert scene.said("w1", HANDED_OFF, shard_id=4) == []
    assert scene.said("w1", HANDED_OFF, shard_id=3) == ["finish_split_merge"]


def test_stalled_copy_is_aborted() -> None:
    """If the primary reports the target as stalled, the move aborts with its reason and the target is avoided."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    epoch = scene.machine.shard(1).epoch
    said = report(1, "w1", 1, epoch, ACCEPTED, lagging="w2")
    assert scene.settle(scene.tell(said)) == [], "another one's fault"
    said = report(1, "w1", 1, epoch, ACCEPTED, lagging="w3", reason="w3 got no further for 20 s")
    assert operations(scene.settle(scene.tell(said))) == ["abort_move"]
    phase, outcome = scene.ended(move)
    assert phase is MovePhase.ABORTED
    assert outcome == "the copy failed: w3 got no further for 20 s"
    assert scene.stalls.avoided(scene.now) == {"w3"}
    assert scene.stalls.avoided(Monotonic(scene.now + AVOID_S)) == frozenset()
    scene.stalls.note(scene.now, "w3")
    node = types_pb2.Node(id="w3", incarnation="2", weight=1.0, grpc_address="w3:1")
    scene.run(register_node=command_pb2.RegisterNode(node=node))
    assert scene.stalls.avoided(scene.now) == frozenset(), "another process may do better"


def test_a_copy_that_its_primary_cannot_read_is_not_the_targets_fault() -> None:
    """If the primary also names itself, the shard is deferred for a while and the target is not avoided."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_BALANCE, "w1", "w3")
    epoch = scene.machine.shard(1).epoch
    said = report(1, "w1", 1, epoch, ACCEPTED, lagging="w1 w3", reason="w1 cannot read its rows: a row is damaged")
    assert operations(scene.settle(scene.tell(said))) == ["abort_move"]
    assert scene.ended(move) == (
        MovePhase.ABORTED,
        "the copy failed: w1 cannot read its rows: a row is damaged",
    )
    assert scene.stalls.avoided(scene.now) == frozenset()
    assert scene.stalls.unreadable(scene.now) == {1}
    assert scene.stalls.unreadable(Monotonic(scene.now + AVOID_S)) == frozenset()


def test_copy_from_a_lost_last_replica_is_aborted() -> None:
    """The move is aborted at once so that it blocks no others, and the shard is deferred as unreadable."""
    scene = Scene()
    move = scene.start(types_pb2.MOVE_KIND_REPAIR, "", "w3")
    assert scene.said("w1", LOST) == [], "w2 will be primary, and goes on with it"
    scene.settle(scene.run(suspect_node=command_pb2.SuspectNode(node_id="w2", incarnation="1")))
    assert scene.said("w1", LOST) == ["abort_move"]
    assert scene.ended(move) == (MovePhase.ABORTED, "the copy failed: the last copy, on w1, is lost")
    assert scene.stalls.avoided(scene.now) == frozenset()
    assert scene.stalls.unreadable(scene.now) == {1}
