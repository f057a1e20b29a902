"""The replicated state machine, command by command."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import MovePhase, NodeState, WallMs
from coordinator.common.model.cron import LaunchState
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.machine import (
    EVICTIONS_PER_COMMAND_MAX,
    RESULT_AGE_MS_MAX,
    RESULTS_KEPT,
    apply,
    apply_bytes,
    handlers,
)
from coordinator.core.machine.state import State
from coordinator.core.machine.validate import validate
from coordinator.features.cron.machine.tables import JOBS, LAUNCH_TIMES, LAUNCHES, LAUNCHES_PRUNED_AT_ONCE_MAX
from tests.support.drivers.machine import START_MS, MachineDriver
from tools.dev.environment import ROOT

BALANCE = types_pb2.MOVE_KIND_BALANCE
REPAIR = types_pb2.MOVE_KIND_REPAIR
TRANSFER = types_pb2.MOVE_KIND_TRANSFER
SURPLUS = types_pb2.MOVE_KIND_SURPLUS


def cluster(workers: str = "abc", replicas: str = "ab") -> MachineDriver:
    driver = MachineDriver()
    driver.bootstrap(replicas=len(replicas))
    for name in workers:
        driver.add_worker(name)
    driver.assign(1, *replicas)
    return driver


def promote(driver: MachineDriver, move_id: int) -> None:
    epoch = driver.shard(driver.state.moves[move_id].shard_id).epoch
    driver.accept(promote_replica=command_pb2.PromoteReplica(move_id=move_id, expected_epoch=epoch))


def cut_over(driver: MachineDriver, move_id: int) -> None:
    epoch = driver.shard(driver.state.moves[move_id].shard_id).epoch
    driver.accept(cut_over=command_pb2.CutOver(move_id=move_id, expected_epoch=epoch))


def remove(driver: MachineDriver, move_id: int) -> None:
    epoch = driver.shard(driver.state.moves[move_id].shard_id).epoch
    driver.accept(remove_replica=command_pb2.RemoveReplica(move_id=move_id, expected_epoch=epoch))


def test_every_operation_has_a_handler() -> None:
    """The list of handlers and the contract name the same operations."""
    operations = {field.name for field in command_pb2.Command.DESCRIPTOR.oneofs_by_name["operation"].fields}
    assert operations == {*handlers(), "batch"}


def test_bootstrap_partitions_the_hash_space_once() -> None:
    """A new cluster's ranges cover the hash space, and a second bootstrap is refused."""
    driver = MachineDriver()
    driver.bootstrap(shards=7)
    assert len(driver.state.shards) == 7
    again = driver.refuse(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="c2", shards=1))
    assert again.code == command_pb2.REFUSAL_CODE_ALREADY_EXISTS


def test_undecodable_entry_is_refused() -> None:
    """An undecodable log entry causes a refusal, not an exception."""
    transition = apply_bytes(State(), b"\xff\xff\xff", 5, START_MS)
    assert transition.result.refusal.code == command_pb2.REFUSAL_CODE_INVALID
    assert transition.state.index == 5


def test_a_command_without_an_operation_is_refused() -> None:
    """An empty command means the same to every release, so refusing it is safe."""
    transition = apply(State(), command_pb2.Command(cause="x"), 1, START_MS)
    assert "no operation" in transition.result.refusal.message


def test_time_never_runs_backwards() -> None:
    """An entry with an earlier wall time leaves the machine's time where it was."""
    driver = MachineDriver()
    driver.bootstrap()
    late = driver.state.time_ms
    transition = apply(driver.state, command_pb2.Command(barrier=command_pb2.Barrier()), 99, WallMs(late - 50_000))
    assert transition.state.time_ms == late


def test_a_request_id_is_applied_once() -> None:
    """A retried request gets the first answer and changes nothing the second time."""
    driver = cluster()
    first = driver.run(request_id="r1", split_shard=command_pb2.SplitShard(shard_id=2))
    shards = driver.state.shards
    second = driver.run(request_id="r1", split_shard=command_pb2.SplitShard(shard_id=2))
    assert second.result == first.result
    assert driver.state.shards == shards
    assert second.changes == ()


def test_a_request_id_belongs_to_its_first_request() -> None:
    """Each command of a different request is refused."""
    driver = cluster()
    first = command_pb2.RequestIdentity(request_id="r1", fingerprint=b"first")
    other = command_pb2.RequestIdentity(request_id="r1", fingerprint=b"other")
    result = driver.run(request_id="r1/a", origin=first, barrier={}).result
    assert driver.run(request_id="r1/a", origin=first, barrier={}).result == result
    for request_id in ("r1", "r1/a", "r1/b"):
        assert driver.run(request_id=request_id, origin=other, barrier={}).result.HasField("refusal")


def test_remembered_results_are_bounded_by_count_and_age(monkeypatch: pytest.MonkeyPatch) -> None:
    """The table of results forgets the oldest beyond its size, and all that are too old."""
    kept = 3 * EVICTIONS_PER_COMMAND_MAX
    monkeypatch.setattr("coordinator.core.machine.machine.RESULTS_KEPT", kept)
    driver = MachineDriver()
    driver.bootstrap()
    state = driver.state
    barrier = command_pb2.Barrier()
    for number in range(kept + 10):
        command = command_pb2.Command(request_id=f"r{number}", barrier=barrier)
        state = apply(state, command, state.index + 1, state.time_ms).state
    assert len(state.results) == kept
    assert "r9" not in state.results
    assert "r10" in state.results
    later = WallMs(state.time_ms + RESULT_AGE_MS_MAX + 1)
    rounds = kept // EVICTIONS_PER_COMMAND_MAX
    for number in range(rounds + 1):
        before = len(state.results)
        command = command_pb2.Command(request_id=f"new{number}", barrier=barrier)
        state = apply(state, command, state.index + 1, later).state
        assert before + 1 - len(state.results) <= EVICTIONS_PER_COMMAND_MAX
    assert set(state.results) == {f"new{number}" for number in range(rounds + 1)}
    validate(state)


def test_the_expiry_of_request_ids_is_documented() -> None:
    """The API contract and the client document how long a retry is safe."""
    contract = "proto/coordinator/api/v1"
    for name in (f"{contract}/cluster.proto", f"{contract}/command.proto", "coordinator/client/client.py"):
        text = (ROOT / name).read_text()
        assert f"newest {RESULTS_KEPT:,}" in text, name
        assert f"for about {RESULT_AGE_MS_MAX // 60_000} minutes" in text, name


def test_a_worker_joins_in_two_steps() -> None:
    """A worker registers as JOINING and receives shards only once it is admitted."""
    driver = MachineDriver()
    driver.bootstrap()
    node = types_pb2.Node(id="a", incarnation="1", weight=2.0, zone="z1")
    driver.accept(register_node=command_pb2.RegisterNode(node=node))
    assert driver.state.nodes["a"].state is NodeState.JOINING
    assignment = command_pb2.AssignShards.Assignment(shard_id=1, replicas=["a"])
    refusal = driver.refuse(assign_shards=command_pb2.AssignShards(assignments=[assignment]))
    assert "joining" in refusal.message
    driver.accept(activate_node=command_pb2.ActivateNode(node_id="a", incarnation="1"))
    assert driver.state.nodes["a"].may_receive


def test_bad_names_and_weights_are_refused() -> None:
    """A worker with an invalid name or weight cannot register."""
    driver = MachineDriver()
    driver.bootstrap()
    for name, weight in (("", 1.0), ("a b", 1.0), ("x" * 64, 1.0), ("a", 0.0), ("a", float("nan")), ("a", 1e9)):
        node = types_pb2.Node(id=name, incarnation="1", weight=weight)
        refusal = driver.refuse(register_node=command_pb2.RegisterNode(node=node))
        assert refusal.code == command_pb2.REFUSAL_CODE_INVALID


def test_a_suspect_worker_loses_its_primaries_at_once() -> None:
    """A suspect primary fails over to the in-sync replica but keeps its placement; activation clears the suspicion."""
    driver = cluster()
    epoch = driver.shard(1).epoch
    driver.accept(suspect_node=command_pb2.SuspectNode(node_id="a", incarnation="1", reason="silent"))
    shard = driver.shard(1)
    assert (shard.primary, shard.in_sync, shard.absent, shard.epoch) == ("b", ("b",), ("a",), epoch + 1)
    assert not driver.state.nodes["a"].is_serving
    driver.accept(activate_node=command_pb2.ActivateNode(node_id="a", incarnation="1"))
    assert driver.state.nodes["a"].may_receive


def test_the_last_copy_stays_where_it_is() -> None:
    """A shard whose only good copy is on a lost worker keeps naming it."""
    driver = cluster()
    driver.accept(suspect_node=command_pb2.SuspectNode(node_id="b", incarnation="1"))
    driver.accept(expire_node=command_pb2.ExpireNode(node_id="a", incarnation="1"))
    shard = driver.shard(1)
    assert (shard.primary, shard.in_sync) == ("a", ("a",))
    refusal = driver.refuse(remove_node=command_pb2.RemoveNode(node_id="a"))
    assert "last copy" in refusal.message


def test_another_incarnation_is_stale() -> None:
    """A decision about an earlier incarnation of a worker does not affect the current one."""
    driver = cluster()
    driver.add_worker("a", incarnation="2")
    refusal = driver.refuse(expire_node=command_pb2.ExpireNode(node_id="a", incarnation="1"))
    assert refusal.code == command_pb2.REFUSAL_CODE_STALE


def test_a_restarted_worker_must_be_confirmed_again() -> None:
    """A new incarnation of an active worker loses its roles but keeps its placement."""
    driver = cluster()
    node = types_pb2.Node(id="a", incarnation="2", weight=1.0)
    driver.accept(register_node=command_pb2.RegisterNode(node=node))
    assert driver.state.nodes["a"].state is NodeState.JOINING
    assert driver.shard(1).in_sync == ("b",)
    assert driver.shard(1).absent == ("a",)


def test_an_operators_weight_survives_a_restart() -> None:
    """Registering again keeps the operator's weight until the worker's own configuration changes."""
    driver = cluster()
    driver.accept(set_node_weight=command_pb2.SetNodeWeight(node_id="a", weight=3.0))
    for weight, expected in ((1.0, 3.0), (2.0, 2.0)):
        node = types_pb2.Node(id="a", incarnation="1", weight=weight)
        driver.accept(register_node=command_pb2.RegisterNode(node=node))
        assert driver.state.nodes["a"].weight == expected


def test_a_drain_survives_a_restart() -> None:
    """A worker that is to be drained is draining again after it came back."""
    driver = cluster()
    driver.accept(drain_node=command_pb2.DrainNode(node_id="a"))
    assert driver.state.nodes["a"].state is NodeState.DRAINING
    driver.add_worker("a", incarnation="2")
    states = [driver.state.nodes["a"].state]
    driver.accept(undrain_node=command_pb2.UndrainNode(node_id="a"))
    states.append(driver.state.nodes["a"].state)
    assert states == [NodeState.DRAINING, NodeState.ACTIVE]


def test_only_a_worker_without_shards_can_leave() -> None:
    """A worker with shards cannot leave, and one without can, and be removed."""
    driver = cluster()
    assert "drain" in driver.refuse(leave_node=command_pb2.LeaveNode(node_id="a")).message
    driver.accept(leave_node=command_pb2.LeaveNode(node_id="c"))
    assert driver.state.nodes["c"].state is NodeState.LEFT
    driver.accept(remove_node=command_pb2.RemoveNode(node_id="c"))
    assert "c" not in driver.state.nodes


def test_primary_move_goes_through_every_phase() -> None:
    """A primary's move goes through every phase, with one epoch for each change of the replica set."""
    driver = cluster()
    epoch = driver.shard(1).epoch
    move_id = driver.start_move(1, "a", "c", BALANCE)
    assert driver.shard(1).joining == ("c",)
    promote(driver, move_id)
    assert driver.state.moves[move_id].phase is MovePhase.HANDOFF
    assert driver.shard(1).in_sync == ("a", "b", "c")
    cut_over(driver, move_id)
    assert driver.shard(1).primary == "c"
    refusal = driver.refuse(abort_move=command_pb2.AbortMove(move_id=move_id, reason="late"))
    assert "only the copy on a left to remove" in refusal.message
    remove(driver, move_id)
    shard = driver.shard(1)
    assert (shard.primary, shard.in_sync, shard.epoch) == ("c", ("b", "c"), epoch + 4)
    assert driver.state.ended_moves[move_id].phase is MovePhase.DONE
    assert shard.moved_ms == driver.state.time_ms


def test_late_cutover_also_removes_the_source() -> None:
    """If the target already serves, the cutover ends the move in one step, one epoch after the target's."""
    driver = cluster()
    move_id = driver.start_move(1, "a", "c", BALANCE)
    promote(driver, move_id)
    epoch = driver.shard(1).epoch
    driver.accept(cut_over=command_pb2.CutOver(move_id=move_id, expected_epoch=epoch, removes_source=True))
    shard = driver.shard(1)
    assert (shard.primary, shard.in_sync, shard.epoch) == ("c", ("b", "c"), epoch + 2)
    assert driver.state.ended_moves[move_id].phase is MovePhase.DONE


@pytest.mark.parametrize("is_draining", [False, True])
def test_source_stays_if_another_replica_was_lost(is_draining: bool) -> None:
    """The source, even a draining one, replaces a replica that was lost during the move."""
    driver = cluster()
    move_id = driver.start_move(1, "a", "c", BALANCE)
    promote(driver, move_id)
    epoch = driver.shard(1).epoch
    driver.accept(drop_replica=command_pb2.DropReplica(shard_id=1, expected_epoch=epoch, node_id="b", reason="slow"))
    assert driver.shard(1).epoch == epoch + 2, "the one between is kept for the target"
    if is_draining:
        driver.accept(drain_node=command_pb2.DrainNode(node_id="a"))
    cut_over(driver, move_id)
    remove(driver, move_id)
    assert driver.shard(1).in_sync == ("a", "c")
    assert driver.state.ended_moves[move_id].phase is MovePhase.DONE


def test_a_move_of_a_backup_needs_no_cutover() -> None:
    """A replica that is not primary is replaced without touching the primary."""
    driver = cluster()
    move_id = driver.start_move(1, "b", "c", BALANCE)
    promote(driver, move_id)
    assert driver.state.moves[move_id].phase is MovePhase.REMOVING
    remove(driver, move_id)
    assert (driver.shard(1).primary, driver.shard(1).in_sync) == ("a", ("a", "c"))


def test_a_transfer_changes_only_the_role() -> None:
    """A transfer moves the primary role between in-sync replicas."""
    driver = cluster()
    move_id = driver.start_move(1, "a", "b", TRANSFER)
    cut_over(driver, move_id)
    assert (driver.shard(1).primary, driver.shard(1).in_sync) == ("b", ("a", "b"))


def test_a_surplus_copy_is_removed_and_never_the_primary() -> None:
    """Only a copy that is not primary and not the last can be given up."""
    driver = cluster()
    promote(driver, driver.start_move(1, "", "c", REPAIR))
    primary = command_pb2.StartMove(shard_id=1, source="a", kind=SURPLUS, expected_epoch=driver.shard(1).epoch)
    assert "transfer" in driver.refuse(start_move=primary).message
    remove(driver, driver.start_move(1, "b", "", SURPLUS))
    assert driver.shard(1).in_sync == ("a", "c")


def test_a_stale_epoch_is_refused() -> None:
    """A move decided on an older configuration of the shard changes nothing."""
    driver = cluster()
    stale = command_pb2.StartMove(shard_id=1, source="a", target="c", kind=BALANCE, expected_epoch=0)
    assert driver.refuse(start_move=stale).code == command_pb2.REFUSAL_CODE_STALE


def test_a_shard_has_one_move_at_a_time() -> None:
    """A second move of a shard is refused while the first one runs."""
    driver = cluster("abcd")
    driver.start_move(1, "a", "c", BALANCE)
    second = command_pb2.StartMove(
        shard_id=1, source="b", target="d", kind=BALANCE, expected_epoch=driver.shard(1).epoch
    )
    assert "already moving" in driver.refuse(start_move=second).message


def test_aborting_before_the_cutover_restores_the_replicas() -> None:
    """A move aborted during copy or handoff restores the replicas at a later epoch.

    During handoff the next epoch is skipped: it was reserved for the target, which may have started using it.
    """
    for promoted in (False, True):
        driver = cluster()
        move_id = driver.start_move(1, "a", "c", BALANCE)
        if promoted:
            promote(driver, move_id)
        epoch = driver.shard(1).epoch
        driver.accept(abort_move=command_pb2.AbortMove(move_id=move_id, reason="changed my mind"))
        shard = driver.shard(1)
        assert (shard.primary, shard.in_sync, shard.joining, shard.epoch) == ("a", ("a", "b"), (), epoch + 1 + promoted)


def test_losing_the_target_rolls_back() -> None:
    """A move whose target is lost while copying or handing off ends aborted, with its old replicas."""
    for promoted in (False, True):
        driver = cluster()
        move_id = driver.start_move(1, "a", "c", BALANCE)
        if promoted:
            promote(driver, move_id)
        driver.accept(suspect_node=command_pb2.SuspectNode(node_id="c", incarnation="1"))
        assert driver.state.ended_moves[move_id].phase is MovePhase.ABORTED
        assert driver.shard(1).in_sync == ("a", "b")


def test_move_continues_after_losing_its_source() -> None:
    """Losing the source turns a copying move into a repair, and completes a move whose target is in sync."""
    driver = cluster()
    move_id = driver.start_move(1, "a", "c", BALANCE)
    driver.accept(suspect_node=command_pb2.SuspectNode(node_id="a", incarnation="1"))
    assert driver.state.moves[move_id].source == ""
    promote(driver, move_id)
    assert driver.shard(1).in_sync == ("b", "c")
    driver = cluster()
    move_id = driver.start_move(1, "a", "c", BALANCE)
    promote(driver, move_id)
    driver.accept(suspect_node=command_pb2.SuspectNode(node_id="a", incarnation="1"))
    assert driver.shard(1).primary == "c"
    assert driver.state.ended_moves[move_id].phase is MovePhase.DONE


@pytest.mark.parametrize(
    ("copies", "lost", "phase", "outcome", "primary", "in_sync"),
    [
        ("ab", "c", MovePhase.ABORTED, "its target c is suspect; a keeps its copy and b is primary", "b", "ab"),
        ("ab", "a", MovePhase.DONE, "its source a is suspect; c is primary", "c", "bc"),
        ("ab", "ca", MovePhase.ABORTED, "its target c is suspect; a keeps its copy and b is primary", "b", "b"),
        ("ab", "ac", MovePhase.DONE, "its source a is suspect; c is primary", "b", "b"),
        ("a", "c", MovePhase.ABORTED, "its target c is suspect; a keeps its copy and is primary", "a", "a"),
        ("a", "a", MovePhase.DONE, "its source a is suspect; c is primary", "c", "c"),
        ("a", "ca", MovePhase.ABORTED, "its target c is suspect; a keeps its copy and is primary", "a", "a"),
        ("a", "ac", MovePhase.DONE, "its source a is suspect; c is primary", "c", "c"),
    ],
)
def test_worker_loss_after_the_cutover(
    copies: str, lost: str, phase: MovePhase, outcome: str, primary: str, in_sync: str
) -> None:
    """Losing the new primary keeps the source's copy, any other loss releases it, and the outcome says which."""
    driver = cluster(replicas=copies)
    move_id = driver.start_move(1, "a", "c", BALANCE)
    promote(driver, move_id)
    cut_over(driver, move_id)
    for name in lost:
        driver.accept(suspect_node=command_pb2.SuspectNode(node_id=name, incarnation="1"))
    move, shard = driver.state.ended_moves[move_id], driver.shard(1)
    assert (move.phase, move.outcome) == (phase, outcome)
    assert (shard.primary, "".join(shard.in_sync)) == (primary, in_sync)


def test_uninitialized_shards_split_and_merge_immediately() -> None:
    """A split keeps the replicas under new ids, and only neighbors on the same workers can be merged."""
    driver = MachineDriver()
    driver.bootstrap()
    for name in "ab":
        driver.add_worker(name)
    driver.assign(1, "a", "b", is_initialized=False)
    lower, upper = driver.accept(split_shard=command_pb2.SplitShard(shard_id=1)).result.applied.created_ids
    assert driver.shard(lower).in_sync == driver.shard(upper).in_sync == ("a", "b")
    assert driver.shard(lower).hi == driver.shard(upper).lo
    assert driver.shard(lower).parents == ()
    wrong = command_pb2.MergeShards(lower_shard_id=upper, upper_shard_id=lower)
    assert "is the lower one" in driver.refuse(merge_shards=wrong).message
    other = command_pb2.MergeShards(lower_shard_id=upper, upper_shard_id=2)
    assert "same workers" in driver.refuse(merge_shards=other).message
    joined = command_pb2.MergeShards(lower_shard_id=lower, upper_shard_id=upper)
    new_id = driver.accept(merge_shards=joined).result.applied.created_ids[0]
    assert new_id not in (1, lower, upper)
    assert driver.shard(new_id).in_sync == ("a", "b")
    assert not driver.shard(new_id).is_initialized


def job(driver: MachineDriver, **fields: object) -> None:
    asked: dict[str, Any] = {"id": "j", "schedule": "* * * * *", "command": ["true"], **fields}
    spec = types_pb2.CronJobSpec(**asked)
    driver.accept(apply_job=command_pb2.ApplyJob(spec=spec, source="api"))


def commit(driver: MachineDriver, at_ms: int, worker: str = "a") -> None:
    driver.accept(commit_launch=command_pb2.CommitLaunch(job_id="j", scheduled_at_unix_ms=at_ms, worker=worker))


def test_a_scheduled_time_is_decided_once_and_in_order() -> None:
    """A launch at or before the watermark is refused, whether it was launched or recorded as missed."""
    driver = cluster()
    job(driver)
    at = driver.time_ms + 60_000
    commit(driver, at)
    again = command_pb2.CommitLaunch(job_id="j", scheduled_at_unix_ms=at, worker="b")
    assert driver.refuse(commit_launch=again).code == command_pb2.REFUSAL_CODE_STALE
    missed = command_pb2.RecordNoLaunch(
        job_id="j", scheduled_at_unix_ms=at + 1, state=types_pb2.LAUNCH_STATE_MISSED, reason="no leader"
    )
    driver.accept(record_no_launch=missed)
    assert driver.refuse(record_no_launch=missed).code == command_pb2.REFUSAL_CODE_STALE
    states = [LAUNCHES.of(driver.state)[("j", WallMs(time_ms))].state for time_ms in (at, at + 1)]
    assert states == [LaunchState.COMMITTED, LaunchState.MISSED]


def test_another_schedule_and_a_resume_never_launch_retroactively() -> None:
    """Times that were due before a schedule change or during a pause are refused afterwards."""
    driver = cluster()
    job(driver)
    for time_zone in ("UTC", "Europe/Berlin"):
        due = driver.time_ms + 500
        job(driver, schedule="*/2 * * * *", time_zone=time_zone)
        stale = command_pb2.CommitLaunch(job_id="j", scheduled_at_unix_ms=due, worker="a")
        assert driver.refuse(commit_launch=stale).code == command_pb2.REFUSAL_CODE_STALE
    driver.accept(set_job_paused=command_pb2.SetJobPaused(job_id="j", paused=True))
    due = driver.time_ms + 500
    paused = command_pb2.CommitLaunch(job_id="j", scheduled_at_unix_ms=due, worker="a")
    assert "paused" in driver.refuse(commit_launch=paused).message
    driver.accept(set_job_paused=command_pb2.SetJobPaused(job_id="j", paused=False))
    assert driver.refuse(commit_launch=paused).code == command_pb2.REFUSAL_CODE_STALE


def test_edit_with_the_same_schedule_keeps_the_watermark() -> None:
    """The watermark stays where it is when neither schedule nor time zone changes."""
    driver = cluster()
    job(driver)
    before = JOBS.of(driver.state)["j"].decided_until_ms
    job(driver, description="edited", jitter_s=10.0)
    assert JOBS.of(driver.state)["j"].decided_until_ms == before


def test_a_lost_attempt_is_fenced() -> None:
    """After an attempt is given to another worker the old one can no longer report."""
    driver = cluster()
    job(driver)
    at = driver.time_ms + 5_000
    commit(driver, at)
    lose = command_pb2.LoseLaunch(job_id="j", scheduled_at_unix_ms=at, attempt=1, next_worker="b", reason="gone")
    driver.accept(lose_launch=lose)
    late = command_pb2.FinishLaunch(
        job_id="j", scheduled_at_unix_ms=at, attempt=1, state=types_pb2.LAUNCH_STATE_SUCCEEDED
    )
    assert driver.refuse(finish_launch=late).code == command_pb2.REFUSAL_CODE_STALE
    driver.accept(start_launch=command_pb2.StartLaunch(job_id="j", scheduled_at_unix_ms=at, attempt=2))
    late.attempt = 2
    driver.accept(finish_launch=late)
    launch = LAUNCHES.of(driver.state)[("j", WallMs(at))]
    assert (launch.state, launch.attempt, launch.worker) == (LaunchState.SUCCEEDED, 2, "b")
    assert driver.refuse(finish_launch=late).code == command_pb2.REFUSAL_CODE_STALE


def test_a_manual_launch_leaves_the_schedule_alone() -> None:
    """A trigger makes a launch of its own and does not decide any scheduled time."""
    driver = cluster()
    job(driver)
    before = JOBS.of(driver.state)["j"].decided_until_ms
    manual = command_pb2.CommitLaunch(job_id="j", worker="a", trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    first = driver.accept(commit_launch=manual).result.applied.scheduled_at_unix_ms
    second = driver.accept(commit_launch=manual).result.applied.scheduled_at_unix_ms
    assert first != second
    assert first % 1_000 != 0, "a whole second could be a scheduled time"
    assert JOBS.of(driver.state)["j"].decided_until_ms == before


def test_history_is_bounded_but_keeps_running_launches() -> None:
    """Old launches are forgotten beyond the setting, but never one that has not ended."""
    driver = cluster()
    driver.accept(change_settings=command_pb2.ChangeSettings(settings=types_pb2.Settings(replicas=2, launches_kept=5)))
    job(driver)
    start = driver.time_ms + 100_000
    commit(driver, start)
    for number in range(1, 20):
        missed = command_pb2.RecordNoLaunch(
            job_id="j", scheduled_at_unix_ms=start + number, state=types_pb2.LAUNCH_STATE_SKIPPED, reason="test"
        )
        driver.accept(record_no_launch=missed)
    times = LAUNCH_TIMES.of(driver.state)["j"]
    assert times[0] == start
    assert times[-1] == start + 19
    assert len(times) <= 6


def test_reduced_history_is_pruned_incrementally() -> None:
    """No single command prunes thousands of launches, since that would stall every master."""
    driver = cluster()
    job(driver)

    def skip(first: int, count: int) -> None:
        state, start = types_pb2.LAUNCH_STATE_SKIPPED, driver.time_ms
        times = [start + first + number for number in range(count)]
        record = command_pb2.RecordNoLaunch(
            job_id="j", scheduled_at_unix_ms=times[-1], earlier_unix_ms=times[:-1], state=state, reason="test"
        )
        driver.accept(record_no_launch=record)

    for _ in range(5):
        skip(1, 100)
    before = len(LAUNCH_TIMES.of(driver.state)["j"])
    settings = types_pb2.Settings(replicas=2, launches_kept=5)
    driver.accept(change_settings=command_pb2.ChangeSettings(settings=settings))
    skip(1, 1)
    assert before - len(LAUNCH_TIMES.of(driver.state)["j"]) == LAUNCHES_PRUNED_AT_ONCE_MAX - 1
    skip(1, 1)
    assert len(LAUNCH_TIMES.of(driver.state)["j"]) == 5
    for kept_s in (float("inf"), float("nan"), 1.0):
        settings = types_pb2.Settings(replicas=2, launches_kept_s=kept_s)
        refusal = driver.refuse(change_settings=command_pb2.ChangeSettings(settings=settings))
        assert "launches_kept_s" in refusal.message


def test_result_of_a_long_run_outlives_later_skip_records() -> None:
    """A run that ends after more records than are kept stays in the history for that many records again."""
    driver = cluster()
    driver.accept(change_settings=command_pb2.ChangeSettings(settings=types_pb2.Settings(replicas=2, launches_kept=5)))
    job(driver)
    start = driver.time_ms + 100_000
    commit(driver, start)

    def skip(number: int) -> None:
        skipped = types_pb2.LAUNCH_STATE_SKIPPED
        record = command_pb2.RecordNoLaunch(
            job_id="j", scheduled_at_unix_ms=start + number, state=skipped, reason="test"
        )
        driver.time_ms = WallMs(driver.time_ms + 1)
        driver.accept(record_no_launch=record)

    for number in range(1, 10):
        skip(number)
    driver.time_ms = WallMs(driver.time_ms + 1)
    end = command_pb2.FinishLaunch(
        job_id="j", scheduled_at_unix_ms=start, attempt=1, state=types_pb2.LAUNCH_STATE_SUCCEEDED
    )
    driver.accept(finish_launch=end)
    for number in range(10, 14):
        assert LAUNCHES.of(driver.state)["j", WallMs(start)].state is LaunchState.SUCCEEDED
        skip(number)
    for number in range(14, 20):
        skip(number)
    assert list(LAUNCH_TIMES.of(driver.state)["j"]) == [start + number for number in range(15, 20)]


def test_history_forgets_by_age_and_keeps_the_latest() -> None:
    """Each new record prunes launches older than the limit, except running ones and the latest."""
    driver = cluster()
    settings = types_pb2.Settings(replicas=2, launches_kept=100, launches_kept_s=3_600.0)
    driver.accept(change_settings=command_pb2.ChangeSettings(settings=settings))
    job(driver)
    start = WallMs(driver.time_ms + 1_000)
    commit(driver, start)

    def skip(time_ms: int) -> None:
        skipped = types_pb2.LAUNCH_STATE_SKIPPED
        record = command_pb2.RecordNoLaunch(job_id="j", scheduled_at_unix_ms=time_ms, state=skipped, reason="test")
        driver.accept(record_no_launch=record)

    second = WallMs(start + 1_000)
    skip(second)
    driver.time_ms = WallMs(driver.time_ms + 1_800_000)
    half_way = driver.time_ms
    skip(half_way)
    assert list(LAUNCH_TIMES.of(driver.state)["j"]) == [start, second, half_way], "nothing is an hour old"
    driver.time_ms = WallMs(half_way + 3_600_500)
    latest = WallMs(half_way + 1)
    skip(latest)
    assert list(LAUNCH_TIMES.of(driver.state)["j"]) == [start, latest], (
        "the one that runs, and the latest, old as it is"
    )


def test_deleting_a_job_forgets_its_launches() -> None:
    """Nothing of a deleted job stays behind."""
    driver = cluster()
    job(driver)
    commit(driver, driver.time_ms + 5_000)
    driver.accept(delete_job=command_pb2.DeleteJob(job_id="j"))
    assert not LAUNCHES.of(driver.state)
    assert "j" not in LAUNCH_TIMES.of(driver.state)


def test_a_fault_in_a_handler_becomes_a_refusal() -> None:
    """An exception inside a handler is answered and changes nothing, instead of stopping every master."""
    driver = cluster()
    # MoveKind 99 is not a valid value, so converting it raises inside the handler.
    odd = command_pb2.StartMove(shard_id=1, source="a", target="c", expected_epoch=driver.shard(1).epoch)
    odd.kind = 99  # type: ignore[assignment]
    assert "internal error" in driver.refuse(start_move=odd).message


def test_unchanged_draft_preserves_every_state_field() -> None:
    """An unchanged draft preserves every field of the state except index and time."""
    state = State()
    for field in fields(State):
        object.__setattr__(state, field.name, object())
    draft = Draft(state, 5, WallMs(7), "")
    after = draft.finish()
    assert (after.index, after.time_ms) == (5, 7)
    names = [field.name for field in fields(State) if field.name not in ("index", "time_ms")]
    assert [name for name in names if getattr(after, name) is not getattr(state, name)] == []
