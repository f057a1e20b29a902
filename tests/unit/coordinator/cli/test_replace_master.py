"""The leader's handling of ReplaceMaster, on the real state machine and without connections."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from coordinator.api.v1 import cluster_pb2, command_pb2
from coordinator.common.config.settings import ClusterConfig, MasterSettings
from coordinator.common.model import WallMs
from coordinator.common.model.errors import InvalidRequest
from coordinator.core.machine.machine import apply
from coordinator.core.machine.state import State
from coordinator.core.raft.interface import PeerProgress
from coordinator.core.serving import Call
from coordinator.server.rpc.base import ClusterParts
from coordinator.server.rpc.masters import ClusterMasters

CALL = cast(Call, SimpleNamespace(time_remaining=lambda: 5.0))


class Leader:
    """A fake leader m1 that is also its own Raft node and forwarder; m2 is connected at any address."""

    self_id = "m1"
    config = ClusterConfig(masters=tuple(MasterSettings(id, "g:1", "p:1", "h:1") for id in ("m1", "m2", "m3")))

    def __init__(self) -> None:
        self.raft = self
        self.state = State()
        self.standings = {"m2": PeerProgress("new", is_learner=True, is_initial_member=False, matched_index=1)}
        self.places: list[str] = []
        """The addresses set for m2."""

    def status(self) -> SimpleNamespace:
        """Return a status with nothing to catch up on."""
        return SimpleNamespace(commit_index=0)

    def peer_progress(self, id: str) -> PeerProgress | None:
        """Return the peer's progress."""
        return self.standings.get(id)

    def move_peer(self, id: str, address: str) -> None:
        """Record the address."""
        self.places.append(address)

    async def submit(self, command: command_pb2.Command, request_id: str, call: Call) -> None:
        """Apply an admission and make the disk a voter."""
        self.state = apply(self.state, command, self.state.index + 1, WallMs(1)).state
        disk_id = command.admit_master.disk_id
        self.standings["m2"] = PeerProgress(disk_id, is_learner=False, is_initial_member=False, matched_index=1)

    async def answer(self, call: Call, here: Callable[[], Awaitable[Any]], name: str, request: Any) -> Any:
        """Answer locally, as the leader."""
        return await here()


@pytest.fixture
def leader() -> Leader:
    """Return the fake leader."""
    return Leader()


@pytest.fixture
def service(leader: Leader) -> ClusterMasters:
    """Return the servicer under test."""
    return ClusterMasters(cast(ClusterParts, SimpleNamespace(master=leader, forwarder=leader)))


async def test_a_replaced_master_may_move_again(leader: Leader, service: ClusterMasters) -> None:
    """Each new address is committed, even for the same disk; a repeated or empty one changes nothing."""
    indexes = []
    for address in ("a.example:1", "b.example:1", "b.example:1", ""):
        request = cluster_pb2.ReplaceMasterRequest(master_id="m2", peer_address=address)
        assert (await service.ReplaceMaster(request, CALL)).disk_id == "new"
        indexes.append(leader.state.index)
        assert leader.state.masters["m2"].peer_address == (address or "b.example:1")
    assert indexes == [1, 2, 2, 2]


async def test_a_typo_in_an_address_is_refused(leader: Leader, service: ClusterMasters) -> None:
    """An invalid address is rejected before any peer is moved."""
    for address in ("10.0.0..7:7152", "nowhere", "a.example:0", "0.0.0.0:7152"):
        with pytest.raises(InvalidRequest, match=f"^peer address '{address}' of m2 "):
            await service.ReplaceMaster(cluster_pb2.ReplaceMasterRequest(master_id="m2", peer_address=address), CALL)
    assert leader.places == []
