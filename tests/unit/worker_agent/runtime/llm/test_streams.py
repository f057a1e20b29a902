"""A paced body loses nothing, however the stream ends."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from worker_agent.runtime.llm.chat.streams import PacedBody

pytestmark = pytest.mark.usefixtures("virtual_time")


class Source:
    """Has ten digits that arrive 20 ms apart, and then stalls for a minute before it breaks."""

    is_closed = False

    async def __aiter__(self) -> AsyncIterator[bytes]:
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        for digit in range(10):
            delay_s = begun_s + digit * 0.02 - loop.time()
            if delay_s > 0:
                await asyncio.sleep(delay_s)
            yield b"%d" % digit
        await asyncio.sleep(60)
        raise ConnectionResetError

    async def aclose(self) -> None:
        self.is_closed = True


@pytest.mark.parametrize(("pause_s", "expected"), [(0, b"0 1 2 3 4 5 6 7 8 9"), (0.11, b"0 12345 6789")])
async def test_what_has_arrived_does_not_wait_for_more(pause_s: float, expected: bytes) -> None:
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    pieces = aiter(PacedBody(Source(), lambda: pause_s))
    assert [await anext(pieces) for _ in expected.split()] == expected.split()
    assert loop.time() < begun_s + 1
    with pytest.raises(ConnectionResetError):
        await anext(pieces)


async def test_closing_ends_the_reader() -> None:
    tasks = asyncio.all_tasks()
    source = Source()
    body = PacedBody(source, lambda: 0.05)
    pieces = aiter(body)
    await anext(pieces)
    await anext(pieces)
    await body.aclose()
    assert source.is_closed
    assert asyncio.all_tasks() == tasks
