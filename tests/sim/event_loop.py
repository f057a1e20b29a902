"""An asyncio event loop in virtual time. Each simulated process gets one, and runs its real coroutines on it.

As in asyncio, the loop runs in ticks. A tick runs the callbacks that were ready when it began, in order. Callbacks that
become ready meanwhile wait for the next tick. The host schedules the ticks, and may be paused or blocked on its disk.
It may also end the process between two callbacks, so a crash can happen at any `await`.

The loop implements only the parts of asyncio's interface that the code under test uses.
"""

from __future__ import annotations

import asyncio
import contextvars
import itertools
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, cast

from coordinator.common.model.errors import CoordinatorError

if TYPE_CHECKING:
    from tests.sim.raft.net import Endpoint, Listener, Network


class Host(Protocol):
    """The simulated process that owns a loop."""

    id: str

    def monotonic_s(self) -> float:
        """Return the process's monotonic time."""
        ...

    def tick_later(self) -> None:
        """Schedule one call of `run_tick` for when the process can next run."""
        ...

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Run `action` after `seconds` on the process's clock, even if the process is paused."""
        ...

    def run_in_thread(self, executor: Any, job: Callable[[], object], future: asyncio.Future[Any]) -> None:
        """Run a blocking job at some later time, and complete `future` with its outcome."""
        ...

    def called(self) -> bool:
        """Check the effects of a callback. Return False to defer the rest of the tick, or raise to end the process."""
        ...

    def failed(self, context: dict[str, Any]) -> None:
        """Report an unhandled error, like asyncio's exception handler."""
        ...


class Handle:
    """A scheduled callback that can be cancelled."""

    __slots__ = ("arguments", "callback", "context", "is_cancelled", "when_s")

    def __init__(
        self, callback: Callable[..., object], arguments: tuple[Any, ...], context: Any, when_s: float = 0.0
    ) -> None:
        self.callback = callback
        self.arguments = arguments
        self.context = context or contextvars.copy_context()
        self.when_s = when_s
        self.is_cancelled = False

    def cancel(self) -> None:
        """Cancel the callback."""
        self.is_cancelled = True


class NumberedTask(asyncio.Task[Any]):
    """A task whose hash does not depend on its address, so that sets of tasks have a reproducible order."""

    def __init__(self, number: int, coro: Any, **options: Any) -> None:
        self._number = number
        super().__init__(coro, **options)

    def __hash__(self) -> int:
        return self._number


class SimLoop:
    """Invariant: while the loop is alive and a callback is ready, a tick has been requested from the host.

    This is not a subclass of asyncio's loop, which would add 34 unused methods.
    """

    def __init__(self, host: Host, network: Network) -> None:
        self.is_dead = False
        self._loop = cast("asyncio.AbstractEventLoop", self)
        self._host = host
        self._network = network
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._task_numbers = itertools.count()
        self._ready: deque[Handle] = deque()
        self._is_tick_due = False

    # Ticks

    def run_tick(self) -> None:
        """Run the callbacks that are ready now."""
        self._is_tick_due = False
        ready = self._ready
        asyncio._set_running_loop(self._loop)
        try:
            for _ in range(len(ready)):
                handle = ready.popleft()
                if not handle.is_cancelled:
                    handle.context.run(handle.callback, *handle.arguments)
                    if not self._host.called():
                        break
        finally:
            asyncio._set_running_loop(None)
        self._want_tick()

    def _want_tick(self) -> None:
        if self._ready and not self._is_tick_due and not self.is_dead:
            self._is_tick_due = True
            self._host.tick_later()

    def die(self) -> None:
        """Kill the loop. No more callbacks run, including those scheduled later."""
        self.is_dead = True
        self._ready.clear()
        for task in list(self._tasks):
            # Close it now, because garbage collection is not deterministic.
            task._log_destroy_pending = False  # type: ignore[attr-defined]
            cast("Coroutine[Any, Any, Any]", task.get_coro()).close()
        self._tasks.clear()

    # The asyncio interface

    def time(self) -> float:
        return self._host.monotonic_s()

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, context)
        if not self.is_dead:
            self._ready.append(handle)
            self._want_tick()
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Handle(callback, args, context, when)
        self._wait(handle)
        return handle

    def _wait(self, handle: Handle) -> None:
        if not self.is_dead:
            self._host.after(max(0.0, handle.when_s - self.time()), lambda: self._due(handle))

    def _due(self, handle: Handle) -> None:
        if handle.is_cancelled or self.is_dead:
            return
        if self.time() < handle.when_s - 1e-9:
            # The host's clock was stopped in the meantime.
            self._wait(handle)
            return
        self._ready.append(handle)
        self._want_tick()

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._loop)

    def create_task(self, coro: Any, *, name: Any = None, context: Any = None) -> asyncio.Task[Any]:
        task = NumberedTask(next(self._task_numbers), coro, loop=self._loop, name=name or "task", context=context)
        task.add_done_callback(self._task_done)
        self._tasks[task] = None
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, CoordinatorError):
            self.call_exception_handler({"message": f"{task.get_name()} failed", "exception": error})

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        if self.is_dead:
            raise GeneratorExit  # `die` is closing a coroutine whose `finally` block awaits a thread.
        future = self.create_future()
        self._host.run_in_thread(executor, partial(func, *args), future)
        return future

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self.is_dead

    def is_closed(self) -> bool:
        return self.is_dead

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.is_dead:
            self._host.failed(context)

    # Sockets

    async def sock_accept(self, sock: Any) -> tuple[Any, Any]:
        listener: Listener = sock
        await listener.wait(self)
        return listener.accept()

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any, **options: Any) -> tuple[Any, Any]:
        return await self._attach(protocol_factory, sock)

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        endpoint = self._network.dial(self, self._host.id, host)
        try:
            await endpoint.connected
        except BaseException:
            endpoint.abort()
            raise
        return await self._attach(protocol_factory, endpoint)

    async def _attach(self, protocol_factory: Callable[[], asyncio.Protocol], endpoint: Endpoint) -> tuple[Any, Any]:
        """Attach a protocol to an open connection. As in asyncio, one tick connects it and wakes the caller."""
        protocol = protocol_factory()
        made = self.create_future()
        self.call_soon(endpoint.attach, protocol)
        self.call_soon(lambda: None if made.done() else made.set_result(None))
        try:
            await made
        except BaseException:
            endpoint.close()
            raise
        return endpoint, protocol
