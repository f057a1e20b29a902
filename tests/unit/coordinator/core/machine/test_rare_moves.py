"""Moves that meet a second failure, a quarantine, a recovery or a restore."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import MovePhase
from coordinator.core.machine.restoring import base_sequence_at
from coordinator.core.machine.shard_summary import shards_with_problems
from tests.support.drivers.machine import MachineDriver
from tests.unit.coordinator.core.machine.test_shards import cluster, hear, suspect

BALANCE = types_pb2.MOVE_KIND_BALANCE


def step(driver: MachineDriver, move_id: int) -> dict[str, int]:
    return {"move_id": move_id, "expected_epoch": driver.shard(1).epoch}


def removing_b() -> tuple[MachineDriver, int]:
    """Return a cluster in which shard 1 is on a, b and c, and the move that has only b left to remove."""
    driver = cluster(replicas="ab", held=(1,))
    move_id = driver.start_move(1, "b", "c", BALANCE)
    driver.accept(promote_replica=step(driver, move_id))
    assert driver.state.moves[move_id].phase is MovePhase.REMOVING
    return driver, move_id


def quarantine(driver: MachineDriver) -> None:
    """Crash the primary of shard 1 twice, while no other replica may take over."""
    rules = command_pb2.LossRules(quarantine_workers=1, quarantine_window_ms=60_000, excluded=["b", "c"])
    driver.accept(expire_node={"node_id": "a", "incarnation": "1", "loss": rules})
    driver.add_worker("a", incarnation="2")
    driver.accept(expire_node={"node_id": "a", "incarnation": "2", "loss": rules})
    assert driver.shard(1).quarantine


def change_shard(driver: MachineDriver, shard_id: int, **fields: str) -> None:
    shard = replace(driver.shard(shard_id), **fields)  # type: ignore[arg-type]
    driver.state = replace(driver.state, shards=driver.state.shards.set(shard_id, shard))


def test_a_source_that_had_to_take_over_hands_off_before_it_is_removed() -> None:
    driver, move_id = removing_b()
    suspect(driver, "a", command_pb2.LossRules(excluded=["c"]))
    assert (driver.shard(1).primary, driver.state.moves[move_id].phase) == ("b", MovePhase.HANDOFF)
    assert "not removing" in driver.refuse(remove_replica=step(driver, move_id)).message


def test_a_surplus_replica_that_had_to_take_over_stays() -> None:
    driver = cluster(replicas="ab", held=(1,))
    move_id = driver.start_move(1, "b", "", types_pb2.MOVE_KIND_SURPLUS)
    suspect(driver, "a")
    assert (driver.shard(1).in_sync, driver.state.ended_moves[move_id].phase) == (("b",), MovePhase.ABORTED)


def test_a_quarantine_keeps_the_replica_that_a_move_would_remove() -> None:
    driver, move_id = removing_b()
    quarantine(driver)
    assert (driver.shard(1).in_sync, driver.state.ended_moves[move_id].phase) == (("a", "b", "c"), MovePhase.ABORTED)


def test_a_quarantine_keeps_its_worker_and_ends_without_a_failover_if_that_is_back() -> None:
    driver = cluster(replicas="ab", held=(1,))
    quarantine(driver)
    assert "shards release 1" in driver.refuse(remove_node={"node_id": "a"}).message
    driver.add_worker("a", incarnation="3")
    driver.accept(release_shard={"shard_id": 1})
    assert (driver.shard(1).primary, driver.shard(1).quarantine) == ("a", "")


def test_a_suspect_that_answers_again_no_longer_counts_towards_a_quarantine() -> None:
    """It has stayed the primary, because it has the only replica."""
    driver = cluster(replicas="a", held=(1,))
    suspect(driver, "a", command_pb2.LossRules(quarantine_workers=3, quarantine_window_ms=60_000))
    assert driver.shard(1).lost_primaries
    hear(driver, "a")
    assert not driver.shard(1).lost_primaries


@pytest.mark.parametrize("is_removing", [False, True])
def test_a_recovery_ends_the_move_of_its_shard(is_removing: bool) -> None:
    driver = cluster(replicas="ab", held=(1,))
    move_id = driver.start_move(1, "b", "c", BALANCE)
    if is_removing:
        driver.accept(promote_replica=step(driver, move_id))
    driver.accept(recover_shard={"shard_id": 1, "expected_epoch": driver.shard(1).epoch, "node_id": "d"})
    assert (driver.shard(1).replicas, driver.state.ended_moves[move_id].phase) == (("d",), MovePhase.ABORTED)


def test_a_restored_shard_begins_above_all_lost_versions_and_stays_whole_until_it_is_loaded() -> None:
    driver = cluster(held=())
    change_shard(driver, 1, restoring_from="backup")
    driver.assign(1, "a", "b", is_initialized=False)
    assert driver.shard(1).base_sequence == base_sequence_at(driver.time_ms)
    finish = {"shard_id": 1, "backup_id": "backup", "start_epoch": 1}
    assert "is initializing" in driver.refuse(finish_restore=finish).message
    driver.form(1)
    assert "is being restored" in driver.refuse(split_shard={"shard_id": 1}).message
    driver.accept(finish_restore=finish)


def test_a_replica_is_no_longer_eligible_once_its_primary_needs_no_second() -> None:
    """The primary then acknowledges writes alone, which the eligible replica lacks."""
    driver = cluster(replicas="ab", held=(1,))
    node = {"id": "a", "incarnation": "1", "weight": 1}
    driver.accept(register_node={"node": node | {"min_in_sync": 2}})
    suspect(driver, "b")
    assert driver.shard(1).eligible == ("b",)
    driver.accept(register_node={"node": node | {"min_in_sync": 1}})
    assert driver.shard(1).eligible == ()


def test_a_lossless_recovery_keeps_the_earliest_unacknowledged_position() -> None:
    """A later report does not replace a pending position, and the recovery closes it with its own epoch."""
    driver = cluster(replicas="ab", held=(1,))
    driver.accept(register_node={"node": {"id": "a", "incarnation": "1", "weight": 1, "min_in_sync": 2}})
    suspect(driver, "b")
    epoch = driver.shard(1).epoch
    for sequence in (5, 9):
        position = {"shard_id": 1, "epoch": epoch, "last_sequence": sequence, "last_epoch": 1}
        driver.accept(record_forks={"unacknowledged": [position]})
    hear(driver, "b")
    driver.accept(recover_shard={"shard_id": 1, "expected_epoch": epoch, "node_id": "b", "is_lossless": True})
    tail = driver.shard(1).unacknowledged
    assert tail is not None
    assert (tail.last_sequence, tail.epoch) == (5, driver.shard(1).epoch)
    assert driver.state.lossy_recoveries == 0


def test_a_shard_has_a_problem_while_its_primary_does_not_serve() -> None:
    """The only replica stays in sync when it is suspect, so the replica count does not show the problem."""
    driver = cluster(replicas="a", shards=1, held=(1,))
    assert shards_with_problems(driver.state) == []
    suspect(driver, "a")
    assert shards_with_problems(driver.state) == [driver.shard(1)]
