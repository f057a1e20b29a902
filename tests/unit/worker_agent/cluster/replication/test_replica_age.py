"""How old a replica says that it is, and how long it says that its disk is full."""

from __future__ import annotations

import math

import pytest

from coordinator.api.v1 import replication_pb2
from coordinator.common.model import Monotonic
from tests.support.drivers.replica import SHARD, Cluster
from worker_agent.cluster.replication.interface import PeerMessage
from worker_agent.cluster.replication.messages import fill_chunk
from worker_agent.cluster.storage.interface import CopyChunk, StoreFull
from worker_agent.cluster.storage.operations import BeginCopy


def test_new_primary_reports_its_staleness_until_it_serves() -> None:
    """Shows that a secondary that becomes primary says how old it is, though it lacks what it will find out about."""
    cluster = Cluster("w1", "w2", "w3")
    cluster.form("w1", "w2", "w3")
    cluster.pass_time(1.0)
    for name in ("w2", "w3"):
        cluster.cut("w1", name)
        cluster.cut(name, "w1")
    cluster.pass_time(0.5)
    cluster.assign(cluster.view(2, "w2", "w3"), "w2", "w3")
    successor = cluster.nodes["w2"].replica
    ages_s = []
    while not successor.may_read(cluster.now):
        ages_s.append(successor.age_s(cluster.now))
        cluster.pass_time(0.1)
    assert min(ages_s) >= 0.5
    assert successor.age_s(cluster.now) == 0.0


def test_restarted_copy_answers_no_stale_read() -> None:
    """Shows that a replica whose store is being emptied answers no stale read, though it has not heard of the end."""
    cluster = Cluster("w1", "w2", "w3")
    primary = cluster.form("w1", "w2")
    primary.submit(1)
    cluster.assign(cluster.view(2, "w1", "w2", joining=("w3",)))
    cluster.pass_time(1.0)
    joining = cluster.nodes["w3"]
    assert joining.replica.age_s(cluster.now) < 1.0
    message = replication_pb2.ShardMessage(shard_id=SHARD, epoch=2)
    applied = joining.store.position().applied
    fill_chunk(message.copy_chunk, CopyChunk(b"", b"next", False, applied, 0, b""), applied, 1)
    joining.feed(PeerMessage("w1", message, False))
    assert any(isinstance(operation, BeginCopy) for operation in joining.queue)
    assert joining.replica.age_s(cluster.now) == math.inf


def test_delayed_message_does_not_reduce_staleness() -> None:
    """Shows that a secondary that stood still does not take a heartbeat of before for news."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    cluster.pass_time(1.0)
    secondary = cluster.nodes["w2"]
    assert secondary.replica.age_s(cluster.now) < 1.0
    cluster.now = Monotonic(cluster.now + 0.5)
    primary.advance()
    held = list(cluster.mail)
    cluster.mail.clear()
    assert held
    cluster.now = Monotonic(cluster.now + 60.0)
    for sender, action in held:
        secondary.feed(PeerMessage(sender, action.message, action.is_response))
    assert secondary.replica.age_s(cluster.now) > 60.0


@pytest.mark.parametrize("name", ["w1", "w2"])
def test_failed_epoch_write_is_cleared_once_the_disk_has_space(name: str) -> None:
    """Shows that a disk that was full when an epoch came is told of no longer than that, also without any write."""
    cluster = Cluster("w1", "w2")
    primary = cluster.form("w1", "w2")
    primary.submit(1)
    cluster.settle()
    cluster.pass_time(1.0)
    node = cluster.nodes[name]
    see_epoch = node.store.see_epoch

    def find_no_room(epoch: int) -> None:
        raise StoreFull("disk full")

    node.store.see_epoch = find_no_room  # type: ignore[method-assign]
    cluster.assign(cluster.view(2, "w1", "w2"))
    cluster.pass_time(0.3)
    assert node.replica.problem == "disk full"
    node.store.see_epoch = see_epoch  # type: ignore[method-assign]
    cluster.pass_time(5.0)
    assert not node.replica.problem
