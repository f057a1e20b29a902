"""What a leader does when its own background work fails."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

from coordinator.server.leader import LeaderDriver


async def test_an_unexpected_error_is_fatal(virtual_time: None) -> None:
    """Otherwise the master would keep leading without controllers."""
    error = RuntimeError("a bug")
    master = MagicMock(self_id="m1", leader_id="m1")
    master.raft.barrier = AsyncMock(side_effect=error)
    channels = Mock(address=lambda _: "m1:7100")
    fatal = asyncio.Queue[BaseException]()
    LeaderDriver(master=master, hub=Mock(), channels=channels, discovery=Mock(), on_fatal=fatal.put_nowait)
    [on_leadership] = master.raft.on_leadership.call_args.args
    on_leadership(True, 1)
    assert await asyncio.wait_for(fatal.get(), 1) is error
