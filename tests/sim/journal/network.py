"""Simulated processes that can be frozen, and the calls and streams between them."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from copy import copy
from functools import partial
from typing import Any, TypeVar, cast

from worker_agent.tasks.dispatcher.driver import Dispatcher

from coordinator.api.v1.dispatch_pb2 import DispatcherFrame, ExecutorFrame
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import CoordinatorError, TimedOut, Unreachable
from tests.sim.event_loop import SimLoop

T = TypeVar("T")
LATENCY_S = 0.001
CALL_TIMEOUT_S = 3.0


class ExactClock(ManualClock):
    """Rounds the sum of its steps. Rounding each would stop the wall clock between timers that are close together."""

    def advance(self, seconds: float) -> None:
        before_ms = round(1000 * self._monotonic_s)
        self._monotonic_s += seconds
        self._wall_ms += round(1000 * self._monotonic_s) - before_ms


class Network:
    """Virtual time. `delay_s` gets the label of each labelled message, and returns infinity to lose it."""

    def __init__(self, delay_s: Callable[[str], float]) -> None:
        self.clock = ExactClock()
        self.processes: list[Process] = []
        self.errors: list[object] = []
        self._delay_s = delay_s
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._numbers = itertools.count()

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        if seconds < math.inf:
            heapq.heappush(self._events, (self.clock.monotonic() + seconds, next(self._numbers), action))

    def run(self, seconds: float) -> None:
        """Let time pass."""
        end_s = self.clock.monotonic() + seconds
        while self._events and self._events[0][0] <= end_s:
            at_s, _, action = heapq.heappop(self._events)
            self.clock.advance(max(0, at_s - self.clock.monotonic()))
            action()
        self.clock.advance(max(0, end_s - self.clock.monotonic()))

    def close(self) -> None:
        """Unwind every coroutine, also in killed processes."""
        for _ in range(5):  # Some clean-up starts further tasks.
            for process in self.processes:
                process.freeze(0)
                for task in list(process.loop._tasks):
                    task.cancel()
            self.run(0)

    def transit_s(self, label: str) -> float:
        return LATENCY_S + (self._delay_s(label) if label else 0)

    async def call(self, target: Process, label: str, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` in another process. A request that is late still runs after its caller has given up."""
        reply: asyncio.Future[T | CoordinatorError] = asyncio.get_running_loop().create_future()

        def resolve(outcome: T | CoordinatorError) -> None:
            if not reply.done():
                reply.set_result(outcome)

        async def serve() -> None:
            outcome: T | CoordinatorError
            try:
                outcome = await work()
            except CoordinatorError as error:
                outcome = error
            self.after(self.transit_s(label and f"{label} reply"), lambda: resolve(outcome))

        self.after(self.transit_s(label), lambda: target.spawn(serve))
        timer = asyncio.get_running_loop().call_later(CALL_TIMEOUT_S, lambda: resolve(TimedOut(f"no reply to {label}")))
        try:
            outcome = await reply
        finally:
            timer.cancel()
        if isinstance(outcome, CoordinatorError):
            raise outcome
        return outcome


class Process:
    """The host of one event loop. A killed process is one that stays frozen."""

    def __init__(self, network: Network, name: str) -> None:
        self.id = name
        self.loop = SimLoop(self, cast(Any, None))
        self._network = network
        self._frozen_until_s = 0.0
        self.is_refusing = False
        """Whether connections to its address are refused, because it is dead or behind a firewall."""
        network.processes.append(self)

    def spawn(self, work: Callable[[], Awaitable[object]]) -> None:
        self.loop.call_soon(lambda: self.loop.create_task(work()))

    def freeze(self, seconds: float) -> None:
        self._frozen_until_s = self.monotonic_s() + seconds
        self.after(seconds, self._turn)

    def monotonic_s(self) -> float:
        return self._network.clock.monotonic()

    def turn_later(self) -> None:
        self.after(0, self._turn)

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self._network.after(seconds, action)

    def run_in_thread(self, executor: Any, job: Callable[[], object], future: asyncio.Future[Any]) -> None:
        future.set_result(job())

    def called(self) -> bool:
        return self.monotonic_s() >= self._frozen_until_s - 1e-6

    def failed(self, context: dict[str, Any]) -> None:
        self._network.errors.append(context)

    def _turn(self) -> None:
        if self.called():
            self.loop.run_turn()


class AttachCall:
    """An executor's stream. Frames stay in order, so a late one holds up the rest, and a lost one ends the stream."""

    def __init__(self, network: Network, target: Process, dispatcher: Dispatcher) -> None:
        self._network = network
        self._target = target
        self._up: asyncio.Queue[ExecutorFrame | None] = asyncio.Queue()
        self._down: asyncio.Queue[DispatcherFrame | CoordinatorError] = asyncio.Queue()
        self._arrivals_s: dict[object, float] = {}
        target.spawn(partial(self._serve, dispatcher))

    async def write(self, frame: ExecutorFrame) -> None:
        self._send(self._up, "report" if frame.results else "", copy(frame))

    def reset(self) -> None:
        """End the stream at both ends, after the frames that are in transit."""
        self._send(self._up, "", None)
        self._send(self._down, "", Unreachable("the connection was reset"))

    def cancel(self) -> None:
        self._send(self._up, "", None)

    async def __aiter__(self) -> AsyncIterator[DispatcherFrame]:
        while not isinstance(frame := await self._down.get(), CoordinatorError):
            yield frame
        raise frame

    def _send(self, queue: asyncio.Queue[Any], label: str, item: object) -> None:
        now_s = self._network.clock.monotonic()
        at_s = max(self._arrivals_s.get(queue, 0) + 1e-6, now_s + self._network.transit_s(label))
        self._arrivals_s[queue] = at_s
        self._network.after(at_s - now_s, partial(queue.put_nowait, item))
        if at_s == math.inf:
            self._network.after(LATENCY_S, partial(self._up.put_nowait, None))
            self._network.after(LATENCY_S, partial(self._down.put_nowait, Unreachable("the stream broke")))

    async def _serve(self, dispatcher: Dispatcher) -> None:
        if dispatcher.failure or (first := await self._up.get()) is None or dispatcher.failure:
            self._send(self._down, "", Unreachable("no dispatcher"))
            return
        stream = dispatcher.attach(first)

        async def forward() -> None:
            while not isinstance(frame := await stream.outbox.get(), CoordinatorError):
                self._send(
                    self._down, "assign" if frame.assignments else "report reply" * bool(frame.result_acks), frame
                )
            self._send(self._down, "", frame)

        forwarding = asyncio.create_task(forward())
        while (frame := await self._up.get()) is not None:
            dispatcher.receive(stream, frame)
        forwarding.cancel()
        dispatcher.detach(stream)
