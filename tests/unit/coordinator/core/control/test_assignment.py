"""Assignments: the shards and jobs sent to each worker."""

from __future__ import annotations

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.core.control.assignment import AssignmentIndex, build_assignment, is_urgent
from tests.support.drivers.machine import MachineDriver


def make_machine() -> MachineDriver:
    """Return a machine with three workers and one job; shard 1 is on w1 and w2, shard 2 on w2 and w3."""
    machine = MachineDriver()
    machine.bootstrap(shards=2)
    for name in ("w1", "w2", "w3"):
        machine.add_worker(name)
    machine.assign(1, "w1", "w2")
    machine.assign(2, "w2", "w3")
    spec = types_pb2.CronJobSpec(id="j", schedule="* * * * *", command=["true"])
    machine.accept(apply_job=command_pb2.ApplyJob(spec=spec, source="api"))
    owners = command_pb2.AssignJobs.Assignment(job_id="j", owner="w1", standbys=["w3", "w2"])
    machine.accept(assign_jobs=command_pb2.AssignJobs(assignments=[owners]))
    return machine


def roles(assignment: session_pb2.Assignment) -> dict[int, tuple[int, str, int]]:
    """Return the role, handoff target and move id of each shard."""
    return {entry.shard.id: (entry.role, entry.handoff_to, entry.move_id) for entry in assignment.shards}


def test_assignment_lists_roles_epochs_and_job_ranks() -> None:
    """A worker learns its role in each of its shards, and its rank for each of its jobs."""
    machine = make_machine()
    assignment = build_assignment(machine.state, "w2")
    assert assignment.generation == machine.state.index
    assert roles(assignment) == {
        1: (session_pb2.REPLICA_ROLE_IN_SYNC, "", 0),
        2: (session_pb2.REPLICA_ROLE_PRIMARY, "", 0),
    }
    assert [entry.shard.epoch for entry in assignment.shards] == [1, 1]
    assert assignment.shards[1].shard.hi == 0
    assert [(job.job_id, job.rank) for job in assignment.jobs] == [("j", 2)]
    assert [job.rank for job in build_assignment(machine.state, "w1").jobs] == [0]


def test_an_unknown_worker_holds_nothing() -> None:
    """An unknown worker gets an empty assignment with a generation."""
    machine = make_machine()
    assignment = build_assignment(machine.state, "w9")
    assert (list(assignment.shards), list(assignment.jobs)) == ([], [])
    assert assignment.generation == machine.state.index


def test_cutover_after_a_direct_handoff_is_not_urgent() -> None:
    """A cutover after a direct handoff may be batched; one made without the old primary's confirmation is urgent."""
    machine = make_machine()
    move = machine.start_move(1, "w1", "w3", types_pb2.MOVE_KIND_BALANCE)
    promote = command_pb2.PromoteReplica(move_id=move, expected_epoch=machine.shard(1).epoch)
    assert not is_urgent(machine.accept(promote_replica=promote).changes)
    handed_over = command_pb2.CutOver(move_id=move, expected_epoch=machine.shard(1).epoch, removes_source=True)
    assert not is_urgent(machine.accept(cut_over=handed_over).changes)
    assert machine.shard(1).in_sync == ("w2", "w3")
    move = machine.start_move(2, "w2", "w3", types_pb2.MOVE_KIND_TRANSFER)
    decided = command_pb2.CutOver(move_id=move, expected_epoch=machine.shard(2).epoch)
    assert is_urgent(machine.accept(cut_over=decided).changes)


def test_a_move_shows_as_joining_then_as_hand_off() -> None:
    """The target first appears as joining; then every replica learns the handoff target and the move id."""
    machine = make_machine()
    move = machine.start_move(1, "w1", "w3", types_pb2.MOVE_KIND_BALANCE)
    assert roles(build_assignment(machine.state, "w3"))[1] == (session_pb2.REPLICA_ROLE_JOINING, "", move)
    assert roles(build_assignment(machine.state, "w1"))[1] == (session_pb2.REPLICA_ROLE_PRIMARY, "", move)
    promote = command_pb2.PromoteReplica(move_id=move, expected_epoch=machine.shard(1).epoch)
    machine.accept(promote_replica=promote)
    assert roles(build_assignment(machine.state, "w1"))[1] == (session_pb2.REPLICA_ROLE_PRIMARY, "w3", move)
    assert roles(build_assignment(machine.state, "w3"))[1] == (session_pb2.REPLICA_ROLE_IN_SYNC, "w3", move)
    assert roles(build_assignment(machine.state, "w2"))[1] == (session_pb2.REPLICA_ROLE_IN_SYNC, "w3", move)


def test_transfer_notifies_its_workers_without_a_shard_change() -> None:
    """Starting a transfer changes only a move, but the primary must still be notified."""
    machine = make_machine()
    index = AssignmentIndex(machine.state)
    command = command_pb2.StartMove(
        shard_id=1, source="w1", target="w2", kind=types_pb2.MOVE_KIND_TRANSFER, expected_epoch=1
    )
    transition = machine.accept(start_move=command)
    assert index.take(transition.state, transition.changes) == {"w1", "w2"}
    assert roles(build_assignment(machine.state, "w1", index))[1][1] == "w2"


def test_launches_change_no_assignment() -> None:
    """A launch moves the job's watermark but changes no assignment."""
    machine = make_machine()
    index = AssignmentIndex(machine.state)
    launch = command_pb2.CommitLaunch(job_id="j", worker="w1", trigger=types_pb2.LAUNCH_TRIGGER_MANUAL)
    transition = machine.accept(commit_launch=launch)
    assert index.take(transition.state, transition.changes) == set()


def test_losing_a_shard_raises_the_generation() -> None:
    """A worker that no longer holds a shard is told so under a higher generation."""
    machine = make_machine()
    index = AssignmentIndex(machine.state)
    before = build_assignment(machine.state, "w2", index)
    transition = machine.accept(suspect_node=command_pb2.SuspectNode(node_id="w2", incarnation="1"))
    assert "w2" in index.take(transition.state, transition.changes)
    after = build_assignment(machine.state, "w2", index)
    assert after.generation > before.generation
    assert list(after.shards) == []
    assert index.holds_nothing("w2")


def test_split_seals_the_primary_and_names_the_parent() -> None:
    """Only the primary is told to seal; every replica learns the parent of the halves."""
    machine = make_machine()
    index = AssignmentIndex(machine.state)
    transition = machine.accept(split_shard=command_pb2.SplitShard(shard_id=1))
    assert index.take(transition.state, transition.changes) == {"w1", "w2"}
    seals = {name: build_assignment(machine.state, name, index).shards[0].seal for name in ("w1", "w2")}
    assert seals == {"w1": True, "w2": False}
    epochs = [machine.shard(1).epoch]
    move_id = transition.result.applied.move_id
    transition = machine.accept(
        finish_split_merge=command_pb2.FinishSplitMerge(move_id=move_id, expected_epochs=epochs)
    )
    assert index.take(transition.state, transition.changes) == {"w1", "w2"}
    halves = [entry for entry in build_assignment(machine.state, "w2", index).shards if entry.shard.id > 2]
    assert [(list(entry.parents), entry.initialized, entry.seal) for entry in halves] == [([1], True, False)] * 2


def test_replicas_are_notified_of_shard_initialization() -> None:
    """Replicas learn that the shard is initialized, without a new epoch."""
    machine = MachineDriver()
    machine.bootstrap()
    machine.add_worker("w1")
    machine.assign(3, "w1", is_initialized=False)
    index = AssignmentIndex(machine.state)
    assert not build_assignment(machine.state, "w1", index).shards[0].initialized
    initialized = command_pb2.InitializeShards(shards=[command_pb2.InitializeShards.Initialized(shard_id=3, epoch=1)])
    transition = machine.accept(initialize_shards=initialized)
    assert index.take(transition.state, transition.changes) == {"w1"}
    assert build_assignment(machine.state, "w1", index).shards[0].initialized


def test_assignment_includes_peer_addresses() -> None:
    """An assignment lists all peers, including joining ones, and is resent when an address changes."""
    machine = make_machine()
    index = AssignmentIndex(machine.state)

    def peers(name: str) -> list[tuple[str, str]]:
        return [(peer.node_id, peer.grpc_address) for peer in build_assignment(machine.state, name, index).peers]

    assert peers("w1") == [("w2", "w2:1")]
    assert peers("w2") == [("w1", "w1:1"), ("w3", "w3:1")]
    moved = types_pb2.Node(id="w3", incarnation="1", weight=1.0, grpc_address="w3:9")
    transition = machine.accept(register_node=command_pb2.RegisterNode(node=moved))
    assert index.take(transition.state, transition.changes) == {"w2", "w3"}
    assert peers("w2") == [("w1", "w1:1"), ("w3", "w3:9")]


def test_copy_rate_change_reaches_every_worker() -> None:
    """A change at run time reaches every worker."""
    machine = make_machine()
    index = AssignmentIndex(machine.state)
    settings = types_pb2.Settings(replicas=2, copy_bytes_per_s=1_000_000)
    transition = machine.accept(change_settings=command_pb2.ChangeSettings(settings=settings))
    assert index.take(transition.state, transition.changes) == {"w1", "w2", "w3"}
    assert build_assignment(machine.state, "w1", index).copy_bytes_per_s == 1_000_000
