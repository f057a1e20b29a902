"""A world in which an operator adds and removes masters during the faults. The real `MembershipChanges` does the work.

The cluster starts with one or three of five machines. The operator adds machines until all are members and then removes
them until one is left, in random order and without regard for faults. A removed machine may go on running, unaware. It
is wiped before it joins again, under the same id.

Disks are not lost here: with one or two voters, that loses data in any protocol.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace

from coordinator.common.model import Member
from coordinator.common.model.errors import CoordinatorError, MasterRemoved
from coordinator.core.machine.masters import members_in
from coordinator.core.raft import RaftNode
from coordinator.core.raft.membership import MembershipChanges
from coordinator.core.raft.protocol.entry import payload_of
from tests.sim.raft.checks import Violation
from tests.sim.raft.faults import KINDS, Plan
from tests.sim.raft.master import Master
from tests.sim.raft.world import Mutation, World


def plan_of(seed: int) -> Plan:
    """Return a seed's plan, which is long enough to grow and shrink."""
    plan = Plan.of_seed(seed)
    kinds = tuple(kind for kind in plan.kinds if kind not in ("lose_disk", "old_disk")) or KINDS[:2]
    return replace(plan, masters=5, clients=3, kinds=kinds, seconds=3 * plan.seconds, think_s=0.2, has_long_pause=False)


class ResizingMaster(Master):
    """A machine that runs a master once the operator has given it a configuration."""

    world: ResizingWorld
    changes: MembershipChanges

    def start(self) -> None:
        if self.configured:
            super().start()

    def _make_node(self) -> RaftNode:
        node = super()._make_node()
        changes = self.changes = MembershipChanges(node)
        running: list[asyncio.Task[None]] = []

        def on_leadership(is_leader: bool, term: int) -> None:
            if is_leader:
                running.append(self.loop.create_task(changes.run()))
            else:
                running.pop().cancel()

        node.on_leadership(on_leadership)
        return node

    def _may_end(self, error: BaseException) -> None:
        if not isinstance(error, MasterRemoved):
            super()._may_end(error)
        elif self.id in self.world.committed_ids():
            self.world.failures.append(Violation(f"{self.id} exits as removed, but is a member"))
        else:
            self.configured = ()


class ResizingWorld(World):
    """See the module."""

    master_type = ResizingMaster
    test_file = "tests/sim/test_raft_membership.py"

    def __init__(self, seed: int, plan: Plan, mutation: Mutation) -> None:
        super().__init__(seed, plan, mutation)
        self._choices = random.Random(f"{seed} resizing")
        self._initial = tuple(sorted(self._choices.sample(self.ids, self._choices.choice((1, 1, 3)))))
        self._is_growing = True
        self._is_operating = True
        self._joining = ""
        self._newest: tuple[int, tuple[Member, ...]] = (1, ())
        self.voter_counts = [len(self._initial)]
        """Each number of voters that was committed, in order."""
        for master in self.masters.values():
            master.configured = self._initial if master.id in self._initial else ()
        self.after(1.0, self._operate)

    def committed_members(self) -> tuple[Member, ...]:
        """Return the newest list that any master has committed."""
        index, members = self._newest
        while (committed := self.checks.committed.get(index + 1)) is not None:
            index, members = index + 1, members_in(payload_of(committed[1])) or members
        self._newest = index, members
        return members or tuple(_member(id) for id in self._initial)

    def committed_ids(self) -> list[str]:
        return [each.id for each in self.committed_members()]

    def members(self) -> list[Master]:
        return [self.masters[id] for id in self.committed_ids()]

    def heal(self) -> None:
        self._is_operating = False

    def has_final_masters(self) -> bool:
        members = self.committed_members()
        return not self._joining and sum(each.is_voter for each in members) == (len(members) if members[2:] else 1)

    def _operate(self) -> None:
        self.after(self._choices.choice((0.01, 0.1, 0.4)), self._operate)
        ids, voters = self.committed_ids(), sum(each.is_voter for each in self.committed_members())
        if voters != self.voter_counts[-1]:
            self.voter_counts.append(voters)
        if self._joining in ids:
            joined, self._joining = self.masters[self._joining], ""
            joined.configured, joined.masters_changed = tuple(ids), True
            joined.start()
        if voters == len(self.ids) or len(ids) == 1:
            self._is_growing = len(ids) == 1
        leader, spare = self.leader(), [id for id in self.ids if id not in ids]
        if not isinstance(leader, ResizingMaster) or not (self._is_operating or self._joining):
            return
        is_adding = self._is_growing == (self._choices.random() < 0.9)
        if is_adding and spare and not self._joining:
            self._joining = self._choices.choice(spare)
            self.masters[self._joining].configured = ()
            self.masters[self._joining].lose_disk()
        if self._joining or not is_adding:
            id, adds = self._joining or self._choices.choice(ids), bool(self._joining)
            leader.enqueue(lambda master: master.spawn(self._change(master, id, adds=adds)))

    async def _change(self, leader: ResizingMaster, id: str, *, adds: bool) -> None:
        if adds != (id == self._joining) or leader.changes._lock.locked():
            return
        self.note(f"{leader.id} is asked to {'add' if adds else 'remove'} {id}")
        try:
            await (leader.changes.add(_member(id)) if adds else leader.changes.remove(id))
        except CoordinatorError as error:
            self.note(f"{leader.id} answers: {error}")


def _member(id: str) -> Member:
    return Member(id, f"{id}:1", f"{id}:2", f"{id}:3")
