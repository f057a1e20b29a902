"""A busy process sends its output less often, and neither loses nor reorders any."""

import asyncio
from typing import Any
from unittest.mock import Mock

import pytest

from worker_agent.protocol.channel import resolved
from worker_agent.protocol.requests import Append
from worker_agent.runtime.pacing import INTERVAL_S_MAX, StreamPace
from worker_agent.runtime.replay.calls import Replay

pytestmark = pytest.mark.usefixtures("virtual_time")


class Reply:
    """One attempt, and the requests that it has sent."""

    def __init__(self) -> None:
        self.sent: list[Append] = []
        self.replay = Replay(self, Mock(patience_s=1, was_paused=False), lambda error: None)

    def call(self, request: Any) -> asyncio.Future[Any]:
        self.sent.append(request)
        return resolved(None)

    @property
    def values(self) -> list[str]:
        return [entry.value for request in self.sent for entry in request.entries]


TOKENS = [f'"{number}"' for number in range(50)]


async def speak(ending: str = "stall") -> Reply:
    reply = Reply()
    with reply.replay.attempt():
        await reply.replay.emit('{"reasoning":"hm"}')
        await reply.replay.emit(TOKENS[0])
        assert [each.starts_reply for each in reply.sent] == [True, True]
        for token in TOKENS[1:]:
            await asyncio.sleep(0.02)
            await reply.replay.emit(token)
        if ending == "stall":
            await asyncio.sleep(INTERVAL_S_MAX)
        elif ending == "write":
            await reply.replay.writer.flush()
        else:
            reply.replay.close()
        assert reply.values[1:] == TOKENS
    return reply


async def test_a_few_streams_send_each_value_at_once() -> None:
    replies = await asyncio.gather(*(speak() for _ in range(8)))
    assert {len(each.sent) for each in replies} == {1 + len(TOKENS)}


@pytest.mark.parametrize("ending", ["stall", "write", "failure"])
async def test_many_streams_send_less_often_but_begin_at_once(ending: str) -> None:
    replies = await asyncio.gather(*(speak(ending) for _ in range(100)))
    assert sum(len(each.sent) for each in replies) < 100 * len(TOKENS) / 5


def test_the_pace_follows_the_number_of_streams() -> None:
    pace = StreamPace()
    for stream_id in range(25):
        pace.count(stream_id, now_s=0)
    assert pace.interval_s(now_s=1.5) == 0.1
    assert pace.interval_s(now_s=2.5) == 0
    for stream_id in range(1_000):
        pace.count(stream_id, now_s=3)
    assert pace.interval_s(now_s=3) == INTERVAL_S_MAX
    assert pace.interval_s(now_s=60) == 0
