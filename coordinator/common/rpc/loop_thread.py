"""Run an event loop in a background thread for blocking callers. Any number of threads may call concurrently.

Neither the thread nor gRPC survives a fork. Calls in a forked child are rejected because they would hang.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from concurrent.futures import CancelledError, Future
from contextlib import closing, suppress
from queue import Empty, SimpleQueue
from typing import Any

from coordinator.common.rpc.batch_reader import BATCH_ITEMS_MAX, BatchReader
from coordinator.common.rpc.errors import client_closed
from coordinator.common.rpc.forks import check_not_forked, is_forked
from coordinator.common.runtime.background import BackgroundTasks

CLOSE_TIMEOUT_S = 2.0
"""How long `close` waits. On a machine that is slower than that, the thread finishes closing in the background."""
DRAIN_TIMEOUT_S = 0.5
"""How long the remaining tasks may take to finish after the connections are closed."""
POLL_S = 0.5
"""Bounds each wait. Python handles a Ctrl-C that arrives just before a wait only when the wait ends."""


class LoopThread:
    """An event loop thread that starts on the first call and runs until it is closed."""

    def __init__(self, name: str, close: Callable[[], Awaitable[None]]) -> None:
        """Configure the thread. `close` runs on the loop at shutdown to release resources."""
        self._name = name
        self._close = close
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        # Reentrant, because the garbage collector may finalize an iterator in the thread that holds the lock.
        self._starting = threading.RLock()
        self._calls = BackgroundTasks()
        """The tasks that other threads are waiting for. Accessed only on the loop."""

    def close(self) -> None:
        """Release resources and stop the thread, if it is running."""
        with self._starting:
            loop, thread, self._loop, self._thread = self._loop, self._thread, None, None
        if loop is None or thread is None or is_forked():
            return
        shutdown = asyncio.run_coroutine_threadsafe(self._shut_down(), loop)
        shutdown.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
        thread.join(CLOSE_TIMEOUT_S)
        if shutdown.done():
            shutdown.result()  # Raise its error, if any.

    async def _shut_down(self) -> None:
        """Cancel pending calls, then close the connections."""
        # A concurrent call may already have started a new loop.
        calls = [call for call in self._calls if call.get_loop() is asyncio.get_running_loop()]
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await self._close()
        if rest := asyncio.all_tasks() - {asyncio.current_task()}:
            # Wait for late calls and for gRPC's internal tasks, whose completions must not reach a closed loop.
            _, late = await asyncio.wait(rest, timeout=DRAIN_TIMEOUT_S)
            for call in late:
                call.cancel()
            await asyncio.gather(*late, return_exceptions=True)
        # Do this before the thread exits, because the caller's thread may be running its own loop.
        await asyncio.get_running_loop().shutdown_asyncgens()

    def run[Result](self, call: Coroutine[Any, Any, Result]) -> Result:
        """Run a coroutine on the loop and return its result. Raise IndefiniteError if the loop is closed first."""
        if is_forked():
            call.close()
        check_not_forked()
        loop, started = self._running_loop(), list[asyncio.Task[Any]]()
        future: Future[Result] | None = None

        async def tracked() -> Result:
            task = asyncio.current_task()
            assert task is not None
            started.append(task)
            self._calls.add(task)
            return await call

        def drop() -> None:
            for task in started:
                task.cancel()

        try:
            future = asyncio.run_coroutine_threadsafe(tracked(), loop)
            while True:
                try:
                    return future.result(POLL_S)
                except TimeoutError:
                    if future.done():  # The call itself timed out, or it finished just now.
                        return future.result()
                    if loop.is_closed():  # The call was submitted after the loop's last iteration.
                        raise CancelledError from None
        except CancelledError:
            raise client_closed() from None
        except BaseException:  # Usually Ctrl-C. The call must not continue in the background.
            # The interrupt may land between submission and assigning `future`. The task starts one iteration later, so
            # cancel it then.
            if future is None or not future.done():
                loop.call_soon_threadsafe(loop.call_soon, drop)
            raise

    def iterate[Result](
        self, items: AsyncGenerator[Result], batch_items_max: int = BATCH_ITEMS_MAX
    ) -> Generator[Result]:
        """Run an async generator on the loop and yield its items. Raise IndefiniteError if the loop is closed first."""
        check_not_forked()
        loop = self._running_loop()
        batches: SimpleQueue[list[Result]] = SimpleQueue()
        reader = BatchReader(items, batches.put, batch_items_max)
        reading: Future[None] | None = None
        try:
            reading = asyncio.run_coroutine_threadsafe(reader.run(self._calls), loop)
            reading.add_done_callback(lambda _: batches.put([]))  # Only the last batch is empty.
            while batch := _next_batch(batches, loop):
                yield from batch
                check_not_forked()
                with suppress(RuntimeError):  # The loop is closed, which the next batch reports.
                    loop.call_soon_threadsafe(reader.request)
            if reading.cancelled():
                raise client_closed()
            reading.result()  # Raise the generator's error, if any.
        finally:
            if reading is None or not reading.done():
                self._stop_reading(reader, loop)

    def _stop_reading(self, reader: BatchReader[Any], loop: asyncio.AbstractEventLoop) -> None:
        if loop is not self._loop:
            return  # Closing the client already closed the stream.
        if is_forked() or sys.is_finalizing():
            return  # The loop's thread no longer runs.
        if threading.current_thread() is self._thread:
            # The garbage collector may finalize an iterator on the loop's thread, which must not wait for itself.
            asyncio.run_coroutine_threadsafe(reader.close(), loop)
        else:
            self.run(reader.close())

    def _running_loop(self) -> asyncio.AbstractEventLoop:
        with self._starting:
            if self._loop is None:
                loop = asyncio.new_event_loop()
                thread = threading.Thread(target=_run_and_close, args=[loop], name=self._name, daemon=True)
                thread.start()
                self._loop, self._thread = loop, thread  # Assign last, in case Ctrl-C interrupts the setup.
            return self._loop


def _next_batch[Item](batches: SimpleQueue[list[Item]], loop: asyncio.AbstractEventLoop) -> list[Item]:
    while True:
        try:
            return batches.get(timeout=POLL_S)
        except Empty:
            if loop.is_closed() and batches.empty():  # The reader was submitted after the loop's last iteration.
                raise client_closed() from None


def _run_and_close(loop: asyncio.AbstractEventLoop) -> None:
    with closing(loop):
        loop.run_forever()
