"""A RaftNode before its start, without its peers, and after a failure."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordinator.api.v1 import peer_pb2
from coordinator.common.model.errors import ConfigError, CorruptData
from coordinator.core.raft.protocol.voter_identity import VoterIdentity
from coordinator.core.raft.storage.files import DiskFailed
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.core.raft.transport.frames import ProtocolViolation
from tests.support.cluster import RELAXED_RAFT
from tests.support.raft.cluster import RaftCluster
from tests.support.raft.machine import MACHINE


@pytest.fixture
def unstarted(tmp_path: Path) -> RaftCluster:
    return RaftCluster(tmp_path, RELAXED_RAFT, MACHINE)


def test_a_master_must_be_in_the_configuration(unstarted: RaftCluster) -> None:
    """The error lists the ids that are."""
    unstarted.clocks["m4"] = unstarted.clocks["m1"]
    with pytest.raises(ConfigError, match="'m4' is not among the masters m1, m2, m3"):
        unstarted.make("m4")


async def test_a_node_that_never_started_can_be_stopped(unstarted: RaftCluster) -> None:
    """A daemon stops all of its parts when an earlier one fails to start."""
    node = unstarted.make("m1")
    await node.stop()
    assert (node.status().role, node.missing_initial_peers) == ("stopped", [])


async def test_a_master_binds_another_address_than_it_advertises(unstarted: RaftCluster) -> None:
    """Behind NAT, the advertised address is not on this machine. The new master then waits for both peers."""
    own, *others = unstarted.masters
    unstarted.masters = (replace(own, peer_address="192.0.2.1:1", peer_bind=own.peer_address), *others)
    await unstarted.start("m1")
    try:
        assert unstarted.nodes["m1"].missing_initial_peers == ["m2", "m3"]
    finally:
        await unstarted.stop()


async def test_the_first_failure_stops_a_node_for_good(unstarted: RaftCluster) -> None:
    """A second failure does not replace the reported one, and a late timer does nothing."""
    await unstarted.start("m1")
    node = unstarted.nodes["m1"]
    node._transport.on_failure(OSError("the disk is gone"))
    node._transport.on_failure(KeyError("a consequence"))
    node._tick()
    await unstarted.stop()
    assert isinstance(node.fatal.exception(), DiskFailed)


def test_a_disk_of_another_cluster_is_refused(tmp_path: Path) -> None:
    """The check needs only the identity file, so it works before the log is open."""
    identity = DiskIdentity(tmp_path)
    identity.set_cluster_id("ours")
    transport = Mock()
    VoterIdentity(transport, identity, MACHINE, RELAXED_RAFT).update()
    transport.set_members.assert_not_called()
    with pytest.raises(ProtocolViolation, match="belongs to cluster id theirs"):
        transport.check_peer(peer_pb2.PeerHello(cluster_id="theirs"))


def test_a_master_whose_disk_was_replaced_stops(tmp_path: Path) -> None:
    """Two disks must not vote for one master."""
    identity = DiskIdentity(tmp_path)
    identity.become_voter(1)
    consensus = Mock(applied_index=2, voters=Mock(members=(), replaced_by="other"))
    voter_identity = VoterIdentity(Mock(), identity, Mock(cluster_id=lambda _: ""), RELAXED_RAFT)
    with pytest.raises(CorruptData, match="was replaced by disk other"):
        voter_identity.attach(consensus)
