"""Add and remove masters while the cluster serves. Runs on the leader; protocol/voters.py has the safety rules.

These rules keep the cluster available:
1. A new master is a learner. Its disk is admitted, and it is promoted once it has caught up.
2. Two voters fail whenever either does, which is worse than one. So a second master stays a learner until a third has
   caught up, and of two voters without a third, only the leader keeps its vote.
3. A master is removed only if a majority of the remaining voters has caught up, because the change needs them.
4. A leader that is to be removed transfers its leadership first.

A master that was present at bootstrap may have seen its last peer a few milliseconds too late to promote itself
(voters.py, rule 2). It is admitted here too. That needs no operator's approval, because its disk replaces nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Member, Members
from coordinator.common.model.codec import member_to_proto
from coordinator.common.model.errors import CoordinatorError, NotLeader, RefusalReason, Refused
from coordinator.core.raft.node import RaftNode

POLL_S = 0.5
CATCH_UP_S = 1.0

_log = logging.getLogger(__name__)


def next_voters(members: Members, leader_id: str, caught_up: Collection[str]) -> Members:
    """Return `members` with the next promotion or demotion applied, or unchanged if none is due (rules 1 and 2).

    One learner in `caught_up` is promoted if the voters and the caught-up learners number at least three. Otherwise, if
    there are exactly two voters, the one that is not the leader is demoted.
    """
    voters = [each.id for each in members if each.is_voter]
    ready = [each.id for each in members if not each.is_voter and each.id in caught_up]
    if ready and len(voters) + len(ready) > 2:
        return _with_voters(members, {*voters, ready[0]})
    return _with_voters(members, {leader_id}) if len(voters) == 2 else members


def _with_voters(members: Members, voters: Collection[str]) -> Members:
    return tuple(replace(each, is_voter=each.id in voters) for each in members)


class MembershipChanges:
    """Adds, removes, promotes and demotes masters, one change at a time.

    `add` and `remove` are idempotent, and raise the same errors as `RaftNode.propose`.
    """

    def __init__(self, raft: RaftNode) -> None:
        self._raft = raft
        self._lock = asyncio.Lock()

    async def run(self) -> None:
        """Periodically admit new masters' data directories, and promote or demote masters (rules 1 and 2).

        Runs until the caller cancels it at the end of the leader's term.
        """
        while True:
            await asyncio.sleep(POLL_S)
            try:
                async with self._lock:
                    await self._admit_disks()
                    await self._adjust_voters()
            except CoordinatorError as error:
                _log.info("could not change the masters, will retry: %s", error)

    async def add(self, member: Member) -> None:
        """Add a master as a learner. Raises Refused if another has its id."""
        async with self._lock:
            members, learner = await self._committed_members(), replace(member, is_voter=False)
            known = next((each for each in members if each.id == member.id), None)
            if known is None:
                await self._set((*members, learner))
            elif replace(known, is_voter=False) != learner:
                advice = f"use another id, or first run `clusterctl masters remove {known.id}`"
                raise Refused(RefusalReason.ALREADY_EXISTS, f"master {known.id} is at {known.grpc_address}; {advice}")

    async def remove(self, master_id: str) -> None:
        """Remove a master.

        Raises Refused if the others would have no quorum (rule 3). A leader that is asked to remove itself transfers
        its leadership and raises NotLeader, so that the caller retries on the new leader (rule 4).
        """
        raft = self._raft
        async with self._lock:
            members, caught_up = await self._committed_members(), await self._caught_up()
            remaining = tuple(each for each in members if each.id != master_id)
            if remaining == members:
                return
            voters = {each.id for each in remaining if each.is_voter}
            if not voters and (successor := min(caught_up - {master_id}, default=None)):
                await self._set(_with_voters(members, {master_id, successor}))
                voters = {successor}
            if 2 * len(voters & caught_up) <= len(voters):
                missing = ", ".join(each.id for each in remaining if each.id not in caught_up)
                advice = f"first start or remove {missing}" if missing else "it is the only master"
                raise Refused(RefusalReason.PRECONDITION, f"removing {master_id} would lose the quorum; {advice}")
            if master_id == raft.self_id:
                await raft.transfer_leadership(None)
                raise NotLeader(f"{master_id} has transferred its leadership; try again")
            await self._set(remaining)
            await self._adjust_voters()

    async def _committed_members(self) -> Members:
        await self._raft.barrier()
        if not self._raft.is_leader:
            raise NotLeader(f"{self._raft.self_id} is no longer the leader; try again")
        return self._raft.members

    def _holding(self, index: int) -> set[str]:
        """Return the connected masters that have the log up to `index`, on a disk that may vote."""
        peers = ((each.id, self._raft.peer_progress(each.id)) for each in self._raft.members)
        return {self._raft.self_id, *(id for id, at in peers if at and not at.is_learner and at.matched_index >= index)}

    async def _caught_up(self) -> set[str]:
        """Commit a barrier entry, and return the ids of the masters that acknowledge it within `CATCH_UP_S`.

        Checking the connections is not enough, because a dead master may still look connected.
        """
        index = self._raft.status().commit_index + 1
        with suppress(TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await self._raft.barrier()
                while self._holding(index) != self._holding(0):  # noqa: ASYNC110 - acknowledgements set no event
                    await asyncio.sleep(CATCH_UP_S / 100)
        return self._holding(index)

    async def _admit_disks(self) -> None:
        for member in self._raft.members:
            progress, admitted = self._raft.peer_progress(member.id), self._raft.state.masters.get(member.id)
            if progress is None or not progress.is_learner or not progress.matched_index:
                continue
            is_expected = not member.is_voter or (progress.is_initial_member and admitted is None)
            if is_expected and (admitted is None or admitted.disk_id != progress.disk_id):
                admit = command_pb2.AdmitMaster(master_id=member.id, disk_id=progress.disk_id)
                await self._raft.propose(command_pb2.Command(cause="membership", admit_master=admit))

    async def _adjust_voters(self) -> None:
        raft = self._raft
        while (members := raft.state.members) and next_voters(members, raft.self_id, self._holding(1)) != members:
            caught_up = await self._caught_up()
            if (due := next_voters(raft.members, raft.self_id, caught_up)) == raft.members:
                return
            await self._set(due)

    async def _set(self, members: Members) -> None:
        # No request id: a cached result would skip an entry that has already taken effect in the log.
        change = command_pb2.SetMembers(members=map(member_to_proto, sorted(members, key=lambda each: each.id)))
        await self._raft.propose(command_pb2.Command(cause="membership", set_members=change))
