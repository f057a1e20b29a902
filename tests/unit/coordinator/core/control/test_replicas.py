"""The replicas controller: it initializes new shards and drops failing replicas, but never the last copy."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.config.settings import MoveSettings
from coordinator.common.model.errors import NoLeader
from coordinator.core.control.interface import Applied, Propose, ReplicasReported
from coordinator.core.control.shards.replicas import BATCH_DELAY_S, BATCH_INTERVAL_S, SUCCESSOR_POLL_S, ReplicaControl
from coordinator.core.control.shards.reports import FailoverHints
from tests.support.drivers.control import ControlDriver, only, operations, report
from tests.support.drivers.machine import MachineDriver

ACCEPTED = session_pb2.REPLICA_PROGRESS_ACCEPTED
LOST = session_pb2.REPLICA_PROGRESS_LOST

REPLICA_WAIT_S = 30.0


class Scene(ControlDriver):
    """Three workers; every shard is on all of them, w1 is primary."""

    def __init__(self, shards: int = 2, is_initialized: bool = True) -> None:
        machine = MachineDriver()
        machine.bootstrap(shards=shards, replicas=3)
        for name in ("w1", "w2", "w3"):
            machine.add_worker(name)
        for shard_id in range(1, shards + 1):
            machine.assign(shard_id, "w1", "w2", "w3", is_initialized=is_initialized)
        super().__init__(machine)
        self.begin()

    def begin(self) -> None:
        """Simulate a new leader that has received no reports."""
        self.reports = type(self.reports)()
        self.heard = frozenset(self.machine.state.nodes)
        self.extra_lag_s: dict[str, float] = {}
        self.cuts: set[frozenset[str]] = set()
        self.replicas = ReplicaControl(
            self.machine.state,
            self.reports,
            self.tokens,
            self.now,
            lambda now: self.heard,
            replica_wait_s=REPLICA_WAIT_S,
            cuts=lambda now: self.cuts,
            extra_lag_s=lambda now, name: self.extra_lag_s.get(name, 0),
        )
        self.controller = self.replicas

    def all_say(self, name: str, progress: session_pb2.ReplicaProgress.ValueType = ACCEPTED) -> list[str]:
        """Send a worker's reports for all shards and return the operations committed."""
        said = tuple(
            session_pb2.ReplicaReport(shard_id=shard.id, epoch=shard.epoch, progress=progress)
            for shard in self.machine.state.shards.values()
        )
        return operations(self.settle(self.tell(ReplicasReported(1, name, said))))

    def says(self, name: str, progress: session_pb2.ReplicaProgress.ValueType, lagging: str = "") -> list[str]:
        """Send a worker's report for shard 1 and return the operations committed."""
        said = report(1, name, 1, self.machine.shard(1).epoch, progress, lagging=lagging)
        return operations(self.settle(self.tell(said)))

    def lose(self, *names: str) -> None:
        """Expire the workers, using the leader's current failover hints."""
        self.heard -= set(names)
        for name in names:
            command = command_pb2.Command(expire_node=command_pb2.ExpireNode(node_id=name, incarnation="1"))
            wishes = FailoverHints(self.reports, MoveSettings(), successors_max=1)
            wishes.fill(command, self.machine.state, (1,), name, self.heard, is_crash=False)
            self.settle(self.run(expire_node=command.expire_node))

    def is_back(self, name: str, last: int = 0, lagging: str = "") -> list[str]:
        """Report an unconfirmed store of shard 1 and return the operations committed."""
        epoch = self.machine.shard(1).epoch
        said = report(1, name, 1, epoch, ACCEPTED, lagging=lagging, last_sequence=last, is_unconfirmed=True)
        return operations(self.settle(self.tell(said)))


def test_a_new_cluster_is_initialized_by_one_command() -> None:
    """256 shards whose replicas all report are initialized at once, and only when the last replica has."""
    scene = Scene(shards=256, is_initialized=False)
    assert scene.all_say("w1") == scene.all_say("w2") == []
    assert scene.advance(1.0) == []
    assert scene.all_say("w3") == []
    assert operations(scene.settle(scene.advance(BATCH_DELAY_S))) == ["initialize_shards"]
    assert all(shard.is_initialized for shard in scene.machine.state.shards.values())
    assert scene.settle(scene.advance(1.0)) == []
    assert scene.next_wake is None


def test_slow_store_reports_are_batched() -> None:
    """Reports that trickle in cost one command per batch interval, not one per shard."""
    scene = Scene(shards=60, is_initialized=False)
    scene.all_say("w1")
    scene.all_say("w2")
    commands = []
    for shard_id in range(1, 61):
        said = scene.tell(report(1, "w3", shard_id, scene.machine.shard(shard_id).epoch, ACCEPTED))
        commands += operations(scene.settle([*said, *scene.advance(0.02)]))
    commands += operations(scene.settle(scene.advance(BATCH_INTERVAL_S)))
    assert all(shard.is_initialized for shard in scene.machine.state.shards.values())
    assert len(commands) <= 60 * 0.02 / BATCH_INTERVAL_S + 2


def test_new_leader_initializes_shards_from_resent_reports() -> None:
    """Initialization does not depend on the previous leader's memory."""
    scene = Scene(is_initialized=False)
    scene.all_say("w1")
    scene.begin()
    for name in ("w1", "w2", "w3"):
        scene.all_say(name)
    assert operations(scene.settle(scene.advance(BATCH_DELAY_S))) == ["initialize_shards"]


def test_replica_without_a_store_blocks_initialization_until_dropped() -> None:
    """An initial replica without a store blocks the shard until it is dropped; then the others initialize it."""
    scene = Scene(shards=1, is_initialized=False)
    scene.all_say("w1")
    scene.all_say("w2")
    assert scene.all_say("w3", LOST) == ["drop_replica"]
    scene.all_say("w1")
    scene.all_say("w2")
    assert operations(scene.settle(scene.advance(BATCH_DELAY_S))) == ["initialize_shards"]


def test_lag_report_before_the_cutover_applies_after_it() -> None:
    """A lag report that the new primary sends once, before its epoch is committed, takes effect after the cutover."""
    scene = Scene(shards=1)
    move_id = scene.machine.start_move(1, "w1", "w2", types_pb2.MOVE_KIND_TRANSFER)
    scene.begin()
    epoch = scene.machine.shard(1).epoch
    assert scene.settle(scene.tell(report(1, "w2", 1, epoch + 1, ACCEPTED, lagging="w3"))) == []
    cut_over = command_pb2.CutOver(move_id=move_id, expected_epoch=epoch)
    assert operations(scene.settle(scene.run(cut_over=cut_over))) == ["drop_replica"]
    assert scene.machine.shard(1).in_sync == ("w1", "w2")


def test_batched_changes_may_name_a_removed_worker() -> None:
    """A batch of changes may name a former primary that is no longer a worker."""
    scene = Scene(shards=1)
    machine = scene.machine
    drop = command_pb2.DropReplica(shard_id=1, expected_epoch=machine.shard(1).epoch, node_id="w3", reason="test")
    changes = [*machine.accept(drop_replica=drop).changes]
    changes += machine.accept(expire_node=command_pb2.ExpireNode(node_id="w1", incarnation="1")).changes
    changes += machine.accept(remove_node=command_pb2.RemoveNode(node_id="w1")).changes
    assert "w1" not in machine.state.nodes
    assert scene.tell(Applied(machine.state, tuple(changes))) == []


def test_split_parents_are_cleared_once_all_replicas_have_stores() -> None:
    """The parents of a split are cleared once every replica reports stores for the halves."""
    scene = Scene(shards=1)
    move_id = scene.machine.accept(split_shard=command_pb2.SplitShard(shard_id=1)).result.applied.move_id
    halves = scene.machine.finish_split_merge(move_id)
    scene.begin()
    for name in ("w1", "w2", "w3"):
        scene.all_say(name)
    assert operations(scene.settle(scene.advance(BATCH_DELAY_S))) == ["initialize_shards"]
    assert [scene.machine.shard(shard_id).parents for shard_id in halves] == [(), ()]


def test_lagging_replica_is_dropped() -> None:
    """Only the primary's report for the current epoch drops a replica."""
    scene = Scene()
    assert scene.says("w2", ACCEPTED, lagging="w3") == []
    assert scene.tell(report(1, "w1", 1, scene.machine.shard(1).epoch - 1, ACCEPTED, lagging="w3")) == []
    assert scene.says("w1", ACCEPTED, lagging="w3") == ["drop_replica"]
    shard = scene.machine.shard(1)
    assert (shard.primary, shard.in_sync, shard.absent) == ("w1", ("w1", "w2"), ("w3",))


def test_a_primary_that_is_cut_off_is_dropped_instead_of_its_replicas() -> None:
    """It accuses them, but they reach each other."""
    scene = Scene()
    scene.cuts = {frozenset(("w1", "w2")), frozenset(("w1", "w3"))}
    assert scene.says("w2", ACCEPTED) == scene.says("w3", ACCEPTED) == []
    assert scene.says("w1", ACCEPTED, lagging="w3") == ["drop_replica"]
    shard = scene.machine.shard(1)
    assert (shard.primary, shard.in_sync, shard.absent) == ("w2", ("w2", "w3"), ("w1",))


def test_primary_that_lost_its_data_is_replaced() -> None:
    """The replica with the longest log becomes primary."""
    scene = Scene()
    epoch = scene.machine.shard(1).epoch
    scene.tell(report(1, "w2", 1, epoch, ACCEPTED, last_sequence=7))
    scene.tell(report(1, "w3", 1, epoch, ACCEPTED, last_sequence=9))
    assert scene.says("w1", LOST) == ["drop_replica"]
    assert scene.machine.shard(1).primary == "w3"


def test_the_last_copy_stays() -> None:
    """The last replica is not dropped, even if it reports its copy as lost."""
    scene = Scene()
    scene.says("w1", ACCEPTED, lagging="w2")
    scene.says("w1", ACCEPTED, lagging="w3")
    assert scene.says("w1", LOST) == []
    assert scene.machine.shard(1).in_sync == ("w1",)


def test_released_shard_gets_a_primary_once_a_replica_serves() -> None:
    """The other replica takes over once it serves, is responsive, and has reported its copy."""
    scene = Scene(shards=1)
    rules = command_pb2.LossRules(quarantine_workers=2, quarantine_window_ms=60_000)
    for name in ("w1", "w2", "w3"):
        scene.settle(scene.run(suspect_node=command_pb2.SuspectNode(node_id=name, incarnation="1", loss=rules)))
    assert scene.machine.shard(1).quarantine
    scene.settle(scene.run(release_shard=command_pb2.ReleaseShard(shard_id=1)))
    assert (scene.machine.shard(1).primary, scene.machine.shard(1).in_sync) == ("w2", ("w2", "w3"))
    scene.heard = frozenset()
    scene.settle(scene.run(activate_node=command_pb2.ActivateNode(node_id="w3", incarnation="1")))
    assert scene.says("w3", ACCEPTED) == []
    scene.heard = frozenset({"w3"})
    assert operations(scene.settle(scene.advance(SUCCESSOR_POLL_S))) == ["drop_replica"]
    assert (scene.machine.shard(1).primary, scene.machine.shard(1).in_sync) == ("w3", ("w3",))


def test_first_returning_replica_waits_once_for_another() -> None:
    """Neither expiry nor lag reports drop the other replicas during the wait; afterwards each is dropped at once."""
    scene = Scene(shards=1)
    scene.is_back("w2")
    scene.lose("w1", "w3")
    assert scene.is_back("w2") == []
    assert scene.advance(REPLICA_WAIT_S - 1.0) == []
    assert scene.machine.shard(1).in_sync == ("w1", "w2", "w3")
    assert scene.replicas.problems()[0].text.startswith("w2 is the first one back for 1 of its shards")
    assert operations(scene.settle(scene.advance(1.1))) == ["drop_replica"]
    assert scene.is_back("w2", lagging="w3") == ["drop_replica"]
    assert (scene.machine.shard(1).in_sync, scene.replicas.problems()) == (("w2",), ())


def test_longer_log_wins_between_two_returning_replicas() -> None:
    """The longer log wins, whichever replica came back first."""
    scene = Scene(shards=1)
    scene.lose("w1")
    assert scene.is_back("w2", last=3) == []
    assert scene.is_back("w3", last=9) == ["drop_replica"]
    assert scene.machine.shard(1).primary == "w3"


def test_unconfirmed_primary_cannot_drop_replicas() -> None:
    """An unconfirmed primary cannot drop replicas, but one that reports its own copy lost is dropped at once."""
    scene = Scene(shards=1)
    assert scene.is_back("w1", lagging="w2 w3") == []
    assert scene.says("w3", LOST) == ["drop_replica"]
    assert scene.is_back("w1", lagging="w2") == []
    assert scene.says("w1", ACCEPTED, lagging="w2") == ["drop_replica"]


def test_longer_log_wins_even_if_returning_replicas_are_partitioned() -> None:
    """After the wait, the primary is dropped, not the replica that it reports as lagging."""
    scene = Scene(shards=1)
    scene.says("w3", LOST)
    assert scene.is_back("w1", last=3, lagging="w2") == scene.is_back("w2", last=900) == []
    scene.settle(scene.advance(REPLICA_WAIT_S + 0.1))
    assert scene.machine.shard(1).in_sync == ("w2",)


def test_confirmed_primary_drops_replicas_without_waiting() -> None:
    """A confirmed primary drops a replica at once, even if another is unconfirmed and silent."""
    scene = Scene(shards=1)
    scene.is_back("w3")
    scene.heard -= {"w3"}
    assert scene.says("w1", ACCEPTED, lagging="w2") == ["drop_replica"]


def test_a_drop_that_failed_is_proposed_again() -> None:
    """A failed drop is retried after a pause, with at most one in flight."""
    scene = Scene()
    first = scene.tell(report(1, "w1", 1, scene.machine.shard(1).epoch, ACCEPTED, lagging="w3"))
    assert operations(first) == ["drop_replica"]
    assert scene.advance(0.05) == []
    assert scene.fail(only(first, Propose)[0], NoLeader("nobody leads")) == []
    assert operations(scene.settle(scene.advance(0.2))) == ["drop_replica"]


def test_successor_hints_accompany_commands_that_remove_a_worker() -> None:
    """Hints are added only where the longest log is not the default successor, up to the command's limit."""
    scene = Scene(shards=4)
    for shard_id, furthest in ((1, "w3"), (2, "w2"), (3, "w3"), (4, "w3")):
        epoch = scene.machine.shard(shard_id).epoch
        scene.tell(report(1, furthest, shard_id, epoch, ACCEPTED, last_sequence=9))
    command = command_pb2.Command(suspect_node=command_pb2.SuspectNode(node_id="w1", incarnation="1"))
    wishes = FailoverHints(scene.reports, MoveSettings(), successors_max=2)
    wishes.fill(command, scene.machine.state, (1, 2, 3, 4), "w1", scene.heard, is_crash=True)
    assert dict(command.suspect_node.loss.successors) == {1: "w3", 3: "w3"}
    assert command.suspect_node.loss.quarantine_workers == 3
    clean = command_pb2.Command(expire_node=command_pb2.ExpireNode(node_id="w1", incarnation="1"))
    wishes.fill(clean, scene.machine.state, (), "w1", scene.heard, is_crash=False)
    assert clean.expire_node.loss.quarantine_workers == 0


@pytest.mark.parametrize("slow", ["w1", "w2"])
def test_a_report_of_lag_must_stand_if_either_worker_is_slow(slow: str) -> None:
    """A replica that catches up meanwhile stays, and the next report waits anew."""
    scene = Scene()
    scene.extra_lag_s[slow] = 6
    assert scene.says("w1", ACCEPTED, lagging="w2") == []
    assert scene.advance(5) == []
    assert scene.says("w1", ACCEPTED) == scene.says("w1", ACCEPTED, lagging="w2") == []
    assert scene.advance(5) == []
    assert operations(scene.settle(scene.advance(1))) == ["drop_replica"]
    assert scene.machine.shard(1).in_sync == ("w1", "w3")
