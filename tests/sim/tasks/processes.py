"""Virtual time, processes that freeze and die, and the calls and streams between them."""

from __future__ import annotations

import asyncio
import heapq
import itertools
from collections.abc import Callable, Coroutine
from functools import partial
from random import Random
from typing import Any, cast

from google.protobuf.message import Message

from coordinator.common.model.clock import Monotonic, WallMs
from coordinator.common.model.errors import TimedOut
from tests.sim.event_loop import SimLoop

START_MS = 1_800_000_000_000
CALL_S = 2.0


class Kernel:
    """The queue of events, and the state of the network."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now_s = 0.0
        self.clock_step_ms = 0
        """How far the cluster's time is off."""
        self.trouble = 0.0
        """The share of messages that are slow, and of calls that are lost."""
        self.log: list[str] = []
        self.processes: list[Process] = []
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    def note(self, text: str) -> None:
        self.log.append(f"{self.now_s:8.4f} {text}")

    def at(self, time_s: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._events, (time_s, next(self._numbers), action))

    def after(self, delay_s: float, action: Callable[[], object]) -> None:
        self.at(self.now_s + delay_s, action)

    def run_for(self, duration_s: float) -> None:
        end_s, count = self.now_s + duration_s, 0
        while self._events and self._events[0][0] <= end_s:
            time_s, _, action = heapq.heappop(self._events)
            count = count + 1 if time_s == self.now_s else 0
            assert count < 10_000, "a process spins without waiting"
            self.now_s = time_s
            action()
        self.now_s = end_s

    def delay_s(self) -> float:
        """Return the time that a message or a commit takes."""
        return self.rng.uniform(0, 0.8) if self.rng.random() < self.trouble else self.rng.uniform(0.0002, 0.004)


class _Loop(SimLoop):
    refuses: Callable[[str], bool]

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        """Serve the probes of instances, for which anything but a refusal means the same."""
        raise ConnectionRefusedError if self.refuses(host) else TimeoutError


class Process:
    """The host of an event loop, and its clock."""

    is_set = True

    def __init__(self, kernel: Kernel, name: str) -> None:
        self.kernel, self.id = kernel, name
        self.loop = _Loop(self, cast(Any, None))
        self.frozen_until_s = 0.0
        self._offset_ms = kernel.rng.randrange(50)
        kernel.processes.append(self)

    def monotonic(self) -> Monotonic:
        return Monotonic(self.kernel.now_s)

    def wall_ms(self) -> WallMs:
        return WallMs(START_MS + self.kernel.clock_step_ms + self._offset_ms + int(1000 * self.kernel.now_s))

    def spawn(self, work: Callable[..., Coroutine[Any, Any, object]], *arguments: object) -> None:
        self.loop.call_soon(lambda: self.loop.create_task(work(*arguments)))

    async def call[T](self, target: Process, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run work in another process. The request and the reply can be lost. Raises CoordinatorError."""
        kernel, reply = self.kernel, self.loop.create_future()

        def send(to: Process, action: Callable[[], object]) -> None:
            if kernel.rng.random() >= kernel.trouble:
                kernel.after(kernel.delay_s(), partial(to.loop.call_soon, action))

        def answer(done: asyncio.Task[T]) -> None:
            send(self, lambda: None if reply.done() else reply.set_result(done))

        send(target, lambda: target.loop.create_task(work()).add_done_callback(answer))
        try:
            async with asyncio.timeout(CALL_S):
                return cast(T, (await reply).result())
        except TimeoutError:
            raise TimedOut(f"{target.id} did not answer") from None

    # For the loop

    def monotonic_s(self) -> float:
        return self.kernel.now_s

    def tick_later(self) -> None:
        self.kernel.after(0, self._tick)

    def _tick(self) -> None:
        if self.kernel.now_s < self.frozen_until_s:
            self.kernel.at(self.frozen_until_s, self._tick)
        else:
            self.loop.run_tick()

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self.kernel.after(seconds, action)

    def run_in_thread(self, executor: Any, job: Callable[[], object], future: asyncio.Future[Any]) -> None:
        raise AssertionError("the simulation has no threads")

    def called(self) -> bool:
        return True

    def failed(self, context: dict[str, Any]) -> None:
        raise context["exception"]


class Pipe:
    """One direction of a stream. It delivers serialized frames in order, and none once it has broken."""

    def __init__(self, sender: Process, receiver: Process, take: Callable[[], Message | None]) -> None:
        self.receive: Callable[[bytes], None] = lambda _: None
        self.is_broken = False
        self._sender, self._receiver, self._take = sender, receiver, take
        self._arrival_s = 0.0
        self._is_due = False

    def wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._sender.loop.call_soon(self._send)

    def _send(self) -> None:
        kernel, self._is_due = self._sender.kernel, False
        while (frame := self._take()) is not None:
            self._arrival_s = max(self._arrival_s, kernel.now_s + kernel.delay_s())
            kernel.at(self._arrival_s, partial(self._arrive, frame.SerializeToString()))

    def _arrive(self, data: bytes) -> None:
        if not self.is_broken:
            self._receiver.loop.call_soon(self.receive, data)
