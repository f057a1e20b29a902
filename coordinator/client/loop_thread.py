"""An event loop in a thread of its own, for clients whose callers have none: any thread may call, several at once.

A process that is forked has no such thread, and gRPC does not outlive a fork: there every call is refused, for it would
wait for ever.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from concurrent.futures import CancelledError, Future
from typing import Any, TypeVar

from coordinator.client.errors import CLOSED
from coordinator.model.errors import IndefiniteError, InvalidRequest

Answer = TypeVar("Answer")
CLOSE_TIMEOUT_S = 2.0
REST_TIMEOUT_S = 0.5
"""For what is left when the connections are closed to end by itself."""
LOOK_S = 0.5
"""Python hears of a Ctrl-C that comes right before it begins to wait only when that ends."""

FORKED = (
    "this process was forked from one that had used a client, and gRPC does not work here; fork before the first call, "
    'or start processes another way (multiprocessing: the start method "spawn")'
)
_process_ids: list[int] = []
"""The process that began the first loop; empty before that."""


class LoopThread:
    """Starts with the first call. Close it, or the thread ends only with the process."""

    def __init__(self, name: str, close: Callable[[], Awaitable[None]]) -> None:
        """`close` ends, on the loop, what the calls have opened."""
        self._name = name
        self._close = close
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        # The collector may end an iteration in any thread, also in the one that has the lock.
        self._starting = threading.RLock()
        self._calls = set[asyncio.Task[Any]]()
        """What other threads wait for. Belongs to the loop."""

    def close(self) -> None:
        """Ends what is open and the thread; harmless when there is none."""
        with self._starting:
            loop, thread, self._loop, self._thread = self._loop, self._thread, None, None
        if loop is None or thread is None or _is_forked():
            return
        try:
            asyncio.run_coroutine_threadsafe(self._shut_down(), loop).result(CLOSE_TIMEOUT_S)
        finally:
            loop.call_soon_threadsafe(loop.stop)
            thread.join()
            loop.close()

    async def _shut_down(self) -> None:
        """Ends what other threads wait for, then the connections."""
        # Another loop may run already, for a call that came meanwhile.
        calls = [call for call in self._calls if call.get_loop() is asyncio.get_running_loop()]
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await self._close()
        if rest := asyncio.all_tasks() - {asyncio.current_task()}:
            # gRPC's own, which see cancelled calls end: their news must not come to a closed loop. Or a late call.
            _, late = await asyncio.wait(rest, timeout=REST_TIMEOUT_S)
            for call in late:
                call.cancel()
            await asyncio.gather(*late, return_exceptions=True)
        # Here and not after the thread's end: the caller may be on an event loop of its own.
        await asyncio.get_running_loop().shutdown_asyncgens()

    def run(self, call: Coroutine[Any, Any, Answer]) -> Answer:
        """The answer of a coroutine, which runs on the loop. Raises IndefiniteError when this is closed meanwhile."""
        if _is_forked():
            call.close()
            raise InvalidRequest(FORKED)
        loop, begun = self._running_loop(), list[asyncio.Task[Any]]()
        future: Future[Answer] | None = None

        async def noted() -> Answer:
            task = asyncio.current_task()
            assert task is not None
            begun.append(task)
            self._calls.add(task)
            task.add_done_callback(self._calls.discard)
            return await call

        def drop() -> None:
            for task in begun:
                task.cancel()

        try:
            future = asyncio.run_coroutine_threadsafe(noted(), loop)
            while True:
                try:
                    return future.result(LOOK_S)
                except TimeoutError:
                    if future.done():  # It is the call's own, or the answer came at the last moment.
                        return future.result()
                    if loop.is_closed():  # It came when that had done its last turn.
                        raise CancelledError from None
        except CancelledError:
            raise IndefiniteError(CLOSED) from None
        except BaseException:  # Ctrl-C above all: the call must not go on behind the caller's back.
            # It may come when the loop has the call and this has no future of it. One turn later the call has begun.
            if future is None or not future.done():
                loop.call_soon_threadsafe(loop.call_soon, drop)
            raise

    def iterate(self, answers: AsyncGenerator[Answer, None]) -> Generator[Answer, None, None]:
        """The answers of an async generator, which runs on the loop."""
        # After Ctrl-C the answer that was waited for is cancelled, which takes its time; only then can it be closed.
        turn = asyncio.Lock()

        async def next_answer() -> list[Answer]:
            async with turn:
                try:
                    return [await anext(answers)]
                except StopAsyncIteration:
                    return []

        async def close() -> None:
            async with turn:
                await answers.aclose()

        try:
            while answer := self.run(next_answer()):
                yield answer[0]
        finally:
            loop = self._loop
            if loop is None or _is_forked():
                pass  # The client was closed first, and the stream with it.
            elif threading.current_thread() is self._thread:
                # The collector ends what was left half-way in any thread; this one must not wait for itself.
                asyncio.run_coroutine_threadsafe(close(), loop)
            else:
                self.run(close())

    def _running_loop(self) -> asyncio.AbstractEventLoop:
        with self._starting:
            if self._loop is None:
                _process_ids[:] = [os.getpid()]
                loop = asyncio.new_event_loop()
                thread = threading.Thread(target=loop.run_forever, name=self._name, daemon=True)
                thread.start()
                self._loop, self._thread = loop, thread  # Only now: Ctrl-C may come between any two of these lines.
            return self._loop


def _is_forked() -> bool:
    return bool(_process_ids) and _process_ids[0] != os.getpid()
