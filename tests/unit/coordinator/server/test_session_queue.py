"""The order in which the leader sends queued session messages."""

from coordinator.api.v1 import session_pb2
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.server.rpc.sessions import SessionSender


async def test_lease_grants_overtake_dispatches() -> None:
    """A grant stays behind the assignment, and the farewell stays last."""
    sent: list[str | None] = []

    async def write(message: session_pb2.OpenResponse) -> None:
        sent.append(message.WhichOneof("message"))

    session = SessionSender(1, "w1")
    session.put(session_pb2.OpenResponse(launch_dispatch=session_pb2.LaunchDispatch()))
    session.put_assignment()
    session.put(session_pb2.OpenResponse(lease_grant=session_pb2.LeaseGrant()))
    session.end(session_pb2.OpenResponse(farewell=session_pb2.Farewell()), drop_queued=False)
    await session.pump(write, lambda node_id: session_pb2.Assignment(), LoopBudget())
    assert sent == ["assignment", "lease_grant", "launch_dispatch", "farewell"]
