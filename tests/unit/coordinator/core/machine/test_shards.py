"""The state machine for shards with data: initialization, replica loss, failover, quarantine, split and merge."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import MoveKind, MovePhase
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.placement.planner import Planner
from tests.support.drivers.machine import MachineDriver

STRICT = command_pb2.LossRules(quarantine_workers=3, quarantine_window_ms=60_000)


def cluster(
    workers: str = "abcd", replicas: str = "abc", shards: int = 4, held: tuple[int, ...] = (1, 2)
) -> MachineDriver:
    """Return a cluster with the `held` shards on the same workers."""
    driver = MachineDriver()
    driver.bootstrap(shards=shards, replicas=len(replicas))
    for name in workers:
        driver.add_worker(name)
    for shard_id in held:
        driver.assign(shard_id, *replicas)
    return driver


def suspect(driver: MachineDriver, name: str, rules: command_pb2.LossRules | None = None) -> None:
    driver.accept(suspect_node=command_pb2.SuspectNode(node_id=name, incarnation="1", loss=rules))


def hear(driver: MachineDriver, name: str) -> None:
    driver.accept(activate_node=command_pb2.ActivateNode(node_id=name, incarnation="1"))


def drop(driver: MachineDriver, name: str, successor: str = "") -> command_pb2.DropReplica:
    return command_pb2.DropReplica(
        shard_id=1, expected_epoch=driver.shard(1).epoch, node_id=name, reason="test", successor=successor
    )


def split(driver: MachineDriver, shard_id: int = 1) -> int:
    command = command_pb2.SplitShard(shard_id=shard_id)
    return driver.accept(split_shard=command).result.applied.move_id


def merge(driver: MachineDriver) -> int:
    command = command_pb2.MergeShards(lower_shard_id=1, upper_shard_id=2)
    return driver.accept(merge_shards=command).result.applied.move_id


class TestInitialization:
    """Nothing is served, moved or counted as lost until every initial replica has its store."""

    def test_only_reports_for_the_current_epoch_count(self) -> None:
        """A report from an older epoch does not initialize the shard."""
        driver = cluster()
        driver.assign(3, "a", "b", is_initialized=False)
        suspect(driver, "b")
        old = command_pb2.InitializeShards(shards=[command_pb2.InitializeShards.Initialized(shard_id=3, epoch=1)])
        driver.accept(initialize_shards=old)
        assert not driver.shard(3).is_initialized
        driver.form(3)
        assert driver.shard(3).is_initialized
        assert driver.shard(3).epoch == 2

    def test_uninitialized_shard_does_not_move(self) -> None:
        """A shard cannot move while it is initializing."""
        driver = cluster()
        driver.assign(3, "a", "b", is_initialized=False)
        move = command_pb2.StartMove(
            shard_id=3, target="c", kind=types_pb2.MOVE_KIND_REPAIR, expected_epoch=driver.shard(3).epoch
        )
        assert "still initializing" in driver.refuse(start_move=move).message


class TestLosses:
    """A replica leaves, another takes over, and the last one stays."""

    def test_a_dropped_replica_keeps_its_place(self) -> None:
        """A lagging replica leaves the in-sync set at a new epoch but keeps its placement."""
        driver = cluster()
        driver.accept(drop_replica=drop(driver, "b"))
        shard = driver.shard(1)
        assert (shard.primary, shard.in_sync, shard.absent, shard.epoch) == ("a", ("a", "c"), ("b",), 2)

    @pytest.mark.parametrize("lost", ["", "b"])
    def test_aborted_move_keeps_a_target_that_is_needed(self, lost: str) -> None:
        """An aborted move removes its in-sync target, unless the target replaces a replica lost meanwhile."""
        driver = cluster("abc", "ab")
        move_id = driver.start_move(1, "a", "c", types_pb2.MOVE_KIND_BALANCE)
        promote = command_pb2.PromoteReplica(move_id=move_id, expected_epoch=driver.shard(1).epoch)
        driver.accept(promote_replica=promote)
        if lost:
            suspect(driver, lost)
        driver.accept(abort_move=command_pb2.AbortMove(move_id=move_id))
        shard = driver.shard(1)
        assert (shard.primary, shard.in_sync, shard.absent) == ("a", ("a", "c") if lost else ("a", "b"), ())

    def test_primary_without_data_is_replaced_by_its_successor(self) -> None:
        """The leader's successor hint is followed, unless it names an ineligible worker."""
        driver = cluster()
        driver.accept(drop_replica=drop(driver, "a", successor="c"))
        assert driver.shard(1).primary == "c"
        driver = cluster()
        driver.accept(drop_replica=drop(driver, "a", successor="d"))
        assert driver.shard(1).primary == "b"

    def test_last_replica_is_never_dropped(self) -> None:
        """The last replica of a shard cannot be dropped."""
        driver = cluster(replicas="ab")
        driver.accept(drop_replica=drop(driver, "b"))
        assert "last copy" in driver.refuse(drop_replica=drop(driver, "a")).message
        stale = command_pb2.DropReplica(shard_id=1, expected_epoch=1, node_id="a")
        assert driver.refuse(drop_replica=stale).code == command_pb2.REFUSAL_CODE_STALE

    def test_replica_with_the_longest_log_takes_over(self) -> None:
        """The leader's successor hints choose the new primary of each shard."""
        driver = cluster()
        suspect(driver, "a", command_pb2.LossRules(successors={1: "c", 2: "nobody"}))
        assert (driver.shard(1).primary, driver.shard(2).primary) == ("c", "b")

    def test_move_keeps_the_source_while_the_shard_has_no_primary(self) -> None:
        """After a power cut, a moved shard keeps its old copy until the new primary is back."""
        driver = cluster(replicas="a")
        move_id = driver.start_move(1, "a", "b", types_pb2.MOVE_KIND_BALANCE)
        epoch = driver.shard(1).epoch
        driver.accept(promote_replica=command_pb2.PromoteReplica(move_id=move_id, expected_epoch=epoch))
        driver.accept(cut_over=command_pb2.CutOver(move_id=move_id, expected_epoch=epoch + 1))
        suspect(driver, "b", command_pb2.LossRules(excluded=["a"]))
        assert (driver.shard(1).primary, driver.shard(1).in_sync) == ("b", ("a", "b"))
        remove = command_pb2.RemoveReplica(move_id=move_id, expected_epoch=epoch + 2)
        assert "until b serves" in driver.refuse(remove_replica=remove).message
        hear(driver, "b")
        driver.accept(remove_replica=remove)
        assert driver.shard(1).in_sync == ("b",)

    @pytest.mark.parametrize("loss", ["suspect", "down", "restarted"])
    def test_a_process_never_serves_in_its_predecessors_epoch(self, loss: str) -> None:
        """Without a failover, a shard's epoch increases when its primary's process ends, and only then."""
        driver = cluster(replicas="a")
        if loss == "suspect":
            suspect(driver, "a")
        elif loss == "down":
            driver.accept(expire_node=command_pb2.ExpireNode(node_id="a", incarnation="1"))
        else:
            driver.add_worker("a", incarnation="2")
        shard = driver.shard(1)
        assert (shard.primary, shard.in_sync) == ("a", ("a",))
        assert shard.epoch == (1 if loss == "suspect" else 2)

    def test_reserved_epoch_is_skipped_after_a_worker_restart(self) -> None:
        """The epoch reserved for the next primary is skipped once that worker restarts."""
        driver = cluster(replicas="a")
        move_id = driver.start_move(1, "a", "b", types_pb2.MOVE_KIND_BALANCE)
        promote = command_pb2.PromoteReplica(move_id=move_id, expected_epoch=driver.shard(1).epoch)
        driver.accept(promote_replica=promote)
        epoch = driver.shard(1).epoch
        suspect(driver, "a", command_pb2.LossRules(excluded=["b"]))
        assert driver.shard(1).epoch == epoch
        driver.add_worker("b", incarnation="2")
        shard = driver.shard(1)
        assert (shard.primary, shard.in_sync, shard.epoch) == ("a", ("a", "b"), epoch + 2)

    def test_reserved_epoch_is_skipped_after_the_worker_is_marked_down(self) -> None:
        """The reserved epoch is skipped even if that worker was marked down, since its peers may have heard it."""
        driver = cluster()
        driver.start_move(1, "a", "b", types_pb2.MOVE_KIND_TRANSFER)
        epoch = driver.shard(1).epoch
        for name in "bca":
            loss = command_pb2.LossRules(excluded="abc")
            driver.accept(expire_node=command_pb2.ExpireNode(node_id=name, incarnation="1", loss=loss))
        down = driver.shard(1)
        assert (down.primary, down.in_sync) == ("a", ("a", "b", "c"))
        assert down.epoch > epoch
        driver.add_worker("c", incarnation="2")
        assert driver.shard(1).epoch == down.epoch
        driver.add_worker("b", incarnation="2")
        assert driver.shard(1).epoch == down.epoch + 2

    def test_a_restart_before_the_admission_counts_too(self) -> None:
        """A worker that restarts twice before it is admitted gets a new epoch each time."""
        driver = cluster(replicas="a")
        for incarnation in ("2", "3"):
            node = types_pb2.Node(id="a", incarnation=incarnation, weight=1.0)
            driver.accept(register_node=command_pb2.RegisterNode(node=node))
        assert driver.shard(1).epoch == 3


class TestQuarantine:
    """A shard that crashes one worker after another is not given to any more workers."""

    def test_quarantined_shard_does_not_fail_over(self) -> None:
        """After the third lost primary the shard neither fails over nor moves, although a replica could serve."""
        driver = cluster("abcd", "abcd", held=(1,))
        for name in "abc":
            suspect(driver, name, STRICT)
        shard = driver.shard(1)
        assert (shard.primary, shard.in_sync) == ("c", ("c", "d"))
        assert "a, b, c" in shard.quarantine
        move = command_pb2.StartMove(
            shard_id=1, source="c", target="d", kind=types_pb2.MOVE_KIND_TRANSFER, expected_epoch=shard.epoch
        )
        assert "quarantine" in driver.refuse(start_move=move).message
        assert "quarantine" in driver.refuse(split_shard=command_pb2.SplitShard(shard_id=1)).message
        assert "quarantine" in driver.refuse(drop_replica=drop(driver, "c")).message

    def test_quarantined_shard_is_repaired_only_on_former_replicas(self) -> None:
        """A quarantined shard may be repaired on a restarted replica, but not on a new worker."""
        driver = cluster("abcde", "abcd", held=(1,))
        for name in "abc":
            suspect(driver, name, STRICT)
        for name in "cd":
            node = types_pb2.Node(id=name, incarnation="2", weight=1.0)
            driver.accept(register_node=command_pb2.RegisterNode(node=node))
            driver.accept(activate_node=command_pb2.ActivateNode(node_id=name, incarnation="2"))
        assert (driver.shard(1).in_sync, bool(driver.shard(1).quarantine)) == (("c",), True)
        plan = Planner(PlacementSettings()).plan(driver.state, driver.state.time_ms)
        assert [(move.kind, move.target) for move in plan.moves if move.shard_id == 1] == [(MoveKind.REPAIR, "d")]
        move = command_pb2.StartMove(
            shard_id=1, target="e", kind=types_pb2.MOVE_KIND_REPAIR, expected_epoch=driver.shard(1).epoch
        )
        assert "quarantine" in driver.refuse(start_move=move).message
        move.target = "d"
        driver.accept(start_move=move)

    def test_losing_workers_with_identical_shards_quarantines_none(self) -> None:
        """No shard is quarantined when workers with the same shards fail one by one, as in a power failure."""
        driver = cluster("abcd", "abcd")
        for name in "abc":
            suspect(driver, name, STRICT)
        assert [driver.shard(shard_id).primary for shard_id in (1, 2)] == ["d", "d"]

    def test_unrelated_loss_does_not_quarantine_a_shard(self) -> None:
        """A serving shard is not quarantined by an unrelated loss, even after the losses that cleared it expire."""
        driver = cluster("abcdef", "abcd", held=(1,))
        driver.assign(2, "e", "d")
        for name in "eabc":
            suspect(driver, name, STRICT)
        assert not driver.shard(1).quarantine
        for _ in range(57):
            driver.accept(barrier=command_pb2.Barrier())
        suspect(driver, "f", STRICT)
        assert (driver.shard(1).primary, driver.shard(1).quarantine) == ("d", "")

    def test_losses_blamed_on_one_shard_do_not_count_for_others(self) -> None:
        """Losses attributed to one shard do not count against others, and each process is counted once."""
        driver = cluster("abcd", "abcd", held=(1,))
        driver.assign(2, "a", "d")
        for name in "abc":
            suspect(driver, name, STRICT)
            driver.accept(expire_node=command_pb2.ExpireNode(node_id=name, loss=STRICT))
        assert [lost.node_id for lost in driver.shard(1).lost_primaries] == ["a", "b", "c"]
        assert driver.shard(1).quarantine
        assert driver.shard(2).lost_primaries == ()

    def test_loss_of_a_worker_without_primaries_is_ignored(self) -> None:
        """Losing a worker without primaries clears no shard, and the quarantine reason does not mention it."""
        driver = cluster("abcde", "abcd", held=(1,))
        for name in "eabc":
            suspect(driver, name, STRICT)
        assert driver.shard(1).quarantine == "every primary lost within 60 s was serving this shard: a, b, c"

    def test_release_promotes_a_serving_replica(self) -> None:
        """A release ends the quarantine, promotes a serving replica, and forgets the losses."""
        driver = cluster("abcd", "abcd", held=(1,))
        for name in "abc":
            suspect(driver, name, STRICT)
        driver.accept(release_shard=command_pb2.ReleaseShard(shard_id=1))
        shard = driver.shard(1)
        assert (shard.primary, shard.in_sync, shard.quarantine, shard.lost_primaries) == ("d", ("d",), "", ())
        assert "not in quarantine" in driver.refuse(release_shard=command_pb2.ReleaseShard(shard_id=1)).message

    def test_old_losses_and_losses_of_one_worker_do_not_count(self) -> None:
        """Only different workers within the window count."""
        driver = cluster("abcd", "abcd", held=(1,))
        suspect(driver, "a", STRICT)
        suspect(driver, "b", STRICT)
        for _ in range(61):
            driver.accept(barrier=command_pb2.Barrier())
        suspect(driver, "c", STRICT)
        assert driver.shard(1).primary == "d"
        driver = cluster("abcd", "a")
        for _ in range(4):
            suspect(driver, "a", STRICT)
            driver.accept(expire_node=command_pb2.ExpireNode(node_id="a", loss=STRICT))
            driver.add_worker("a")
        assert not driver.shard(1).quarantine

    def test_loss_without_quarantine_rules_is_not_counted(self) -> None:
        """A command without rules, as after a clean stop, leaves no trace."""
        driver = cluster("abcd", "abcd", held=(1,))
        for name in "abc":
            suspect(driver, name)
        assert (driver.shard(1).primary, driver.shard(1).lost_primaries) == ("d", ())

    def test_false_suspicion_undoes_the_quarantine(self) -> None:
        """A false suspicion is undone, together with the quarantine that it caused."""
        driver = cluster("abcd", "abcd", held=(1,))
        for name in "abc":
            suspect(driver, name, STRICT)
        hear(driver, "c")
        shard = driver.shard(1)
        assert (shard.primary, shard.quarantine) == ("c", "")
        assert [lost.node_id for lost in shard.lost_primaries] == ["a", "b"]

    def test_quarantine_aborts_a_running_move(self) -> None:
        """Quarantine aborts a running move and survives a snapshot."""
        driver = cluster("abcde", "abcd", held=(1,))
        for name in "ab":
            suspect(driver, name, STRICT)
        move_id = driver.start_move(1, "", "e", types_pb2.MOVE_KIND_REPAIR)
        suspect(driver, "c", STRICT)
        assert driver.state.ended_moves[move_id].phase is MovePhase.ABORTED
        assert driver.shard(1).joining == ()
        assert decode_snapshot(encode_snapshot(driver.state)) == driver.state


class TestSplitMerge:
    """Splits and merges of shards that hold data."""

    def test_split_requires_a_seal_first(self) -> None:
        """The shard is unchanged until its seal is reported, and the halves record their parent."""
        driver = cluster()
        move_id = split(driver)
        move = driver.state.moves[move_id]
        assert (move.kind, move.phase, driver.shard(1).epoch) == (MoveKind.SPLIT, MovePhase.HANDOFF, 1)
        lower, upper = driver.finish_split_merge(move_id)
        assert 1 not in driver.state.shards
        for shard_id in (lower, upper):
            shard = driver.shard(shard_id)
            assert (shard.primary, shard.in_sync, shard.epoch) == ("a", ("a", "b", "c"), 2)
            assert (shard.is_initialized, shard.parents) == (True, (1,))
        assert driver.state.ended_moves[move_id].created_shard_ids == (lower, upper)

    def test_parents_are_forgotten_once_every_replica_has_its_store(self) -> None:
        """A shard cannot be split again until it is initialized."""
        driver = cluster()
        lower, _ = driver.finish_split_merge(split(driver))
        assert "still initializing" in driver.refuse(split_shard=command_pb2.SplitShard(shard_id=lower)).message
        driver.form(lower)
        assert driver.shard(lower).parents == ()
        assert split(driver, lower)

    def test_merge_needs_both_seals(self) -> None:
        """A merge waits for both shards, whoever their primaries are, and neither can move meanwhile."""
        driver = cluster()
        transfer = driver.start_move(2, "a", "b", types_pb2.MOVE_KIND_TRANSFER)
        driver.accept(cut_over=command_pb2.CutOver(move_id=transfer, expected_epoch=driver.shard(2).epoch))
        move_id = merge(driver)
        for shard_id in (1, 2):
            again = command_pb2.SplitShard(shard_id=shard_id)
            assert "is moving" in driver.refuse(split_shard=again).message
        one = command_pb2.FinishSplitMerge(move_id=move_id, expected_epochs=[driver.shard(1).epoch])
        assert driver.refuse(finish_split_merge=one).code == command_pb2.REFUSAL_CODE_INVALID
        (joined,) = driver.finish_split_merge(move_id)
        shard = driver.shard(joined)
        assert (shard.primary, shard.epoch, shard.parents) == ("a", 3, (1, 2))

    def test_seal_from_an_older_epoch_is_refused(self) -> None:
        """The command is a compare-and-set on the epoch."""
        driver = cluster()
        move_id = split(driver)
        old = command_pb2.FinishSplitMerge(move_id=move_id, expected_epochs=[driver.shard(1).epoch - 1])
        assert driver.refuse(finish_split_merge=old).code == command_pb2.REFUSAL_CODE_STALE

    @pytest.mark.parametrize("kind", ["split", "merge"])
    @pytest.mark.parametrize("fault", ["abort", "suspect", "restart", "drop"])
    def test_aborted_split_or_merge_resumes_serving(self, kind: str, fault: str) -> None:
        """An aborted split or merge raises every epoch, so that sealed primaries resume serving."""
        driver = cluster()
        move_id = split(driver) if kind == "split" else merge(driver)
        shard_ids = driver.state.moves[move_id].shard_ids
        before = [driver.shard(shard_id).epoch for shard_id in shard_ids]
        if fault == "abort":
            driver.accept(abort_move=command_pb2.AbortMove(move_id=move_id))
        elif fault == "suspect":
            suspect(driver, "b")
        elif fault == "restart":
            driver.add_worker("a", incarnation="2")
        else:
            driver.accept(drop_replica=drop(driver, "b"))
        assert driver.state.ended_moves[move_id].phase is MovePhase.ABORTED
        assert all(driver.shard(shard_id).epoch > epoch for shard_id, epoch in zip(shard_ids, before, strict=True))

    def test_split_is_aborted_when_its_only_replica_is_lost(self) -> None:
        """A split whose only worker is lost is aborted, not left waiting."""
        driver = cluster(replicas="a")
        move_id = split(driver)
        suspect(driver, "a")
        assert driver.state.ended_moves[move_id].phase is MovePhase.ABORTED

    def test_invalid_merge_is_refused_with_the_reason(self) -> None:
        """Shards that are on different workers or still initializing cannot be merged."""
        driver = cluster()
        driver.assign(3, "a", "b")
        other = command_pb2.MergeShards(lower_shard_id=2, upper_shard_id=3)
        assert "same workers" in driver.refuse(merge_shards=other).message
        driver.assign(4, "a", "b", is_initialized=False)
        young = command_pb2.MergeShards(lower_shard_id=3, upper_shard_id=4)
        assert "still initializing" in driver.refuse(merge_shards=young).message

    def test_move_and_split_commands_are_not_interchangeable(self) -> None:
        """Move commands do not apply to a split, and split commands do not apply to a move."""
        driver = cluster()
        move_id, epoch = split(driver), driver.shard(1).epoch
        driver.refuse(cut_over=command_pb2.CutOver(move_id=move_id, expected_epoch=epoch))
        driver.refuse(promote_replica=command_pb2.PromoteReplica(move_id=move_id, expected_epoch=epoch))
        driver.refuse(remove_replica=command_pb2.RemoveReplica(move_id=move_id, expected_epoch=epoch))
        other = driver.start_move(2, "a", "b", types_pb2.MOVE_KIND_TRANSFER)
        driver.refuse(
            finish_split_merge=command_pb2.FinishSplitMerge(move_id=other, expected_epochs=[driver.shard(2).epoch])
        )
        as_move = command_pb2.StartMove(
            shard_id=3, kind=types_pb2.MOVE_KIND_SPLIT, expected_epoch=driver.shard(3).epoch
        )
        assert driver.refuse(start_move=as_move).code == command_pb2.REFUSAL_CODE_INVALID
