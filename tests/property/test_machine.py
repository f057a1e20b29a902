"""The replicated state machine under random commands: invariants, determinism, snapshots."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import LaunchState
from coordinator.core.machine.machine import apply
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.state import State
from coordinator.core.machine.validate import validate, validate_step
from coordinator.features.cron.machine.tables import LAUNCH_TIMES, LAUNCHES, LaunchChanged
from tests.support.drivers.machine import START_MS
from tests.support.examples import examples

NAMES = ["a", "b", "c", "d"]
names = st.sampled_from(NAMES)
incarnations = st.sampled_from(["1", "2"])
shard_ids = st.integers(1, 12)
move_ids = st.integers(1, 12)
jobs = st.sampled_from(["j", "k"])
OPEN, PRESENT = -1, 99
"""Placeholders: OPEN is the scheduled time of an unfinished launch, and PRESENT is a launch's current attempt."""
times = st.integers(0, 12).map(lambda number: START_MS + number * 5_000)
open_times = st.one_of(st.just(OPEN), times)
attempts = st.sampled_from([PRESENT, PRESENT, 0, 1, 2])
later = st.sampled_from([0, START_MS + 90_000])
maybe_names = st.sampled_from(["", *NAMES])
rules = st.builds(
    lambda successors, workers: command_pb2.LossRules(
        successors=successors, quarantine_workers=workers, quarantine_window_ms=20_000
    ),
    st.dictionaries(shard_ids, names, max_size=2),
    st.sampled_from([0, 2]),
)


def commands() -> st.SearchStrategy[command_pb2.Command]:
    """Generate commands over a small set of names, so that they often refer to the same objects."""
    return st.one_of(
        st.builds(lambda n, i, z, w: command_pb2.Command(register_node=command_pb2.RegisterNode(node=types_pb2.Node(
            id=n, incarnation=i, zone=z, weight=w))), names, incarnations, st.sampled_from(["", "z"]),
            st.sampled_from([1.0, 2.0])),
        st.builds(lambda n, i: command_pb2.Command(activate_node=command_pb2.ActivateNode(
            node_id=n, incarnation=i)), names, incarnations),
        st.builds(lambda n, i, r: command_pb2.Command(suspect_node=command_pb2.SuspectNode(
            node_id=n, incarnation=i, loss=r)), names, incarnations, rules),
        st.builds(lambda n, i, r: command_pb2.Command(expire_node=command_pb2.ExpireNode(
            node_id=n, incarnation=i, loss=r)), names, incarnations, rules),
        st.builds(lambda n: command_pb2.Command(drain_node=command_pb2.DrainNode(node_id=n)), names),
        st.builds(lambda n: command_pb2.Command(undrain_node=command_pb2.UndrainNode(node_id=n)), names),
        st.builds(lambda n: command_pb2.Command(leave_node=command_pb2.LeaveNode(node_id=n)), names),
        st.builds(lambda n: command_pb2.Command(remove_node=command_pb2.RemoveNode(node_id=n)), names),
        st.builds(lambda s, r: command_pb2.Command(assign_shards=command_pb2.AssignShards(assignments=[
            command_pb2.AssignShards.Assignment(shard_id=s, replicas=r)])), shard_ids,
            st.lists(names, min_size=1, max_size=3, unique=True)),
        st.builds(lambda s, a, b, k: command_pb2.Command(start_move=command_pb2.StartMove(
            shard_id=s, source=a, target=b, kind=k)), shard_ids, st.sampled_from(["", *NAMES]),
            st.sampled_from(["", *NAMES]), st.integers(1, 6)),
        st.builds(lambda m: command_pb2.Command(promote_replica=command_pb2.PromoteReplica(move_id=m)), move_ids),
        st.builds(lambda m: command_pb2.Command(cut_over=command_pb2.CutOver(move_id=m)), move_ids),
        st.builds(lambda m: command_pb2.Command(remove_replica=command_pb2.RemoveReplica(move_id=m)), move_ids),
        st.builds(lambda m: command_pb2.Command(abort_move=command_pb2.AbortMove(move_id=m)), move_ids),
        st.builds(lambda m: command_pb2.Command(finish_split_merge=command_pb2.FinishSplitMerge(move_id=m)), move_ids),
        st.builds(lambda s: command_pb2.Command(initialize_shards=command_pb2.InitializeShards(shards=[
            command_pb2.InitializeShards.Initialized(shard_id=s)])), shard_ids),
        st.builds(lambda s, n: command_pb2.Command(drop_replica=command_pb2.DropReplica(
            shard_id=s, node_id=n)), shard_ids, names),
        st.builds(lambda s: command_pb2.Command(release_shard=command_pb2.ReleaseShard(shard_id=s)), shard_ids),
        st.builds(lambda s: command_pb2.Command(split_shard=command_pb2.SplitShard(shard_id=s)), shard_ids),
        st.builds(lambda s, t: command_pb2.Command(merge_shards=command_pb2.MergeShards(
            lower_shard_id=s, upper_shard_id=t)), shard_ids, shard_ids),
        st.builds(lambda j, d: command_pb2.Command(apply_job=command_pb2.ApplyJob(spec=types_pb2.CronJobSpec(
            id=j, schedule="* * * * *", command=["true"], description=d))), jobs, st.sampled_from(["", "x"])),
        st.builds(lambda j: command_pb2.Command(delete_job=command_pb2.DeleteJob(job_id=j)), jobs),
        st.builds(lambda j, p: command_pb2.Command(set_job_paused=command_pb2.SetJobPaused(
            job_id=j, paused=p)), jobs, st.booleans()),
        st.builds(lambda j, o: command_pb2.Command(assign_jobs=command_pb2.AssignJobs(assignments=[
            command_pb2.AssignJobs.Assignment(job_id=j, owner=o)])), jobs, names),
        st.builds(lambda r: command_pb2.Command(request_id=r, barrier=command_pb2.Barrier()),
                  st.sampled_from(["r1", "r2"])),
        launch_commands(),
    )  # fmt: skip


def launch_commands() -> st.SearchStrategy[command_pb2.Command]:
    """Generate launch commands, mostly for unfinished launches."""
    return st.one_of(
        st.builds(lambda j, t, w, k, n: command_pb2.Command(commit_launch=command_pb2.CommitLaunch(
            job_id=j, scheduled_at_unix_ms=t, worker=w, trigger=k, not_before_unix_ms=n)), jobs, times, maybe_names,
            st.integers(1, 2), later),
        st.builds(lambda j, t: command_pb2.Command(record_no_launch=command_pb2.RecordNoLaunch(
            job_id=j, scheduled_at_unix_ms=t, state=types_pb2.LAUNCH_STATE_MISSED)), jobs, times),
        st.builds(lambda j, t, a, w: command_pb2.Command(assign_launch=command_pb2.AssignLaunch(
            job_id=j, scheduled_at_unix_ms=t, attempt=a, worker=w)), jobs, open_times, attempts, names),
        st.builds(lambda j, t, a: command_pb2.Command(start_launch=command_pb2.StartLaunch(
            job_id=j, scheduled_at_unix_ms=t, attempt=a)), jobs, open_times, attempts),
        st.builds(lambda j, t, a, s, r: command_pb2.Command(finish_launch=command_pb2.FinishLaunch(
            job_id=j, scheduled_at_unix_ms=t, attempt=a, state=s, retry_at_unix_ms=r)), jobs, open_times, attempts,
            st.sampled_from([3, 4, 5, 10]), later),
        st.builds(lambda j, t, a, w, r: command_pb2.Command(lose_launch=command_pb2.LoseLaunch(
            job_id=j, scheduled_at_unix_ms=t, attempt=a, next_worker=w, retry_at_unix_ms=r)), jobs, open_times,
            attempts, maybe_names, later),
        st.builds(lambda j, t: command_pb2.Command(cancel_launch=command_pb2.CancelLaunch(
            job_id=j, scheduled_at_unix_ms=t)), jobs, open_times),
        st.builds(lambda p: command_pb2.Command(change_settings=command_pb2.ChangeSettings(settings=types_pb2.Settings(
            replicas=2, cron_paused=p))), st.booleans()),
    )  # fmt: skip


def with_epoch(state: State, command: command_pb2.Command) -> command_pb2.Command:
    """Fill in the epochs and placeholders, as a controller that sees the current state would."""
    operation = command.WhichOneof("operation")
    if operation in ("start_move", "drop_replica"):
        body = getattr(command, operation)
        shard = state.shards.get(body.shard_id)
        body.expected_epoch = shard.epoch if shard else 0
    elif operation in ("promote_replica", "cut_over", "remove_replica"):
        body = getattr(command, operation)
        move = state.moves.get(body.move_id)
        body.expected_epoch = state.shards[move.shard_id].epoch if move else 0
    elif operation == "finish_split_merge":
        move = state.moves.get(command.finish_split_merge.move_id)
        shards = [state.shards[shard_id] for shard_id in move.shard_ids] if move else []
        command.finish_split_merge.expected_epochs[:] = [shard.epoch for shard in shards]
    elif operation == "initialize_shards":
        for initialized in command.initialize_shards.shards:
            shard = state.shards.get(initialized.shard_id)
            initialized.epoch = shard.epoch if shard else 0
    elif operation in ("assign_launch", "start_launch", "finish_launch", "lose_launch", "cancel_launch"):
        _aim(state, getattr(command, operation))
    return command


def _aim(state: State, body: Any) -> None:
    """Resolve OPEN to the job's first unfinished launch, and PRESENT to the launch's current attempt."""
    kept = [LAUNCHES.of(state)[(body.job_id, at_ms)] for at_ms in LAUNCH_TIMES.of(state).get(body.job_id, ())]
    if body.scheduled_at_unix_ms == OPEN:
        first = next((launch for launch in kept if not launch.state.has_ended), None)
        body.scheduled_at_unix_ms = first.scheduled_at_ms if first else 0
    meant = next((launch for launch in kept if launch.scheduled_at_ms == body.scheduled_at_unix_ms), None)
    if not isinstance(body, command_pb2.CancelLaunch) and body.attempt == PRESENT:
        body.attempt = meant.attempt if meant else 0


def beginning() -> list[command_pb2.Command]:
    """Return the commands that create a cluster with four shards on workers a, b and c."""
    made = command_pb2.BootstrapCluster(cluster_id="c", shards=4, settings=types_pb2.Settings(replicas=2))
    entries = [command_pb2.Command(bootstrap_cluster=made)]
    for name in ("a", "b", "c"):
        node = types_pb2.Node(id=name, incarnation="1", weight=1.0)
        entries.append(command_pb2.Command(register_node=command_pb2.RegisterNode(node=node)))
        entries.append(command_pb2.Command(activate_node=command_pb2.ActivateNode(node_id=name, incarnation="1")))
    pairs = [("a", "b"), ("b", "c"), ("c", "a"), ("a", "c")]
    assignments = [
        command_pb2.AssignShards.Assignment(shard_id=number, replicas=pair) for number, pair in enumerate(pairs, 1)
    ]
    entries.append(command_pb2.Command(assign_shards=command_pb2.AssignShards(assignments=assignments)))
    initialized = [command_pb2.InitializeShards.Initialized(shard_id=number, epoch=1) for number in (1, 2, 3)]
    entries.append(command_pb2.Command(initialize_shards=command_pb2.InitializeShards(shards=initialized)))
    return entries


@settings(max_examples=examples(150))
@given(st.lists(commands(), max_size=80), st.integers(0, 80))
def test_invariants_hold_and_masters_agree(entries: list[command_pb2.Command], restart_at: int) -> None:
    """Random commands preserve every invariant, and a master restored from a snapshot reaches the same state."""
    state = other = State()
    for number, entry in enumerate([*beginning(), *entries], start=1):
        command = with_epoch(state, entry)
        time_ms = WallMs(START_MS + number * 700)
        new = apply(state, command, number, time_ms).state
        validate(new)
        validate_step(state, new)
        if number == restart_at:
            other = decode_snapshot(encode_snapshot(other))
        # The other master decodes the entry from its own log.
        other = apply(other, command_pb2.Command.FromString(command.SerializeToString()), number, time_ms).state
        state = new
    assert encode_snapshot(other) == encode_snapshot(state)
    assert decode_snapshot(encode_snapshot(state)).shards == state.shards


@settings(max_examples=examples(150))
@given(st.lists(commands(), max_size=60))
def test_no_shard_loses_its_last_copy(entries: list[command_pb2.Command]) -> None:
    """A shard that has been assigned keeps at least one in-sync replica after every command."""
    state = State()
    for number, entry in enumerate([*beginning(), *entries], start=1):
        state = apply(state, with_epoch(state, entry), number, WallMs(START_MS + number * 700)).state
        for shard in state.shards.values():
            assert shard.epoch == 0 or shard.in_sync


@settings(max_examples=examples(300))
@given(st.lists(launch_commands(), min_size=10, max_size=60))
def test_launches_follow_the_transition_table(entries: list[command_pb2.Command]) -> None:
    """No command lowers a launch's attempt, changes an ended launch, starts a token twice or undoes a cancellation."""
    state = State()
    made = [
        command_pb2.Command(
            apply_job=command_pb2.ApplyJob(spec=types_pb2.CronJobSpec(id=job, schedule="* * * * *", command=["true"]))
        )
        for job in ("j", "k")
    ]
    begun: set[tuple[str, int, int]] = set()
    for number, entry in enumerate([*beginning(), *made, *entries], start=1):
        transition = apply(state, with_epoch(state, entry), number, WallMs(START_MS + number * 700))
        validate(transition.state)
        validate_step(state, transition.state)
        state = transition.state
        for change in transition.changes:
            if not isinstance(change, LaunchChanged):
                continue
            before, after = change.before, change.after
            assert before is None or not before.state.has_ended, f"{before} has ended and became {after}"
            assert before is None or after.attempt - before.attempt in (0, 1), f"{before} became {after}"
            has_new_attempt = before is None or after.attempt > before.attempt
            assert not (before and before.cancel_reason and has_new_attempt), f"{before} was cancelled: {after}"
            if after.state is LaunchState.COMMITTED and has_new_attempt:
                token = (after.job_id, after.scheduled_at_ms, after.attempt)
                assert token not in begun, f"{token} begins twice"
                begun.add(token)
