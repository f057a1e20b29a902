"""The reservations of one attempt. They all end with it, even if its handler process crashes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TypeVar

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.common.model.errors import CoordinatorError, QuotaExceeded
from coordinator.common.rpc.retry import may_retry
from coordinator.features.tasks.model import CLASSES
from worker_agent.quotas.instance import InstanceQuotas

T = TypeVar("T")
REALLOCATE_S = 0.2


class AttemptQuotas:
    """Holds an attempt's allocation and its open model calls."""

    def __init__(self, instance: InstanceQuotas, assignment: TaskAssignment, grant: Callable[[], bytes]) -> None:
        self._grant = grant
        self._instance = instance
        self._assignment = assignment
        self._allocation_id = ""
        self._estimates: dict[str, float] = {}
        self._settled = asyncio.Event()
        self._waits = 0
        self.tokens_charged = 0.0

    @property
    def is_allocated(self) -> bool:
        """Whether it holds an allocation."""
        return bool(self._allocation_id)

    def close(self) -> None:
        """Return the allocation. Charge open calls at their estimate, because the provider may have served them."""
        self._release()
        self.tokens_charged += sum(self._estimates.values())
        while self._estimates:
            self._instance.settle(*self._estimates.popitem())

    async def allocate(self) -> None:
        """Reserve the task's allocation. See `InstanceQuotas.allocate`."""
        assignment = self._assignment
        self._allocation_id = await self._instance.allocate(
            assignment.user, CLASSES[assignment.priority].name, self._grant()
        )

    async def wait_unallocated(self, wait: Awaitable[T], continues: Callable[[T], bool] = lambda _: True) -> T:
        """Give up the allocation during a wait. The last wait takes it back, if the attempt `continues`."""
        self._release()
        self._waits += 1
        try:
            if not continues(result := await wait):
                return result
            while self._waits == 1 and not await self._try_allocate():  # noqa: ASYNC110  # The ledger sends no events.
                await asyncio.sleep(REALLOCATE_S)
            if self._waits > 1:
                self._release()
            return result
        finally:
            self._waits -= 1

    async def reserve_tokens(self, tokens: float) -> str:
        """Reserve a model call and return the id. Raises QuotaExceeded once the attempt has no other call open.

        Throttling the task earlier would abandon those calls, and one that fans out beyond a limit would never finish.
        """
        while True:
            had_calls = bool(self._estimates)
            try:
                reservation_id = await self._instance.reserve_tokens(self._assignment.user, tokens, self._grant())
            except QuotaExceeded as error:
                if self._estimates:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(error.retry_after_s):
                            await self._settled.wait()
                elif not had_calls:
                    raise
            else:
                self._estimates[reservation_id] = tokens
                return reservation_id

    def settle_tokens(self, reservation_id: str, tokens: float) -> None:
        """Close one of the attempt's model calls."""
        if self._estimates.pop(reservation_id, None) is not None:
            self._instance.settle(reservation_id, tokens)
            self.tokens_charged += tokens
            self._settled.set()
            self._settled.clear()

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
