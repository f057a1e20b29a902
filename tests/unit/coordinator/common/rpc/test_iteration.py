"""An async generator, iterated from a thread that has no event loop."""

import asyncio
import itertools
import threading
from contextlib import closing
from unittest.mock import AsyncMock

import pytest

from coordinator.common.model.errors import IndefiniteError, Unreachable
from coordinator.common.rpc.loop_thread import LoopThread
from tests.support.waiting import WAIT_S


@pytest.fixture
def thread():
    with closing(LoopThread("test", AsyncMock())) as running:
        yield running


class Pages:
    """Yields consecutive numbers without end, and waits before each page."""

    def __init__(self, page_items):
        self.page_items = page_items
        self.yielded = 0
        self.is_closed = False

    async def __call__(self):
        try:
            while True:
                await asyncio.sleep(0)
                for _ in range(self.page_items):
                    self.yielded += 1
                    yield self.yielded
        finally:
            await asyncio.sleep(0)
            self.is_closed = True


async def settle():
    """Give the loop's other tasks many passes."""
    for _ in range(50):
        await asyncio.sleep(0)


def test_threads_are_crossed_once_for_each_page(thread, monkeypatch):
    """5,000 items in 50 pages wake the loop about 50 times."""

    async def running_loop():
        return asyncio.get_running_loop()

    loop = thread.run(running_loop())
    wake_ups = []
    wake = loop.call_soon_threadsafe

    def counted(*arguments, **options):
        wake_ups.append(None)
        return wake(*arguments, **options)

    monkeypatch.setattr(loop, "call_soon_threadsafe", counted)
    with closing(thread.iterate(Pages(100)())) as numbers:
        assert list(itertools.islice(numbers, 5_000)) == list(range(1, 5_001))
    assert len(wake_ups) <= 55


def test_a_live_item_does_not_wait_for_the_next(thread):
    """Each item arrives although the generator produces the next only after that."""
    consumed = threading.Semaphore(0)

    async def live():
        for number in range(3):
            yield number
            assert await asyncio.to_thread(consumed.acquire, timeout=WAIT_S)

    received = []
    for number in thread.iterate(live()):
        received.append(number)
        consumed.release()
    assert received == [0, 1, 2]


@pytest.mark.parametrize(
    ("page_items", "batch_items_max", "yielded"), [(1, 1_000, 2), (100, 1_000, 101), (10**9, 1_000, 1_000), (100, 1, 1)]
)
def test_reading_ahead_is_bounded(thread, page_items, batch_items_max, yielded):
    """While the consumer is busy, the generator stops after a full batch, or at the first item of the next page."""
    pages = Pages(page_items)
    with closing(thread.iterate(pages(), batch_items_max)) as numbers:
        next(numbers)
        thread.run(settle())
        assert pages.yielded == yielded


def test_break_closes_the_generator(thread):
    """The generator's cleanup has finished when the statement after the loop runs."""
    pages = Pages(100)
    for _ in thread.iterate(pages()):
        break
    assert pages.is_closed


async def failing():
    yield 1
    yield 2
    await asyncio.sleep(0)
    yield 3
    raise Unreachable("the next page failed")


def test_an_error_follows_the_items_before_it(thread):
    """No item is lost to an error that the generator has already met."""
    numbers = thread.iterate(failing())
    for expected in (1, 2, 3):
        assert next(numbers) == expected
        thread.run(settle())
    with pytest.raises(Unreachable, match="the next page failed"):
        next(numbers)


def test_an_error_after_a_break_is_not_raised(thread, caplog):
    """A consumer that has stopped does not hear of a failure in what it never asked for."""
    numbers = thread.iterate(failing())
    assert list(itertools.islice(numbers, 3)) == [1, 2, 3]
    thread.run(settle())
    numbers.close()
    assert not caplog.records


def test_closing_the_client_fails_an_unfinished_iteration(thread):
    """A listing that was cut short does not pass for a complete one."""
    pages = Pages(100)
    numbers = thread.iterate(pages())
    next(numbers)
    thread.close()
    with pytest.raises(IndefiniteError, match="was closed"):
        list(numbers)
