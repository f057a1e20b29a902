"""Keep one stream to each shard worker, and carry a `Holder`'s frames over it.

Invariant: a stream that has broken, even without notice, is replaced before the leases of its attempts end.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Set
from contextlib import suppress
from typing import Any

from coordinator.api.v1.dispatch_pb2 import DispatcherFrame, InstanceHello
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, TimedOut, Unreachable
from coordinator.common.rpc.state.calls import StateCalls
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.ticks import DelayedEvent, until_tick_s
from worker_agent.tasks.executor.owners.holder import CHECK_S, Holder, Stream

MAP_CHECK_S = 1.0
"""The shortest interval between polls of the shard map. A new shard worker first copies a shard, so no task waits."""
MAP_TIMEOUT_S = 5.0
RECONNECT_S_MAX = 2.0
FLUSH_POLL_S = 0.01
_log = logging.getLogger(__name__)


class Streams:
    """Keeps a stream open to each worker in the shard map. Call `on_change` when `Holder.is_busy` may have changed."""

    def __init__(self, holder: Holder, hello: InstanceHello, calls: StateCalls, clock: Clock, lease_s: float) -> None:
        self._holder = holder
        self._hello = hello
        self._calls = calls
        self._clock = clock
        self._lease_s = lease_s
        self._connections: dict[str, asyncio.Task[None]] = {}
        """The asyncio task that keeps each shard worker connected, by the worker's address."""
        self._attached: set[Stream] = set()
        """The streams on which a frame has arrived."""
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = BackgroundTasks(lambda _, error: _log.error("internal error in a task stream", exc_info=error))
        self.detached_since_s: float | None = clock.monotonic() - lease_s
        """The monotonic time since which no shard worker has been attached; None while one is.

        A worker is attached once it has answered on a stream. The initial value is one lease in the past, so that an
        instance that has never attached reports a problem at once.
        """
        self.problem = "not attached to a shard worker yet"
        self.after_frame: Callable[[], None] = lambda: None
        """Called when the holder has applied a whole frame, and may be used again."""

    def start(self) -> None:
        """Start connecting."""
        self._tasks.spawn(self._follow_map())

    async def close(self) -> None:
        """Disconnect."""
        await self._tasks.close()
        if self._timer:
            self._timer.cancel()

    def on_change(self) -> None:
        """Schedule the next `Holder.check`, if the holder is busy and none is scheduled."""
        if self._timer is None and self._holder.is_busy:
            self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        self._timer = None
        self._holder.check()
        self.on_change()

    async def flush(self) -> None:
        """Return once each connected shard worker has answered all that was sent before this call."""
        sent_s = self._clock.monotonic()
        for stream in self._holder.streams:  # Even the answer to a hello can have assignments.
            self._holder.ping(stream)
        while any(each.answered_s < sent_s for each in self._holder.streams):  # noqa: ASYNC110
            await asyncio.sleep(FLUSH_POLL_S)

    async def _follow_map(self) -> None:
        while True:
            with suppress(CoordinatorError):
                if self._connections:
                    addresses = await self._calls.map.poll_workers(MAP_TIMEOUT_S)
                else:
                    table = await self._calls.map.refresh(MAP_TIMEOUT_S)
                    addresses = table.worker_addresses()
                self._connect_to(addresses)
            if self._connections:
                await self._calls.map.wait_for_workers(MAP_CHECK_S)
            else:  # It can run nothing until it knows a shard worker.
                await asyncio.sleep(CHECK_S)

    def _connect_to(self, addresses: Set[str]) -> None:
        for address in addresses - self._connections.keys():
            self._connections[address] = self._tasks.spawn(self._stay_attached(address))
        for address in self._connections.keys() - addresses:
            self._connections.pop(address).cancel()

    async def _stay_attached(self, address: str) -> None:
        backoff = Backoff(0.05, RECONNECT_S_MAX, random.Random(), jitter=0.5)
        while True:
            try:
                await self._attach(address, backoff)
            except CoordinatorError as error:
                self.problem = f"not attached to any shard worker; the last error from {address}: {error}"
            delay_s = backoff.next_s()
            if self._holder.held:  # A late reconnection would lose running attempts.
                delay_s = min(delay_s, CHECK_S)
            await asyncio.sleep(delay_s)

    async def _attach(self, address: str, backoff: Backoff) -> None:
        """Run one connection, and raise the CoordinatorError that ends it."""
        link = await self._calls.connect(address, self._calls.clock(MAP_TIMEOUT_S))
        call = link.dispatch.Attach()
        has_frame = DelayedEvent()
        stream = self._holder.connect(has_frame.set)
        stream.wake_lazily = has_frame.set_soon
        reader = asyncio.create_task(self._read(call, stream, address=address, backoff=backoff))
        writer = asyncio.create_task(self._write(call, stream, has_frame))  # If it fails, the reader gets the status.
        try:
            await self._watch(reader, stream, address)
        finally:
            self._detach(stream, address)
            for each in (reader, writer, call):
                each.cancel()
            await asyncio.gather(reader, writer, return_exceptions=True)

    async def _watch(self, reader: asyncio.Task[None], stream: Stream, address: str) -> None:
        """Raise the reader's error, or TimedOut if heartbeats go unanswered.

        A connection can break without either end noticing. Without attempts there are no heartbeats, and the link's
        own pings find that.
        """
        while True:
            await asyncio.wait([reader], timeout=until_tick_s(self._lease_s / 2))
            if reader.done():
                return reader.result()
            if stream.unanswered_s > self._lease_s / 3:
                raise TimedOut(f"{address} has not answered for {stream.unanswered_s:.1f} s")

    def _detach(self, stream: Stream, address: str) -> None:
        self._holder.disconnect(stream)
        if stream in self._attached:
            self._attached.remove(stream)
            _log.info("detached from the shard worker at %s", address)
            self.detached_since_s = None if self._attached else self._clock.monotonic()

    async def _write(self, call: Any, stream: Stream, has_frame: asyncio.Event) -> None:
        frame = self._holder.take_frame(stream)
        assert frame is not None, "a new stream has a heartbeat due"
        frame.hello.CopyFrom(self._hello)
        while True:
            if stream.messages:  # Some messages did not fit into the frame.
                has_frame.set()
            if frame is not None:
                await call.write(frame)
            await has_frame.wait()
            has_frame.clear()
            frame = self._holder.take_frame(stream)

    async def _read(self, call: Any, stream: Stream, *, address: str, backoff: Backoff) -> None:
        """Pass frames to the holder, and raise the CoordinatorError that ends the stream."""

        def on_frame(frame: DispatcherFrame) -> None:
            if stream not in self._attached:
                self._attached.add(stream)
                self.detached_since_s = None
                backoff.reset()
            self._holder.on_frame(stream, frame)
            self.after_frame()
            self.on_change()

        await call.deliver(on_frame)
        raise Unreachable(f"{address} closed the stream")
