"""A lease grant waits for the leader lease."""

import asyncio

from coordinator.api.v1.session_pb2 import LeaseGrant, OpenResponse
from coordinator.core.control.interface import SendToNode
from coordinator.server.grants import GrantGate


def grant(session: int, sequence: int) -> SendToNode:
    return SendToNode(session=session, message=OpenResponse(lease_grant=LeaseGrant(heartbeat_sequence=sequence)))


async def test_a_short_lapse_of_the_lease_loses_no_grant() -> None:
    """Nothing is sent without the lease, and a grant from an ended term never is."""
    lease = asyncio.Event()
    sent: list[SendToNode] = []
    gate = GrantGate(lease.is_set, sent.append)
    gate.put(grant(9, 1))
    gate.clear()
    gate.put(grant(1, 1))
    gate.put(grant(1, 2))
    await asyncio.sleep(0.3)
    assert not sent
    lease.set()
    await asyncio.sleep(0.05)
    gate.put(grant(2, 1))
    assert sent == [grant(1, 2), grant(2, 1)]
