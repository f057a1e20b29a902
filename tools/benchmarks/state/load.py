"""The load generator shared by the user state benchmarks, and the ledger that detects lost writes.

Each value starts with a counter. Two writes to the same number are never in flight together, so a later read must
return the counter of the last acknowledged write, or of a later write whose outcome is unknown.

During faults, writes are sent at a fixed rate without waiting for earlier ones, so that a hanging write hides nothing.
Latency is measured from the time a write was due.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field

from tools.benchmarks.state.systems import NotAcknowledged, Store

VALUE_BYTES = 200
COUNTER_BYTES = 16
BATCH = 500
FILL_CLIENTS = 4
READ_ATTEMPTS = 20
READ_AGAIN_S = 0.5
PADDING = random.Random(1).randbytes(VALUE_BYTES - COUNTER_BYTES)


def value_of(counter: int) -> bytes:
    """Build the value for the write with this counter."""
    return f"{counter:0{COUNTER_BYTES}d}".encode() + PADDING


def counter_of(value: bytes) -> int:
    """Extract the counter from a value."""
    return int(value[:COUNTER_BYTES])


@dataclass(slots=True)
class Ledger:
    """A record of acknowledged writes."""

    acknowledged: dict[int, int] = field(default_factory=dict)
    """Counter of the latest acknowledged write, by number."""
    counter: int = 0

    def next(self) -> int:
        """Return the counter for a new write."""
        self.counter += 1
        return self.counter

    def lost(self, found: dict[int, bytes | None]) -> int:
        """Count the acknowledged writes for which `found` has an older value or none."""
        lost = 0
        for number, counter in self.acknowledged.items():
            value = found.get(number)
            lost += value is None or counter_of(value) < counter
        return lost


@dataclass(frozen=True, slots=True)
class Outcome:
    """A finished write."""

    due_s: float
    ended_s: float
    problem: str = ""
    """The error message, or empty if the write was acknowledged."""

    @property
    def latency_ms(self) -> float:
        """Latency measured from the due time."""
        return (self.ended_s - self.due_s) * 1_000


class Timetable:
    """An async context manager that writes all numbers in random order at a fixed rate (0 disables writes)."""

    def __init__(self, store: Store, ledger: Ledger, numbers: int, per_s: float) -> None:
        self.outcomes: list[Outcome] = []
        self._store = store
        self._ledger = ledger
        self._order = list(range(numbers))
        random.Random(2).shuffle(self._order)
        self._every_s = 1 / per_s if per_s else 0.0
        self._running: dict[int, asyncio.Task[None]] = {}
        self._sender: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Timetable:
        self._sender = asyncio.create_task(self._send()) if self._every_s else None
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop sending and wait for the writes in flight, which also count."""
        if self._sender is not None:
            self._sender.cancel()
            await asyncio.gather(self._sender, return_exceptions=True)
        await asyncio.gather(*self._running.values())

    def between(self, begin_s: float, end_s: float) -> list[Outcome]:
        """Return the writes that were due in this interval."""
        return [outcome for outcome in self.outcomes if begin_s <= outcome.due_s <= end_s]

    async def _send(self) -> None:
        due_s, turn = time.perf_counter(), 0
        while True:
            number = self._order[turn % len(self._order)]
            if number not in self._running:
                self._running[number] = asyncio.create_task(self._write(number, due_s))
            turn += 1
            due_s += self._every_s
            await asyncio.sleep(max(0.0, due_s - time.perf_counter()))

    async def _write(self, number: int, due_s: float) -> None:
        counter, problem = self._ledger.next(), ""
        try:
            await self._store.put(number, value_of(counter))
            self._ledger.acknowledged[number] = counter
        except NotAcknowledged as error:
            problem = str(error)
        self.outcomes.append(Outcome(due_s, time.perf_counter(), problem))
        del self._running[number]


async def fill(store: Store, ledger: Ledger, numbers: int) -> None:
    """Write every number once."""

    async def write(part: Sequence[int]) -> None:
        values = [(number, ledger.next()) for number in part]
        await store.put_many([(number, value_of(counter)) for number, counter in values])
        ledger.acknowledged.update(values)

    await _side_by_side(write, list(batches(range(numbers))))


async def read_all(store: Store, numbers: int) -> dict[int, bytes | None]:
    """Read the current value of every number."""
    found: dict[int, bytes | None] = {}

    async def read(part: Sequence[int]) -> None:
        for attempt in range(READ_ATTEMPTS):
            try:
                found.update(zip(part, await store.get_many(part), strict=True))
                return
            except NotAcknowledged:
                if attempt == READ_ATTEMPTS - 1:
                    raise
                await asyncio.sleep(READ_AGAIN_S)

    await _side_by_side(read, list(batches(range(numbers))))
    return found


def batches[Item](items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Split the items into batches of BATCH."""
    for first in range(0, len(items), BATCH):
        yield items[first : first + BATCH]


async def _side_by_side(work: Callable[[Sequence[int]], Awaitable[None]], parts: list[Sequence[int]]) -> None:
    async def client() -> None:
        while parts:
            await work(parts.pop())

    await asyncio.gather(*(client() for _ in range(FILL_CLIENTS)))


async def closed_loop(
    work: Callable[[], Awaitable[int]], clients: int, seconds: float, warm_up_s: float
) -> tuple[float, list[float]]:
    """Run closed-loop clients. Return the operations per second and each call's latency in ms.

    Only calls that fall entirely within the window count. If there are none, repeat with a window twice as long.
    """
    begin_s = time.perf_counter() + warm_up_s
    end_s = begin_s + seconds
    taken_ms: list[float] = []
    done = 0

    async def client() -> None:
        nonlocal done
        while (called_s := time.perf_counter()) < end_s:
            count = await work()
            ended_s = time.perf_counter()
            if begin_s <= called_s and ended_s < end_s:
                done += count
                taken_ms.append((ended_s - called_s) * 1_000)

    await asyncio.gather(*(client() for _ in range(clients)))
    return (done / seconds, taken_ms) if taken_ms else await closed_loop(work, clients, 2 * seconds, 0.0)
