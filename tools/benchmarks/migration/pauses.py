"""Measures the cutover pauses of a running cluster as clients see them.

The watch polls the leader for moves. While a shard's primary is moving, one of the shard's users reads back to back, so
a read is always in flight and no pause is missed. The cutover lies between the last poll that showed the target copying
and the first that showed it as primary. Its pause is the longest read in flight during that interval, which is an upper
bound on the unavailability. A write would wait equally long and add its own cost. Concurrent reads would mostly measure
the load on the machine.

The longest of an equal number of reads by the same user just before the cutover serves as a baseline.
"""

from __future__ import annotations

import asyncio
import time
import urllib.request
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from prometheus_client.parser import text_string_to_metric_families

from coordinator.client import AsyncClusterClient
from coordinator.client.state import AsyncStateClient
from coordinator.common.model.errors import CoordinatorError

POLL_S = 0.05
KEY = "watch"
HANDOVERS = "coordinator_worker_handoff_seconds_bucket"
HAS_CUT_OVER = ("removing", "done")


@dataclass(slots=True)
class _Watched:
    """A move that has not cut over yet."""

    move_id: int
    user: str
    copying_s: float
    """When the target was last known to be copying."""
    is_over: asyncio.Event = field(default_factory=asyncio.Event)


def unserved_ms(addresses: Iterable[str]) -> list[float]:
    """Return the unavailability of each shard handoff, as the upper bound of its histogram bucket.

    `addresses` are the workers' HTTP addresses.
    """
    found: list[float] = []
    for address in addresses:
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=5) as answer:
            families = text_string_to_metric_families(answer.read().decode())
        below = 0
        for sample in (sample for family in families for sample in family.samples if sample.name == HANDOVERS):
            found += [1_000 * float(sample.labels["le"])] * (int(sample.value) - below)
            below = int(sample.value)
    return found


class PauseWatch:
    """An async context manager that watches cutovers, one per shard. Results accumulate when it is re-entered."""

    def __init__(self, client: AsyncClusterClient, state: AsyncStateClient, users: Mapping[int, str]) -> None:
        """Create a watch. `users` maps each shard ID to one of its users."""
        self.pauses_ms: list[float] = []
        """The pause of each watched cutover."""
        self.before_ms: list[float] = []
        """The longest of an equal number of reads before each cutover, where enough reads were sent."""
        self.problems: list[str] = []
        """Reads that failed."""
        self._client = client
        self._state = state
        self._users = users
        self._moving: dict[int, _Watched] = {}
        self._watches: set[asyncio.Task[None]] = set()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> PauseWatch:
        # Fetch the shard map and open the connections first, so that their cost is not attributed to a cutover.
        for user in self._users.values():
            await self._read(user)
        self._task = asyncio.create_task(self._follow())
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        for watched in self._moving.values():
            watched.is_over.set()
        await asyncio.gather(*self._watches)
        self._moving.clear()
        self._watches.clear()

    async def _follow(self) -> None:
        primaries = {shard.id: shard.primary for shard in (await self._client.shards.list()).shards}
        while True:
            asked_s = time.perf_counter()
            try:
                moves = {move.id: move for move in (await self._client.moves.list()).moves}
            except CoordinatorError:
                await asyncio.sleep(POLL_S)
                continue
            for move_id, watched in list(self._moving.items()):
                phase = moves[move_id].phase if move_id in moves else "done"
                if phase == "copying":
                    watched.copying_s = asked_s
                elif phase != "handoff":
                    self._moving.pop(move_id).is_over.set()
            for move in moves.values():
                is_whole = move.phase == "copying" and primaries.get(move.shard_id) == move.source
                is_new = move.id not in self._moving and move.shard_id in self._users
                if is_whole and is_new and not self._moving:
                    watched = self._moving[move.id] = _Watched(move.id, self._users[move.shard_id], asked_s)
                    self._watches.add(asyncio.create_task(self._watch(watched)))
            await asyncio.sleep(POLL_S)

    async def _watch(self, watched: _Watched) -> None:
        """Read until the target is primary, then record the pause."""
        reads: list[tuple[float, float]] = []
        while not reads or not watched.is_over.is_set():
            reads.append(await self._read(watched.user))
        now = (await self._client.moves.list(include_ended=True, move_id=watched.move_id)).moves
        # There is no cutover if the move was rolled back or the watch ended first.
        if any(move.phase in HAS_CUT_OVER for move in now):
            took_ms = [(ended_s - begun_s) * 1_000 for begun_s, ended_s in reads]
            first = next(number for number, (_, ended_s) in enumerate(reads) if ended_s >= watched.copying_s)
            self.pauses_ms.append(max(took_ms[first:]))
            if 2 * first >= len(reads):
                self.before_ms.append(max(took_ms[2 * first - len(reads) : first]))

    async def _read(self, user: str) -> tuple[float, float]:
        """Read once and return the start and end times."""
        begun_s = time.perf_counter()
        try:
            await self._state.get(user, KEY)
        except CoordinatorError as error:
            self.problems.append(f"{type(error).__name__}: {error}")
        return begun_s, time.perf_counter()
