"""The replica count and `min_in_sync` follow the workers."""

from coordinator.api.v1 import command_pb2, types_pb2
from coordinator.common.model import ClusterSettings
from coordinator.core.control.assignment import build_assignment
from coordinator.core.machine.replica_count import copies_on
from tests.support.drivers.machine import MachineDriver


def test_settings_rise_with_workers_and_fall_only_on_request() -> None:
    """A write needs two replicas once the shards have three. A failure lowers nothing, and a drain lowers both."""
    machine, settings = MachineDriver(), types_pb2.Settings(replicas=3, replicas_max=3)

    def numbers() -> tuple[int, int]:
        return machine.state.settings.replicas, build_assignment(machine.state, "w1").min_in_sync

    machine.accept(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="c1", shards=1, settings=settings))
    machine.add_worker("w1")
    machine.assign(1, "w1")
    assert numbers() == (1, 1)
    for count, name in enumerate(("w2", "w3"), 2):
        machine.add_worker(name)
        assert numbers() == (count, 1)
        move_id = machine.start_move(1, "", name, types_pb2.MOVE_KIND_REPAIR)
        machine.accept(
            promote_replica=command_pb2.PromoteReplica(move_id=move_id, expected_epoch=machine.shard(1).epoch)
        )
    assert numbers() == (3, 2)

    for name in ("w2", "w3"):
        machine.accept(expire_node=command_pb2.ExpireNode(node_id=name))
    assert (numbers(), machine.shard(1).eligible) == ((3, 2), ("w3",))
    machine.accept(drain_node=command_pb2.DrainNode(node_id="w2"))
    assert (numbers(), machine.shard(1).eligible) == ((2, 1), ())


def test_the_fifth_worker_adds_the_fourth_copy() -> None:
    """Two of four copies can fail while writes go on. The fourth worker adds only capacity."""
    machine = MachineDriver()
    settings = types_pb2.Settings(replicas=4, replicas_max=4)
    machine.accept(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="c1", shards=1, settings=settings))
    copies = []
    for number in range(6):
        machine.add_worker(f"w{number}")
        copies.append(machine.state.settings.replicas)
    assert copies == [1, 2, 3, 3, 4, 4]


def test_records_count_as_unacknowledged_only_until_the_shard_is_writable() -> None:
    """Otherwise a later recovery from an outdated disk would discard acknowledged writes. A late report is ignored."""
    machine, settings = MachineDriver(), types_pb2.Settings(replicas=2, min_in_sync=2)
    machine.accept(bootstrap_cluster=command_pb2.BootstrapCluster(cluster_id="c1", shards=1, settings=settings))
    for name in ("w1", "w2", "w3"):
        machine.add_worker(name)
    machine.assign(1, "w1", "w2")
    machine.accept(expire_node=command_pb2.ExpireNode(node_id="w2"))
    tail = types_pb2.Fork(shard_id=1, epoch=machine.shard(1).epoch, last_sequence=7, last_epoch=1, since_epoch=1)
    machine.accept(record_forks=command_pb2.RecordForks(unacknowledged=[tail]))
    move_id = machine.start_move(1, "", "w3", types_pb2.MOVE_KIND_REPAIR)
    assert machine.shard(1).unacknowledged
    machine.accept(promote_replica=command_pb2.PromoteReplica(move_id=move_id, expected_epoch=machine.shard(1).epoch))
    machine.accept(expire_node=command_pb2.ExpireNode(node_id="w3"))
    machine.accept(record_forks=command_pb2.RecordForks(unacknowledged=[tail]))
    assert (machine.shard(1).eligible, machine.shard(1).unacknowledged) == (("w3",), None)


def test_a_fixed_replica_count_is_limited_only_by_the_machines() -> None:
    """Without `replicas_max`, the fourth machine holds a copy too."""
    settings = ClusterSettings(replicas=4, replicas_max=0)
    assert [copies_on(machines, settings) for machines in range(6)] == [1, 1, 2, 3, 4, 4]
