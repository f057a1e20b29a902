"""Membership changes that are repeated, or that the situation has overtaken. The Raft node is replaced."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.common.model import Member, Members
from coordinator.common.model.errors import NotLeader, Refused
from coordinator.core.raft.interface import PeerProgress
from coordinator.core.raft.membership import POLL_S, MembershipChanges

pytestmark = pytest.mark.usefixtures("virtual_time")


def member(id: str, *, is_voter: bool = True) -> Member:
    return Member(id, f"{id}:1", f"{id}:2", f"{id}:3", is_voter)


def leader_of(members: Members, progress: PeerProgress | None = None) -> Mock:
    """Return the node of the leader m1, which has committed entry 10 and sees this progress of every peer."""
    return Mock(
        self_id="m1",
        is_leader=True,
        members=members,
        state=Mock(members=members, masters={}),
        status=lambda: Mock(commit_index=10),
        peer_progress=lambda id: None if id == "m1" else progress,
        barrier=AsyncMock(),
        propose=AsyncMock(),
    )


async def run_one_round(raft: Mock) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(MembershipChanges(raft).run(), 1.5 * POLL_S)


async def test_a_repeated_change_proposes_nothing() -> None:
    """Adding a member or removing a stranger succeeds, so a client may retry either."""
    raft = leader_of((member("m1"), member("m2", is_voter=False)))
    await MembershipChanges(raft).add(member("m2"))
    await MembershipChanges(raft).remove("m3")
    raft.propose.assert_not_called()


async def test_an_id_is_not_added_at_a_second_address() -> None:
    """The refusal says where the existing master is."""
    changes = MembershipChanges(leader_of((member("m1"),)))
    with pytest.raises(Refused, match="master m1 is at m1:1"):
        await changes.add(replace(member("m1"), grpc_address="elsewhere:1"))


async def test_a_deposed_leader_changes_no_members() -> None:
    """Its barrier succeeds through the new leader, so it must check its own role afterwards."""
    raft = leader_of((member("m1"),))
    raft.is_leader = False
    with pytest.raises(NotLeader, match="no longer the leader"):
        await MembershipChanges(raft).add(member("m2"))


async def test_the_new_disk_of_a_voter_is_not_admitted_automatically() -> None:
    """The old disk may have voted, so an operator must replace it."""
    progress = PeerProgress("new disk", is_learner=True, is_initial_member=False, matched_index=10)
    raft = leader_of((member("m1"), member("m2"), member("m3")), progress)
    await run_one_round(raft)
    raft.propose.assert_not_called()


async def test_learners_that_have_stopped_answering_are_not_promoted() -> None:
    """They look caught up until the leader commits an entry to check."""
    progress = PeerProgress("disk", is_learner=False, is_initial_member=False, matched_index=10)
    raft = leader_of((member("m1"), member("m2", is_voter=False), member("m3", is_voter=False)), progress)
    raft.barrier.side_effect = lambda: raft.configure_mock(peer_progress=lambda _: None)
    await run_one_round(raft)
    raft.barrier.assert_called_once_with()
    raft.propose.assert_not_called()
