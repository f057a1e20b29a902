"""Stateless workers receive no shards."""

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.placement.planner import Planner
from tests.support.drivers.machine import MachineDriver


def start_stateless(driver: MachineDriver, name: str) -> None:
    node = types_pb2.Node(id=name, incarnation="2", weight=1, is_stateless=True)
    driver.accept(register_node=command_pb2.RegisterNode(node=node))
    driver.accept(activate_node=command_pb2.ActivateNode(node_id=name))


def test_a_stateless_worker_gets_no_shards() -> None:
    """It is not used even to repair a shard, and the state machine refuses it as a replica."""
    driver, planner = MachineDriver(), Planner(PlacementSettings())
    driver.bootstrap(shards=1, replicas=2)
    driver.add_worker("w1")
    start_stateless(driver, "s1")
    assert planner.assign_initial(driver.state) == [(1, ("w1",))]
    assignment = command_pb2.AssignShards.Assignment(shard_id=1, replicas=["s1"])
    assert "stateless" in driver.refuse(assign_shards=command_pb2.AssignShards(assignments=[assignment])).message
    driver.assign(1, "w1")
    plan = planner.plan(decode_snapshot(encode_snapshot(driver.state)), driver.time_ms)
    assert not plan.moves
    assert "s1 is stateless" in plan.messages[0]


def test_a_worker_restarted_as_stateless_hands_over_its_shards() -> None:
    """It keeps the only copy of a shard until another worker has it."""
    driver = MachineDriver()
    driver.bootstrap(shards=1, replicas=1)
    driver.add_worker("w1")
    driver.add_worker("w2")
    driver.assign(1, "w1")
    start_stateless(driver, "w1")
    assert driver.shard(1).primary == "w1"
    (move,) = Planner(PlacementSettings()).plan(driver.state, driver.time_ms).moves
    assert (move.source, move.target) == ("w1", "w2")
