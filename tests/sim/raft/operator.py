"""A simulated operator who replaces the masters' lost disks one at a time, like `clusterctl masters replace`.

The operator polls the leader, which admits the new disk once it is connected, is a learner, and has all committed
entries (server/rpc/masters.py). A lost disk may reappear. Before the admission it works as before. Afterwards the
masters reject it, and the operator reinstalls the new one.

No second disk is lost before the first is replaced, because losing two of three disks loses data in any protocol.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from coordinator.api.v1 import command_pb2

if TYPE_CHECKING:
    from tests.sim.raft.master import Master
    from tests.sim.raft.world import World

LOOK_S = 0.1
"""The operator's polling interval."""


class Operator:
    """Invariant: while `replacing` is set, every other master has a voting disk."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.replacing: Master | None = None
        self.replaced = 0
        """The number of new disks that became voters."""
        self._world = world
        self._unanswered: list[object] = []
        """For each admission that has had no answer, the Raft node that was asked."""
        self._rng = rng

    def lose_disk(self, master: Master) -> bool:
        """Replace a master's disk with an empty one. Return False if another replacement is in progress."""
        if self.replacing is not None:
            return False
        master.lose_disk()
        self._begin(master)
        return True

    def bring_back_a_disk(self) -> Master | None:
        """Reinstall a master's previous disk. Return that master, or None if there is no such disk."""
        spares = [master for master in self._world.masters.values() if master.spare is not None]
        if self.replacing is None and spares:
            self._begin(self._rng.choice(spares))
        master = self.replacing
        if master is None or master.spare is None:
            return None
        master.swap_disks()
        return master

    def _begin(self, master: Master) -> None:
        self.replacing = master
        self._world.after(LOOK_S, self._look)

    def _look(self) -> None:
        world, master, leader = self._world, self.replacing, self._world.leader()
        assert master is not None
        if leader is not None and leader.consensus is not None:
            voters = leader.consensus.voters
            wanted, own = voters.disk_for(master.id), master.identity
            if own is None:
                pass  # It has not started with this disk yet.
            elif own.is_voter and wanted not in ("", own.disk_id):
                master.swap_disks()
                master.start()
            elif own.is_voter and not voters.has_pending_change:
                # An admission that is still on its way to the log would replace the disk that the master has now.
                if master.consensus is not None and leader.consensus not in self._unanswered:
                    world.note(f"{master.id} votes with the disk {own.disk_id}")
                    self.replaced += own.disk_id == wanted
                    self.replacing = None
                    return
            elif leader is not master:
                disk_id = own.disk_id
                leader.enqueue(lambda leader: self._admit(leader, master, disk_id))
        world.after(LOOK_S, self._look)

    def _admit(self, leader: Master, master: Master, disk_id: str) -> None:
        """Admit the disk if it is ready, as the leader's ReplaceMaster RPC does."""
        progress = leader.voter_identity.peer_progress(master.id)
        consensus = leader.consensus
        assert consensus is not None
        if self.replacing is not master or progress is None or progress.disk_id != disk_id:
            return
        if progress.is_learner and progress.matched_index >= consensus.commit_index:
            self._world.note(f"{leader.id} is asked to admit the disk {disk_id} of {master.id}")
            admit = command_pb2.AdmitMaster(master_id=master.id, disk_id=disk_id)
            command = command_pb2.Command(cause="replace", admit_master=admit)
            self._unanswered.append(consensus)
            leader.propose(command, lambda result, error: self._unanswered.remove(consensus))
