"""Apply the rules of voters.py to peer handshakes and to the identity file.

A master treats a disk as replaced only if both conditions hold:
- It has applied the log up to the index at which that disk became a voter. If a master was replaced twice, an older
  state (a snapshot loaded at startup, or a lagging master) may still name the earlier disk.
- It knows that the admission is committed. An uncommitted admission can be overwritten, possibly by a leader that runs
  on the earlier disk.
"""

from __future__ import annotations

import logging

from coordinator.api.v1 import peer_pb2
from coordinator.common.config.settings import RaftSettings
from coordinator.common.model import Members
from coordinator.common.model.errors import CorruptData, MasterRemoved
from coordinator.core.machine.state import State
from coordinator.core.raft.interface import Machine, PeerProgress
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.voters import VoterStatus
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.core.raft.transport.address import parse_address
from coordinator.core.raft.transport.frames import ProtocolViolation
from coordinator.core.raft.transport.peers import PeerTransport

log = logging.getLogger(__name__)


class VoterIdentity:
    """Advertises this master's identity, validates peers, and promotes the local disk from learner to voter."""

    def __init__(
        self, transport: PeerTransport, identity: DiskIdentity, machine: Machine, settings: RaftSettings
    ) -> None:
        self.identity = identity
        self._settings = settings
        self._transport = transport
        self._machine = machine
        self._consensus: Consensus | None = None
        self._state: State | None = None
        self._members: Members = ()
        self._initial_disks: dict[str, str] = {}
        """Disk id of each peer at the time this master bootstrapped."""
        transport.describe = self._fill_hello
        transport.check_peer = self._check_peer

    @property
    def membership(self) -> VoterStatus:
        """The initial masters, and this data directory's id and voter status, for constructing `Consensus`."""
        return VoterStatus(tuple(self.identity.masters), self.identity.disk_id, self.identity.is_voter)

    def attach(self, consensus: Consensus) -> None:
        """Store the `Consensus` whose state `update` reads, and run the first update."""
        self._consensus = consensus
        self.update()
        if not self.identity.is_voter:
            log.info(
                "%s: data directory is new, starting as a learner; it becomes a voter when all masters are "
                "connected with new directories, or when the leader admits it (automatically if it was present "
                "at bootstrap or is joining, otherwise run `clusterctl masters replace %s`)",
                self._transport.self_id,
                self._transport.self_id,
            )

    # Peers

    def _fill_hello(self, hello: peer_pb2.PeerHello) -> None:
        hello.cluster_id = self.identity.cluster_id
        hello.disk_id = self.identity.disk_id
        hello.is_voter = self.identity.is_voter
        hello.voter_from = self.identity.voter_from
        hello.election_timeout_ms_min = round(self._settings.election_timeout_s_min * 1_000)
        hello.has_history = self._consensus is None or self._consensus.has_history

    def _check_peer(self, hello: peer_pb2.PeerHello) -> None:
        """Raise ProtocolViolation if the peer belongs to another cluster or its disk was replaced."""
        own_id = self.identity.cluster_id
        if hello.cluster_id and own_id and hello.cluster_id != own_id:
            raise ProtocolViolation(
                f"peer's disk belongs to cluster id {hello.cluster_id}, this master's to {own_id}; one of them "
                "was not restored with the others: give that one an empty data directory"
            )
        consensus = self._consensus
        is_up_to_date = consensus is not None and consensus.applied_index >= hello.voter_from
        expected = consensus.voters.disk_in_state(hello.from_id) if consensus is not None and is_up_to_date else ""
        if hello.is_voter and expected and hello.disk_id != expected:
            raise ProtocolViolation(
                f"peer's disk {hello.disk_id} was replaced by {expected} (`clusterctl masters replace`); stop the "
                "peer and move its data directory away"
            )

    def peer_progress(self, id: str) -> PeerProgress | None:
        """Return the leader's view of a peer, or None if the peer is disconnected."""
        if self._consensus is None or id not in self._transport.connected_ids:
            return None
        # Until the peer responds to this leader, its hello is the only information available.
        from_hello = self._transport.hellos[id].is_voter, 0
        counts, matched_index = self._consensus.replication.peer_progress(id) or from_hello
        disk_id = self._transport.disk_of(id)
        return PeerProgress(disk_id, not counts, self._initial_disks.get(id) == disk_id, matched_index)

    # Voting

    def update(self) -> None:
        """Track the applied state and promote this disk as soon as it is eligible. Call after every step.

        Raises CorruptData if this disk was replaced, and MasterRemoved if this master was removed from the cluster.
        """
        consensus = self._consensus
        if consensus is None:
            return
        if (members := consensus.voters.members) != self._members:
            self._members = members
            self._transport.set_members([parse_address(each.id, each.peer_address) for each in members])
        if consensus.state is not self._state:
            self._state = consensus.state
            self._apply_state(consensus)
        if self.identity.is_voter:
            return
        can_bootstrap = self._can_bootstrap(consensus)
        if can_bootstrap:
            self._initial_disks = {id: self._transport.disk_of(id) for id in self._transport.nodes}
        if can_bootstrap or consensus.voters.is_admitted:
            # Order matters: give up the vote of the current term before persisting the promotion.
            consensus.become_voter()
            self.identity.become_voter(consensus.applied_index)
            log.info("%s promoted to voter (disk %s)", self._transport.self_id, self.identity.disk_id)

    def _apply_state(self, consensus: Consensus) -> None:
        self.identity.set_cluster_id(self._machine.cluster_id(consensus.state))
        if self.identity.is_voter and consensus.applied_index >= self.identity.voter_from:
            self_id, members = self._transport.self_id, consensus.state.members
            if other := consensus.voters.replaced_by:
                own = f"the data directory of master {self_id} (disk {self.identity.disk_id})"
                raise CorruptData(f"{own} was replaced by disk {other} (`clusterctl masters replace`); move it away")
            if members and all(each.id != self_id for each in members):
                raise MasterRemoved(f"master {self_id} was removed from the cluster; its data is no longer needed")

    def _can_bootstrap(self, consensus: Consensus) -> bool:
        transport = self._transport
        if consensus.has_history or set(transport.connected_ids) != set(transport.nodes):
            return False
        return not any(transport.hellos[id].has_history for id in transport.nodes)
