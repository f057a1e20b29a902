"""Commands that the state machine refuses or ignores, because they are malformed or the state has moved on.

The API and the controllers check most of this first, but a command is applied later than it was decided.
"""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.core.machine import draft
from coordinator.core.machine.machine import REQUEST_ID_LENGTH_MAX
from coordinator.core.machine.masters import admission
from tests.support.drivers.machine import MachineDriver
from tests.unit.coordinator.core.machine.test_shards import cluster, suspect

BALANCE = types_pb2.MOVE_KIND_BALANCE
TRANSFER = types_pb2.MOVE_KIND_TRANSFER
REPAIR = types_pb2.MOVE_KIND_REPAIR
SURPLUS = types_pb2.MOVE_KIND_SURPLUS


def of_worker(name: str, **fields: object) -> dict[str, object]:
    return {"node_id": name, "incarnation": "1", **fields}


def move(source: str, target: str, kind: int, shard_id: int = 1) -> dict[str, object]:
    fields = {"shard_id": shard_id, "source": source, "target": target, "kind": kind, "expected_epoch": 1}
    return {"start_move": fields}


def troubled_cluster() -> MachineDriver:
    """Return a cluster in which each worker is in another state.

    Shard 1 is on a and b, and shard 2 only on `down`. Shard 3 is initializing, and shard 4 is unassigned.
    """
    driver = cluster(workers="abc", replicas="ab", held=(1,))
    for name in ("down", "left", "slow"):
        driver.add_worker(name)
    driver.assign(2, "down")
    driver.assign(3, "a", is_initialized=False)
    driver.accept(expire_node=of_worker("down"))
    driver.accept(leave_node=of_worker("left"))
    driver.accept(set_node_slow=of_worker("slow", is_slow=True))
    driver.accept(set_cluster_version={"version": 2})
    return driver


REFUSED: dict[str, dict[str, object]] = {
    "use at most": {"request_id": "x" * (REQUEST_ID_LENGTH_MAX + 1), "barrier": {}},
    "requires master_id and disk_id": {"admit_master": {"master_id": "m1"}},
    "sent no incarnation": {"register_node": {"node": {"id": "new", "weight": 1}}},
    "nothing to drain": {"drain_node": {"node_id": "left"}},
    "cannot be marked as slow": {"set_node_slow": of_worker("down", is_slow=True)},
    "only one may be": {"set_node_slow": of_worker("c", is_slow=True)},
    "it must register first": {"activate_node": of_worker("down")},
    "it cannot be suspected": {"suspect_node": of_worker("down")},
    "has never been assigned": {"start_move": {"shard_id": 4, "target": "c", "kind": REPAIR}},
    "must have no source": move("a", "c", REPAIR),
    "must have no target": move("b", "c", SURPLUS),
    "does not hold shard 1": move("c", "slow", BALANCE),
    "already holds shard 1": move("a", "b", BALANCE),
    "the primary down of shard 2 is not serving": {"split_shard": {"shard_id": 2}},
    "has no kind": move("a", "c", types_pb2.MOVE_KIND_UNSPECIFIED),
    "cannot transfer the primary": move("b", "a", TRANSFER),
    "is down and cannot receive a shard": move("a", "down", BALANCE),
    "needs distinct workers": {"assign_shards": {"assignments": [{"shard_id": 4, "replicas": ["a", "a"]}]}},
    "cannot be split at": {"split_shard": {"shard_id": 1, "at": 1 << 63}},
    "nothing to recover": {"recover_shard": {"shard_id": 3, "expected_epoch": 1, "node_id": "a"}},
    "start it first": {"recover_shard": {"shard_id": 1, "expected_epoch": 1, "node_id": "down"}},
    "replicas = 8 is out of range": {"change_settings": {"settings": {"replicas": 8}}},
}


@pytest.mark.parametrize("message", REFUSED)
def test_a_command_is_refused(message: str) -> None:
    assert message in troubled_cluster().refuse(**REFUSED[message]).message


@pytest.mark.parametrize(
    "operation",
    [
        {"expire_node": of_worker("down")},
        {"leave_node": of_worker("left")},
        {"set_node_weight": {"node_id": "a", "weight": 1}},
        {"set_node_stopping": of_worker("down")},
        {"set_node_slow": of_worker("slow", is_slow=True)},
        {"record_forks": {"forks": [{"shard_id": 99, "epoch": 1}]}},
    ],
    ids=lambda operation: next(iter(operation)),
)
def test_a_repeated_or_late_command_changes_nothing(operation: dict[str, object]) -> None:
    transition = troubled_cluster().accept(**operation)
    assert (transition.changes, transition.records) == ((), ())


@pytest.mark.parametrize(
    "operation",
    [
        {"suspect_node": of_worker("c")},
        {"drain_node": {"node_id": "c"}},
        {"record_forks": {"forks": [{"shard_id": 1, "epoch": 1}]}},
    ],
    ids=lambda operation: next(iter(operation)),
)
def test_a_command_takes_effect_only_once(operation: dict[str, object]) -> None:
    """A controller that repeats a command after a timeout changes nothing the second time."""
    driver = troubled_cluster()
    before = driver.state
    after = driver.accept(**operation).state
    assert (after.nodes, after.shards) != (before.nodes, before.shards)
    repeated = driver.accept(**operation)
    assert (repeated.changes, repeated.records) == ((), ())


@pytest.mark.parametrize(("cluster_id", "shards", "message"), [("", 1, "has no id"), ("c1", 0, "is out of range")])
def test_an_invalid_cluster_is_not_created(cluster_id: str, shards: int, message: str) -> None:
    refusal = MachineDriver().refuse(bootstrap_cluster={"cluster_id": cluster_id, "shards": shards})
    assert message in refusal.message


def test_a_suspect_replica_cannot_become_primary() -> None:
    """It is still in sync, because no other replica could have taken over."""
    driver = cluster(replicas="ab")
    suspect(driver, "b", command_pb2.LossRules(excluded=["a"]))
    assert "cannot become primary" in driver.refuse(**move("a", "b", TRANSFER)).message


def test_only_the_serving_workers_of_a_machine_are_marked_as_slow() -> None:
    driver = cluster(held=())
    driver.accept(register_node={"node": {"id": "a2", "incarnation": "1", "weight": 1, "first_worker": "a"}})
    driver.accept(set_node_slow=of_worker("a", is_slow=True))
    assert [node.id for node in driver.state.nodes.values() if node.is_slow] == ["a"]


def test_a_corrupt_entry_admits_no_master() -> None:
    """Raft looks into entries before they are applied, and must not fail on one that the state machine refuses."""
    admit = command_pb2.AdmitMaster(master_id="m1", disk_id="d1")
    payload = command_pb2.Command(admit_master=admit).SerializeToString()
    assert admission(payload) == ("m1", "d1")
    assert admission(payload[:-1]) is None


def test_old_events_and_moves_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draft, "EVENTS_KEPT", 3)
    monkeypatch.setattr(draft, "ENDED_MOVES_KEPT", 2)
    driver = cluster()
    for _ in range(3):
        driver.accept(abort_move={"move_id": driver.start_move(1, "a", "d", BALANCE)})
    assert sorted(driver.state.ended_moves) == [2, 3]
    assert sorted(driver.state.events) == [driver.state.next_event_sequence - back for back in (3, 2, 1)]


def test_the_replica_count_is_recomputed_only_when_something_has_changed() -> None:
    driver = cluster()
    driver.accept(change_settings={"settings": {"replicas": 3, "replicas_max": 3}})
    assert driver.accept(barrier={}).changes == ()
