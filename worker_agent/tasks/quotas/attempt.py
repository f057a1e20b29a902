"""The quota reservations of one attempt.

Each reservation is closed when the attempt ends, even by a crash, unless the instance has taken it over.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, MutableMapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Protocol

from msgspec import structs

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.quota_pb2 import ReserveQuota
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.common.model.errors import CoordinatorError, QuotaExceeded, QuotaTooSmall
from coordinator.common.model.usage import Usage
from coordinator.common.rpc.retry import may_retry
from coordinator.fleet.quotas.model import USD_DIGITS
from coordinator.fleet.quotas.usage import add_model_call
from coordinator.fleet.tasks.model import CLASSES
from coordinator.fleet.tasks.model_calls import ModelCall
from worker_agent.common.protocol.requests import ReserveTokens, SettleTokens
from worker_agent.tasks.quotas.holds import UNREPORTED_WAIT_S, HeldBack, SettlementTimeout, WaitingAttempts
from worker_agent.tasks.quotas.rates import Rates

REALLOCATE_S = 0.2


class BudgetSpent(QuotaExceeded):
    """A daily or monthly budget is used up until its period ends."""

    def __init__(self, message: str, retry_after_s: float, *, renews_unix_ms: int) -> None:
        super().__init__(message, retry_after_s)
        self.renews_unix_ms = renews_unix_ms


class Ledger(Protocol):
    """The part of `InstanceQuotas` that an attempt uses."""

    @property
    def rates(self) -> Rates: ...

    @property
    def waiting(self) -> WaitingAttempts: ...

    @property
    def overdrawn(self) -> MutableMapping[tuple[str, str], ReserveTokens]: ...

    async def allocate(self, request: ReserveQuota, priority: str) -> str: ...

    def release(self, allocation_id: str) -> None: ...

    async def reserve(self, request: ReserveQuota) -> str: ...

    def report(self, reservation_id: str, usage: Usage) -> None: ...

    def detach(self, reservation_id: str, user: str, usage: Usage) -> None: ...

    def settle(self, reservation_id: str, usage: Usage) -> None: ...


class _OpenCall(NamedTuple):
    usage: Usage
    """The usage to charge if the handler never settles the call."""
    record: ModelCall | None
    started_unix_ms: int


class AttemptQuotas:
    """Holds an attempt's quota reservations: one for the task's own resources (its *allocation*), and one per call.

    It passes the journal entry of each ended model call to `on_call`.
    """

    def __init__(
        self,
        instance: Ledger,
        assignment: TaskAssignment,
        *,
        grant: Callable[[], bytes],
        on_call: Callable[[JournalEntry], None],
        on_delay: Callable[[float], None],
        report_held_back: Callable[[bool], None],
        may_wait: Callable[[], bool | None],
    ) -> None:
        """Start with no reservations.

        `on_delay` is called with the seconds for which a call was held back. `may_wait` returns False while the worker
        stops. `report_held_back` is called with whether the attempt waits for the calls of other attempts, and may get
        the same value repeatedly.
        """
        self._report_held_back = report_held_back
        self._on_delay = on_delay
        self._may_wait = may_wait
        self._on_call = on_call
        self._grant = grant
        self._instance = instance
        self._assignment = assignment
        self._overdraft_key = (assignment.user, assignment.name)
        self._allocation_id = ""
        self._calls: dict[str, _OpenCall] = {}
        self._settled = asyncio.Event()
        self._first_in_line = asyncio.Lock()
        """The lock that lets only one of the attempt's refused calls at a time retry its reservation."""
        self._timeout = SettlementTimeout()
        self._waits = 0
        self.tokens_charged = 0.0
        self.output_tokens = 0.0
        self.cached_tokens = 0.0
        self.cost_usd = 0.0
        self.unpriced_calls = 0

    def close(self) -> None:
        """Release the task's allocation, and charge each open call the usage that it last reported."""
        self._release()
        for reservation_id, call in list(self._calls.items()):
            record = replace(call.record, error="the attempt ended first") if call.record else None
            self.settle_tokens(reservation_id, call.usage, record)

    async def allocate(self) -> None:
        """Reserve the resources that the task holds while it runs. Raises the errors of `InstanceQuotas.allocate`.

        A model call that blocks the event loop is sent before its reservation, so no limit can stop it. Once such a
        call has exceeded a limit, this method raises for that user and handler until the limit has room again.
        """
        call = self._instance.overdrawn.get(self._overdraft_key)
        if call:
            # Reserving the least amount raises for as long as that limit is exceeded.
            least_usd = 10**-USD_DIGITS if call.cost_usd else call.cost_usd
            probe = structs.replace(call, tokens=1, cost_usd=least_usd, usage_max=None)
            probe_id = await self._reserve(probe, is_forced=False)
            self._instance.settle(probe_id, Usage())
            self._instance.overdrawn.pop(self._overdraft_key, None)
        self._allocation_id = await self._instance.allocate(self._request(), CLASSES[self._assignment.priority].name)

    async def wait_unallocated[T](self, wait: Awaitable[T], continues: Callable[[T], bool] = lambda _: True) -> T:
        """Release the allocation during a wait. The last open wait reacquires it if `continues(result)` is true."""
        self._release()
        self._waits += 1
        try:
            result = await wait
            if not continues(result):
                return result
            while self._waits == 1 and not await self._try_allocate():  # noqa: ASYNC110  # The ledger sends no events.
                await asyncio.sleep(REALLOCATE_S)
            if self._waits > 1:  # Another wait has begun meanwhile.
                self._release()
            return result
        finally:
            self._waits -= 1

    async def reserve_tokens(self, call: ReserveTokens) -> str:
        """Reserve a paid call and return the id. Raises QuotaExceeded or QuotaTooSmall."""
        if call.is_sent and call.is_model_call:
            reservation_id = await self._reserve_afterwards(call)
        else:
            reservation_id = await self._reserve_in_turn(call)
        self._calls[reservation_id] = _OpenCall(call.usage, call.record, time.time_ns() // 1_000_000)
        return reservation_id

    async def _reserve_afterwards(self, call: ReserveTokens) -> str:
        """Reserve a model call that has been sent. If it exceeds a limit, note that for `allocate`."""
        try:
            return await self._reserve(call, is_forced=False)
        except QuotaExceeded, QuotaTooSmall:
            self._instance.overdrawn[self._overdraft_key] = structs.replace(call, record=None)
        return await self._reserve_in_turn(call)

    async def _reserve_in_turn(self, call: ReserveTokens) -> str:
        """Reserve a call and return the id. If other open calls hold the quota, wait for them to be settled."""
        had_calls = bool(self._calls)
        try:
            return await self._reserve(call, is_forced=call.is_sent)
        except QuotaExceeded as error:
            # A channel decides for itself how long a message or a caller may wait.
            is_held_back = isinstance(error, HeldBack) and call.is_model_call
            if not (had_calls or self._calls or is_held_back):
                raise
        async with self._first_in_line:
            with self._instance.waiting.place(self._assignment.user) as has_place:
                try:
                    reservation_id = await self._keep_reserving(call, waits_for_user=has_place and call.is_model_call)
                finally:
                    self._report_held_back(False)
        self._timeout.reset()
        return reservation_id

    async def _keep_reserving(self, call: ReserveTokens, *, waits_for_user: bool) -> str:
        """Retry a reservation until it succeeds. Raise QuotaExceeded only once the attempt has no other call open.

        Throttling the task earlier would abandon those calls, and one that fans out beyond a limit would never finish.
        """
        loop = asyncio.get_running_loop()
        report_due_s = loop.time() + UNREPORTED_WAIT_S
        while True:
            had_calls = bool(self._calls)
            asked_s = loop.time()
            try:
                return await self._reserve(call, is_forced=call.is_sent)
            except QuotaExceeded as error:
                if had_calls and not self._calls:  # The last one has just been settled, which may have made room.
                    continue
                may_wait_for_holds = bool(self._calls) or (waits_for_user and self._may_wait())
                if isinstance(error, HeldBack) and may_wait_for_holds:
                    self._timeout.check(error, asked_s)
                    # An attempt with open calls of its own is making progress.
                    self._report_held_back(not self._calls and asked_s >= report_due_s)
                    await self._wait_for_settlement(error.retry_after_s)
                    self._on_delay(loop.time() - asked_s)
                elif self._calls:
                    await self._wait_for_settlement(error.retry_after_s)
                else:
                    raise

    async def _wait_for_settlement(self, timeout_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._settled.wait()

    def report(self, reservation_id: str, usage: Usage) -> None:
        """Note what an open model call has used so far."""
        call = self._calls.get(reservation_id)
        if call and call.usage != usage:
            self._calls[reservation_id] = call._replace(usage=usage)
            self._instance.report(reservation_id, usage)

    def settle_tokens(self, reservation_id: str, usage: Usage, record: ModelCall | None) -> None:
        """Close a paid call's reservation and charge `usage`. With an empty id, only pass `record` to `on_call`."""
        call = self._calls.pop(reservation_id, None)
        if reservation_id and call is None:  # It has been settled already.
            return
        if call:
            self._instance.settle(reservation_id, usage)
        self._note_end(call, usage, record)

    def detach(self, stop: SettleTokens, read_to_end: Callable[[str], asyncio.Future[Usage]]) -> None:
        """Record the estimated usage of a model call that was stopped early.

        The instance takes its reservation over. The reservation is settled once `read_to_end` has read the rest of the
        response, even if the attempt has ended.
        """
        reservation_id = stop.reservation_id
        if reservation_id not in self._calls:
            return
        reading = read_to_end(reservation_id)  # It raises if the process has ended, and `close` then settles the call.
        call = self._calls.pop(reservation_id)
        self._instance.detach(reservation_id, self._assignment.user, stop.usage)
        settle = partial(_settle_stopped, instance=self._instance, reservation_id=reservation_id, estimate=stop.usage)
        reading.add_done_callback(settle)
        self._note_end(call, stop.usage, stop.record)

    def _note_end(self, call: _OpenCall | None, usage: Usage, record: ModelCall | None) -> None:
        if call:
            self._add_to_totals(usage)
            self._settled.set()  # This wakes the calls that wait now, and no later one.
            self._settled.clear()
        if record:
            now_ms = time.time_ns() // 1_000_000
            entry = JournalEntry(
                kind="call",
                name=f"{record.operation} {record.model}",
                value=replace(record, usage=usage).to_json(),
                started_unix_ms=call.started_unix_ms if call else now_ms,
                finished_unix_ms=now_ms,
            )
            self._on_call(entry)

    def _add_to_totals(self, usage: Usage) -> None:
        self.tokens_charged += usage.tokens
        self.output_tokens += usage.output_tokens
        self.cached_tokens += usage.cached_tokens
        if usage.cost_usd is None:
            self.unpriced_calls += 1
        else:
            self.cost_usd += usage.cost_usd

    async def _reserve(self, call: ReserveTokens, *, is_forced: bool) -> str:
        usage = call.usage.to_proto()
        request = self._request(task=self._assignment.name, model=call.model, usage=usage, is_sent=is_forced)
        if call.usage_max:
            request.usage_max.CopyFrom(call.usage_max.to_proto())
        if call.is_model_call:
            add_model_call(request, call.tokens, call.cost_usd)
        else:
            request.hold["usd"] = call.cost_usd or 0
        return await self._instance.reserve(request)

    def _request(self, **fields: Any) -> ReserveQuota:
        task = self._assignment
        return ReserveQuota(
            user=task.user, task_id=task.task_id, claimed_unix_ms=task.claimed_unix_ms, grant=self._grant(), **fields
        )

    async def _try_allocate(self) -> bool:
        try:
            await self.allocate()
        except CoordinatorError as error:
            if isinstance(error, QuotaExceeded) or may_retry(error):
                return False
            raise
        return True

    def _release(self) -> None:
        if self._allocation_id:
            self._instance.release(self._allocation_id)
            self._allocation_id = ""


def _settle_stopped(reading: asyncio.Future[Usage], *, instance: Ledger, reservation_id: str, estimate: Usage) -> None:
    has_process_ended = reading.cancelled() or reading.exception() is not None
    instance.settle(reservation_id, estimate if has_process_ended else reading.result())
