"""Decide which masters vote, and which disk votes for each.

A quorum is a majority of the voters in the local log's latest list of masters (rule 4), or of the initial masters if it
has none. Each master is represented by one disk (data directory). A lost disk takes its votes and acknowledgements with
it, so its empty replacement must not vote until those can no longer matter.

Rules:
1. **Learner.** A disk has a random id and starts as a learner. It receives the log and responds, but does not vote or
   campaign. Its acknowledgements count toward neither commits nor the lease.
2. **Bootstrap.** A learner with an empty log becomes a voter once it is connected to *all* other masters and none has
   any history (a term or an entry). Had this master ever voted or acknowledged, the recipient would have persisted a
   term first. So a majority of empty disks never elects a leader while a master with history may exist. A master that
   was present at bootstrap but connected to a peer too late is admitted by the leader (rule 3 and
   membership.py).
3. **Replacement.** An AdmitMaster command names a master's new disk. The old disk is revoked as soon as the entry is in
   a log, committed or not. A master with the entry ignores the old disk's votes and acknowledgements, unless the entry
   is later overwritten, and the old disk itself stops participating (Raft thesis 4.2.2). The new disk becomes a voter
   only after it applies the entry, and thus knows that it is committed. It abstains for the rest of that term.
4. **Changing the masters** (thesis 4.1). A SetMembers command takes effect as soon as it is in a log, and is undone if
   it is overwritten. It changes at most one voter, so any majority of the old list meets any majority of the new. The
   leader appends it only after committing an entry of its own term and every earlier change, and never gives up its own
   vote. A master that is no voter in its own log does not campaign, but it does vote: it may not have heard of its
   promotion yet. A master that stops campaigning must not have the longest log, or it would block elections. So the
   leader syncs a change before it sends it, and sends a removal to the removed master only once it is committed.

PySyncObj's own membership changes are not used. They are pickles, have no learners, and let a second change start
before the first is committed. tests/unit/coordinator/core/raft/test_bare_pysyncobj.py shows the last.

Why rule 3 is safe with 2f + 1 masters. The admission, in term T, is committed by f + 1 disks that include neither the
old disk nor the new one.
- Lost acknowledgements. A committed entry that the old disk acknowledged is on f other disks. Any f + 1 of the other 2f
  include one of those, so no master is elected without the entry. The new disk has it too, because it has the log up to
  its admission.
- Lost votes. A candidate that counts the old disk's vote in a term after T lacks the admission. It needs f - 1 more
  votes from the remaining 2f - 1 disks, but f + 1 of them hold the admission and reject it. They cannot have voted
  before receiving the admission, because they would then have rejected entries from term T.

This is the argument for single-server changes in thesis 4.1. Revoking the old disk and promoting the new one are two
changes, and the second happens only after the first is committed.

At most one change of either kind is pending; otherwise enough disks could be revoked to lose the quorum permanently.
Neither a sole master nor a majority can be replaced this way: restore a backup instead.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from coordinator.common.model import Members
from coordinator.core.machine.masters import admission, members_in
from coordinator.core.machine.state import State
from coordinator.core.raft.protocol.entry import is_command, payload_of
from coordinator.core.raft.storage.log import RaftLog


@dataclass(frozen=True, slots=True)
class VoterStatus:
    """What the local disk's identity file says about voting."""

    initial: tuple[str, ...]
    """The ids of the masters with which the cluster was bootstrapped."""
    disk_id: str
    is_voter: bool


@dataclass(frozen=True, slots=True)
class _Change:
    """An unapplied log entry that changes membership: AdmitMaster (the two ids) or SetMembers (`members`)."""

    index: int
    master_id: str = ""
    disk_id: str = ""
    members: Members = ()


class Voters:
    """Tracks which masters vote, and with which disk (data directory), according to the local log.

    `disk_of(id)` returns the disk id from a peer's handshake.
    """

    def __init__(self, self_id: str, membership: VoterStatus, raft_log: RaftLog, disk_of: Callable[[str], str]) -> None:
        self.is_voter = membership.is_voter
        """Whether the local disk was promoted, by bootstrap or by admission."""
        self._self_id = self_id
        self._membership = membership
        self._raft_log = raft_log
        self._disk_of = disk_of
        self._state = State()
        self._applied_index = 0
        self._pending: list[_Change] = []
        self._scanned_index = 0
        self._scanned_truncations = raft_log.truncations

    def applied(self, state: State, index: int) -> None:
        """Record the state after applying the log up to `index`."""
        self._state, self._applied_index = state, index

    @property
    def members(self) -> Members:
        """The latest list of masters in the local log, or none if they have never changed."""
        self._scan()
        for change in reversed(self._pending):
            if change.members:
                return change.members
        return self._state.members

    def voters_in(self, members: Members) -> set[str]:
        """Return the ids of the voters in a list of masters."""
        return {each.id for each in members if each.is_voter} if members else set(self._membership.initial)

    def is_change(self, entry: bytes) -> bool:
        """Return whether a log entry is a membership change: an AdmitMaster or SetMembers command."""
        return self._change(entry, 0) is not None

    def may_append(self, entry: bytes) -> bool:
        """Return whether a leader that has committed in its term may append this change now (rule 4)."""
        if self.has_pending_change:
            return False
        if not (members := members_in(payload_of(entry))):
            return True
        after = self.voters_in(members)
        return self._self_id in after and len(after ^ self.voters_in(self.members)) <= 1

    def disk_for(self, master_id: str) -> str:
        """Return a master's disk id according to the local log, or "" if it still has its original disk."""
        self._scan()
        for change in reversed(self._pending):
            if change.master_id == master_id:
                return change.disk_id
        return self.disk_in_state(master_id)

    def disk_in_state(self, master_id: str) -> str:
        """Return a master's disk id according to the applied state, or "" if it still has its original disk."""
        admitted = self._state.masters.get(master_id)
        return admitted.disk_id if admitted is not None else ""

    def is_current_disk(self, peer_id: str) -> bool:
        """Return False if the log has admitted a different disk for a peer than the one that it connected with.

        This does not detect learners. They abstain from voting and flag their responses themselves (rule 1).
        """
        expected = self.disk_for(peer_id)
        return not expected or expected == self._disk_of(peer_id)

    @property
    def is_active_voter(self) -> bool:
        """Whether the local disk may vote, campaign and acknowledge."""
        return self.is_voter and self.disk_for(self._self_id) in ("", self._membership.disk_id)

    @property
    def is_admitted(self) -> bool:
        """Whether an applied AdmitMaster command has made the local data directory this master's voting disk."""
        return self.disk_in_state(self._self_id) == self._membership.disk_id

    @property
    def replaced_by(self) -> str:
        """The disk that replaced the local one according to the applied state, or ""."""
        named = self.disk_in_state(self._self_id)
        return named if named != self._membership.disk_id else ""

    @property
    def has_pending_change(self) -> bool:
        """Whether the log contains a membership change that is not yet applied."""
        self._scan()
        return bool(self._pending)

    def _change(self, entry: bytes, index: int) -> _Change | None:
        payload = payload_of(entry) if is_command(entry) else b""
        if members := members_in(payload):
            return _Change(index, members=members)
        return _Change(index, *admitted) if (admitted := admission(payload)) else None

    def _scan(self) -> None:
        """Scan new log entries for changes. After a truncation, rescan all unapplied entries."""
        raft_log = self._raft_log
        if self._scanned_truncations != raft_log.truncations:
            self._scanned_truncations, self._scanned_index = raft_log.truncations, 0
            self._pending.clear()
        if self._pending and self._pending[0].index <= self._applied_index:
            self._pending = [pending for pending in self._pending if pending.index > self._applied_index]
        first = max(self._scanned_index, self._applied_index, raft_log[0][1] - 1) + 1
        self._scanned_index = raft_log[-1][1]
        if first > self._scanned_index:
            return
        for command, index, _ in raft_log[first - raft_log[0][1] :]:
            if (change := self._change(command, index)) is not None:
                self._pending.append(change)
