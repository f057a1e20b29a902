"""The event loop in a thread of its own, for callers that have none."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import AsyncGenerator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from coordinator.common.model.errors import IndefiniteError, InvalidRequest
from coordinator.common.rpc.loop_thread import LoopThread
from tests.support.waiting import WAIT_S


async def _nothing() -> None:
    pass


def test_waiting_thread_gets_an_error_on_close() -> None:
    """A thread waiting at close gets an exception with the reason; the next call restarts the loop."""
    thread, has_begun = LoopThread("test", _nothing), threading.Event()

    async def never() -> None:
        has_begun.set()
        await asyncio.Event().wait()

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(thread.run, never())
        has_begun.wait()
        thread.close()
        with pytest.raises(IndefiniteError, match="was closed"):
            waiting.result()
    thread.run(_nothing())
    thread.close()


def test_ctrl_c_ends_a_blocked_iteration() -> None:
    """Ctrl-C raises KeyboardInterrupt, even if the stream takes a moment to cancel."""
    ended: list[bool] = []

    async def answers() -> AsyncGenerator[int]:
        caller = threading.main_thread().ident
        assert caller is not None
        asyncio.get_running_loop().call_soon(signal.pthread_kill, caller, signal.SIGINT)
        try:
            await asyncio.Event().wait()
        finally:
            for _ in range(100):
                await asyncio.sleep(0)
            ended.append(True)
        yield 1

    # A shell that starts the tests in the background makes them ignore SIGINT.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with closing(LoopThread("test", _nothing)) as thread:
            with pytest.raises(KeyboardInterrupt):
                next(thread.iterate(answers()))
            assert ended
    finally:
        signal.signal(signal.SIGINT, handler)


def test_iterator_collected_in_the_loop_thread_does_not_deadlock() -> None:
    """The garbage collector may close an iteration in any thread, so the loop must not wait for itself."""
    ended = threading.Event()

    async def answers() -> AsyncGenerator[int]:
        try:
            while True:
                yield 1
        finally:
            ended.set()

    with closing(LoopThread("test", _nothing)) as thread:
        iteration = thread.iterate(answers())
        assert next(iteration) == 1

        async def collect() -> None:
            iteration.close()

        thread.run(collect())
        assert ended.wait(WAIT_S)


def test_call_after_fork_raises_a_clear_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call in a forked process would hang, since neither the loop's thread nor gRPC's threads exist there."""
    with closing(LoopThread("test", _nothing)) as thread:
        thread.run(_nothing())
        with monkeypatch.context() as forked:
            forked.setattr("os.getpid", lambda: -1)
            with pytest.raises(InvalidRequest, match="was forked from one that had used a client"):
                thread.run(_nothing())
        thread.run(_nothing())


def test_a_slow_close_is_no_error_and_still_finishes(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a starved machine, the end of `with connect()` must not fail a caller whose work has succeeded."""
    monkeypatch.setattr("coordinator.common.rpc.loop_thread.CLOSE_TIMEOUT_S", 0.0)
    may_close = threading.Event()
    has_closed = threading.Event()

    async def close_slowly() -> None:
        await asyncio.to_thread(may_close.wait, WAIT_S)
        has_closed.set()

    async def current_thread() -> threading.Thread:
        return threading.current_thread()

    loop = LoopThread("test", close_slowly)
    thread = loop.run(current_thread())
    try:
        loop.close()
    finally:
        may_close.set()
    thread.join(WAIT_S)
    assert has_closed.is_set()
    assert not thread.is_alive()
