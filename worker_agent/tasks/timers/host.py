"""Keep a timer for each schedule and outbox row in this worker's primary shards, and act on those that are due."""

from __future__ import annotations

import asyncio
import heapq
import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any

from coordinator.api.v1.state_pb2 import ReadRequest, ScanRequest, WriteRequest
from coordinator.common.model import Clock, key_hash
from coordinator.common.model.errors import CoordinatorError, NotPrimary, QuotaExceeded, VersionConflict
from coordinator.common.model.keys import TIMER_PREFIX
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import backoff_s
from coordinator.features.schedules.status import idle_until_ms
from worker_agent.state.core import StateCore
from worker_agent.state.interface import Elsewhere, HostedShard, ShardHost
from worker_agent.state.routing import Scope
from worker_agent.storage.interface import Reader
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.timers import outbox
from worker_agent.tasks.timers.layout import DEFINITION, OUTBOX, STATUS, parse_rows, schedule_name
from worker_agent.tasks.timers.scheduler import STATUS_ROWS_MAX, Queues, Scheduler

Timer = tuple[str, str]
"""A user, and a schedule's name or an outbox row's key. A name is printable, so it cannot look like a key."""

VISITS_MAX = 128
"""Concurrent visits on one worker. Many users choose the same time."""
SLOW_VISIT_S = 1.0
"""A visit stops counting after this long, so that an unreachable pool does not hold up the others."""
SLEEP_S_MAX = 10.0
"""Bounds the delay after the cluster's time has jumped."""
RETRY_S, RETRY_S_MAX = 0.2, 30.0
STATE_TIMEOUT_S = 5.0
PAGE_USERS = 100

_log = logging.getLogger(__name__)


class Timers:
    """The timers of one worker. Pass every write on a primary to `on_write`.

    Args:
        secret: Returns the key of task ids. It raises CoordinatorError until that and the cluster's time are known.
    """

    def __init__(self, host: ShardHost, journals: Journals, queues: Queues, secret: Callable[[], bytes]) -> None:
        self._host = host
        self._journals = journals
        self._queues = queues
        self._secret = secret
        self._scheduler = Scheduler(journals, queues, self._count_statuses)
        self._visits = asyncio.Semaphore(VISITS_MAX)
        self._tenures: dict[tuple[HostedShard, int], _Tenure] = {}

    async def run(self) -> None:
        """Follow the shards until cancelled."""
        try:
            while True:
                serving = [(each, each.epoch) for each in self._host.shards if _is_served(each)]
                for key in self._tenures.keys() - serving:
                    self._tenures.pop(key).tasks.cancel()
                for key in serving:
                    if key not in self._tenures:
                        self._tenures[key] = _Tenure(key[0], self._journals.clock, self._visits, self._visit)
                await self._host.changed()
        finally:
            tenures, self._tenures = self._tenures.values(), {}
            await asyncio.gather(*(each.tasks.close() for each in tenures))

    def on_write(self, user: str, keys: Iterable[str]) -> None:
        """Look at the timers among the keys of a write that has ended, with any outcome."""
        if keys := [key for key in keys if key.startswith(TIMER_PREFIX)]:
            shard = self._host.locate(key_hash(user))
            # Without a tenure, the next one finds the rows.
            if not isinstance(shard, Elsewhere) and (tenure := self._tenures.get((shard, shard.epoch))):
                for key in keys:
                    tenure.set((user, _timer_name(key)), self._journals.clock.wall_ms())

    async def _visit(self, user: str, name: str) -> float:
        if name.startswith(OUTBOX):
            return await outbox.forward(self._journals, self._queues, user, name, self._secret())
        return await self._scheduler.advance(user, name, self._secret())

    def _count_statuses(self, user: str) -> int:
        return len(_reader(self._host.locate(key_hash(user))).keys(user, STATUS_ROWS_MAX + 1, STATUS))


class _Tenure:
    """The timers of one shard, for as long as this worker serves it in one epoch."""

    def __init__(
        self, shard: HostedShard, clock: Clock, visits: asyncio.Semaphore, visit: Callable[[str, str], Awaitable[float]]
    ) -> None:
        self._shard = shard
        self._clock = clock
        self._visits = visits
        self._visit = visit
        self._due_ms: dict[Timer, float] = {}
        self._heap: list[tuple[float, Timer]] = []
        """May also hold earlier values of `_due_ms`."""
        self._visiting: dict[Timer, float] = {}
        """The timers that are being visited, and the time that each was set to meanwhile."""
        self._failures: dict[Timer, int] = {}
        self._wake = asyncio.Event()
        self.tasks = BackgroundTasks(lambda _, error: _log.error("internal error in the timers", exc_info=error))
        self.tasks.spawn(self._load())
        self.tasks.spawn(self._run())

    def set(self, timer: Timer, due_ms: float) -> None:
        """Visit a timer at this time, unless it is already set to an earlier one."""
        if timer in self._visiting:
            self._visiting[timer] = min(self._visiting[timer], due_ms)
        elif due_ms < self._due_ms.get(timer, math.inf):
            self._due_ms[timer] = due_ms
            heapq.heappush(self._heap, (due_ms, timer))
            if len(self._heap) > 2 * len(self._due_ms) + 100:
                self._heap = [(at_ms, each) for each, at_ms in self._due_ms.items()]
                heapq.heapify(self._heap)
            if self._heap[0][0] == due_ms:
                self._wake.set()

    async def _load(self) -> None:
        after = ""
        while True:
            try:
                if not (users := _reader(self._shard).users(after, PAGE_USERS)):
                    return
                for user in users:
                    if keys := _reader(self._shard).keys(user, 1 << 31, TIMER_PREFIX):
                        for name in dict.fromkeys(map(_timer_name, keys)):
                            self.set((user, name), self._stored_time_ms(user, name))
                        await asyncio.sleep(0)
                after = users[-1]
                await asyncio.sleep(0)
            except CoordinatorError:
                await asyncio.sleep(SLEEP_S_MAX)

    def _stored_time_ms(self, user: str, name: str) -> float:
        if not name.startswith(OUTBOX):
            with suppress(CoordinatorError):  # One corrupt row must not hide the others.
                items = _reader(self._shard).get(user, [DEFINITION + name, STATUS + name])
                return idle_until_ms(parse_rows(name, {item.key: item for item in items})) or self._clock.wall_ms()
        return self._clock.wall_ms()

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            self._wake.clear()
            if not self._heap:
                await self._wake.wait()
            elif (delay_s := (self._heap[0][0] - self._clock.wall_ms()) / 1000) > 0:
                alarm = loop.call_later(min(delay_s, SLEEP_S_MAX), self._wake.set)
                try:
                    await self._wake.wait()
                finally:
                    alarm.cancel()
            else:
                due_ms, timer = heapq.heappop(self._heap)
                if self._due_ms.get(timer) == due_ms:
                    del self._due_ms[timer]
                    self._visiting[timer] = math.inf
                    await self._visits.acquire()
                    visit = self.tasks.spawn(self._visit_timer(timer))
                    waiter = self.tasks.spawn(asyncio.wait([visit], timeout=SLOW_VISIT_S))
                    waiter.add_done_callback(lambda _: self._visits.release())
                await asyncio.sleep(0)

    async def _visit_timer(self, timer: Timer) -> None:
        try:
            due_ms = await self._visit(*timer)
            self._failures.pop(timer, None)
        except VersionConflict:
            due_ms = self._clock.wall_ms()
        except Exception as error:
            failures = self._failures[timer] = self._failures.get(timer, 0) + 1
            if not isinstance(error, CoordinatorError):
                _log.exception("internal error in timer %r of user %r", timer[1], timer[0])
            delay_s = backoff_s(failures, RETRY_S, RETRY_S_MAX) * random.uniform(0.5, 1)
            if isinstance(error, QuotaExceeded):
                delay_s = max(delay_s, min(error.retry_after_s, 10 * RETRY_S_MAX))
            due_ms = self._clock.wall_ms() + 1000 * delay_s
        self.set(timer, min(due_ms, self._visiting.pop(timer)))


def send_locally(core: StateCore, request: ReadRequest | ScanRequest | WriteRequest) -> Awaitable[Any]:
    """Make a state request without a connection to this worker itself."""
    scope = Scope(asyncio.get_running_loop().time() + STATE_TIMEOUT_S)
    if isinstance(request, WriteRequest):
        return core.write(request, scope)
    return core.read(request, scope) if isinstance(request, ReadRequest) else core.scan(request, scope)


def _timer_name(key: str) -> str:
    return key if key.startswith(OUTBOX) else schedule_name(key)


def _is_served(shard: HostedShard) -> bool:
    return shard.is_serving and not shard.restoring_from


def _reader(shard: HostedShard | Elsewhere) -> Reader:
    if isinstance(shard, Elsewhere) or shard.reader is None:
        raise NotPrimary(f"shard {shard.shard_id} is not served here")
    return shard.reader
