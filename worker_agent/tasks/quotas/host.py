"""Run the ledger on the primary of its system key.

Each tick applies the waiting requests, commits once, and only then answers. The ledger is loaded on first use and has
no timers, so a cluster that uses no quotas pays only for one read per sample of the metrics.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from copy import copy
from datetime import date
from itertools import dropwhile
from typing import Any, NamedTuple

from coordinator.api.v1.quota_pb2 import (
    EraseUsageHistoryRequest,
    EraseUsageHistoryResponse,
    GetQuotaUsageRequest,
    GetUsageHistoryRequest,
    QuotaOperation,
    ResetQuotaBalanceRequest,
)
from coordinator.common.metrics.samples import Sample
from coordinator.common.model import Clock, key_hash
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, OutcomeUnknown, Overloaded
from coordinator.common.runtime.background import start_eagerly
from coordinator.common.runtime.grpc.errors import log_internal_error
from coordinator.fleet.quotas.model import BATCH_OPERATIONS, LEDGER_KEY
from coordinator.fleet.quotas.policy_cache import PolicyCache
from worker_agent.cluster.state.interface import ShardHost
from worker_agent.tasks.quotas import history
from worker_agent.tasks.quotas.budgets import SharedBudgets
from worker_agent.tasks.quotas.ledger import ACCOUNTS, STATE, Ledger, LedgerRequest, account_key, read_account
from worker_agent.tasks.state.embedded import EmbeddedStore, locate_primary

CALLS_MAX = 2_000
PAGE_ROWS = 200
SWEEP_INTERVAL_S = 5.0
"""The least seconds between two sweeps, which delete empty accounts and expired rows of the usage history.

Each sweep reads one page of accounts, so a million accounts take seven hours.
"""
PREFIXES_PER_PAUSE = 20
"""How many key prefixes a history query scans before it yields to the event loop.

A scan that finds nothing never yields by itself, and a query for a year has hundreds of prefixes.
"""

Request = LedgerRequest | EraseUsageHistoryRequest
Page = list[tuple[str, bytes]]


class _Call(NamedTuple):
    requests: Sequence[Request]
    reply: asyncio.Future[list[Any] | CoordinatorError]


class LedgerHost:
    """Loads the quota ledger, passes requests to it in batches (*ticks*), and commits its changes.

    Every shard worker has one, which raises NotPrimary unless the worker is the primary of the ledger's shard.
    """

    def __init__(
        self, shards: ShardHost, policies: PolicyCache, clock: Clock, cluster_version: Callable[[], int]
    ) -> None:
        self._cluster_version = cluster_version
        self._shards = shards
        self._policies = policies
        self._clock = clock
        self._store = EmbeddedStore(shards, LEDGER_KEY)
        self._ledger: Ledger | None = None
        self._calls: deque[_Call] = deque()
        self._ticks: asyncio.Task[None] | None = None
        self._swept_at_s = clock.monotonic()
        self._swept_key = ""

    async def close(self) -> None:
        """Cancel the background task that applies requests, and wait for it to end."""
        if self._ticks is not None:
            self._ticks.cancel()
            await asyncio.wait([self._ticks])

    # Reads, which need no tick

    async def measure_budgets(self) -> Sample:
        """Return the metrics of the shared budgets. Raises CoordinatorError."""
        locate_primary(self._shards, key_hash(LEDGER_KEY))
        policy = await self._policies.get()
        budgets = self._ledger.budgets if self._ledger else SharedBudgets()
        keys = list(map(account_key, budgets.subjects))
        rows = dict(zip(keys, await self._store.read(keys), strict=True))
        if policy.has_instance_budgets:
            for scope in ("instance", "unreserved"):
                async for page in self._pages(f"{ACCOUNTS}{scope}/"):
                    rows.update(page)
        accounts = [read_account(policy, key, row) for key, row in rows.items()]
        return budgets.measure(accounts, self._clock.wall_ms())

    async def read_history(self, query: GetUsageHistoryRequest, rows_max: int, on_page: Callable[[Page], None]) -> str:
        """Read about `rows_max` of a query's rows. Return the token to continue from, or "" at the end."""
        prefixes = history.plan(query, self._today)
        after = query.page_token
        if after:
            prefixes = list(dropwhile(lambda prefix: not query.page_token.startswith(prefix), prefixes))
            if not prefixes:
                raise InvalidRequest("the page token does not belong to this query; start again without it")
        row_count = 0
        for number, prefix in enumerate(prefixes, start=1):
            async for page in self._pages(prefix, after):
                on_page(page)
                row_count += len(page)
                if row_count >= rows_max:
                    return _last_key(page)
            after = ""
            if number % PREFIXES_PER_PAUSE == 0:
                await asyncio.sleep(0)
        return ""

    async def _pages(self, prefix: str, after: str = "") -> AsyncIterator[Page]:
        while True:
            page = await self._store.scan(prefix, after, PAGE_ROWS)
            if not page:
                return
            yield page
            after = _last_key(page)
            await asyncio.sleep(0)  # This loop also serves shards.

    @property
    def _today(self) -> date:
        return history.day_of(self._clock.wall_ms())

    # Ticks

    async def request(self, requests: Sequence[Request]) -> list[Any]:
        """Apply requests to the ledger, and return their responses after the commit. Raises CoordinatorError."""
        locate_primary(self._shards, key_hash(LEDGER_KEY))
        if len(self._calls) >= CALLS_MAX:
            raise Overloaded(f"the quota ledger has {CALLS_MAX} calls waiting; try again later")
        call = _Call(requests, asyncio.get_running_loop().create_future())
        self._calls.append(call)
        if self._ticks is None or self._ticks.done():
            self._ticks = start_eagerly(self._run_ticks())
        outcome = await call.reply
        if isinstance(outcome, CoordinatorError):
            raise copy(outcome)  # All calls of the tick share it.
        return outcome

    async def _run_ticks(self) -> None:
        while True:
            calls = self._take_calls()
            if not calls:
                return
            outcomes: list[list[Any] | CoordinatorError]
            try:
                outcomes = list(await self._tick(calls))
            except Exception as error:
                self._ledger = None  # Memory may differ from storage now.
                outcomes = [_as_failure(error)] * len(calls)
            for call, outcome in zip(calls, outcomes, strict=True):
                if not call.reply.done():
                    call.reply.set_result(outcome)
            await asyncio.sleep(0)  # A tick without a commit never suspends, and heartbeats share this loop.

    def _take_calls(self) -> list[_Call]:
        """Return as many of the waiting calls as fit one tick. A larger call gets a tick of its own."""
        calls: list[_Call] = []
        room = BATCH_OPERATIONS
        while self._calls and (not calls or len(self._calls[0].requests) <= room):
            call = self._calls.popleft()
            if not call.reply.cancelled():
                calls.append(call)
                room -= len(call.requests)
        return calls

    async def _tick(self, calls: list[_Call]) -> list[list[Any]]:
        policy = await self._policies.get()
        if self._ledger is None:
            self._ledger = await self._load()
        ledger = self._ledger
        requests = [each for call in calls for each in call.requests]
        erased_users = {each.user for each in requests if isinstance(each, EraseUsageHistoryRequest)}
        others = [each for each in requests if not isinstance(each, EraseUsageHistoryRequest)]

        keys = ledger.begin(policy, self._clock.wall_ms(), others)
        # Before `supply`, which may expire a call of such a user into the history.
        erasures = {user: await self._erase(ledger, user) for user in erased_users}
        ledger.supply(await self._store.read(keys))
        is_sweep_due = self._clock.monotonic() - self._swept_at_s >= SWEEP_INTERVAL_S
        expired_keys = await self._sweep(ledger) if is_sweep_due else []

        def respond(request: Request) -> object:
            if isinstance(request, QuotaOperation):
                return ledger.apply(request)
            if isinstance(request, GetQuotaUsageRequest):
                return ledger.describe(request)
            if isinstance(request, ResetQuotaBalanceRequest):
                return ledger.reset(request)
            return erasures[request.user]

        outcomes = [list(map(respond, call.requests)) for call in calls]
        await self._commit(ledger, expired_keys)
        return outcomes

    async def _sweep(self, ledger: Ledger) -> list[str]:
        """Mark the empty accounts in the next page for deletion. Return the keys of some expired history rows."""
        accounts = await self._store.scan(ACCOUNTS, self._swept_key, PAGE_ROWS)
        ledger.sweep(accounts)
        self._swept_at_s = self._clock.monotonic()
        self._swept_key = _last_key(accounts) if accounts else ""
        expired_keys = []
        for family in history.FAMILIES:
            oldest = await self._store.scan(family, "", PAGE_ROWS)
            expired_keys += history.expired_keys([key for key, _ in oldest], self._today)
        return expired_keys

    async def _commit(self, ledger: Ledger, expired_keys: list[str]) -> None:
        rows = ledger.take_rows() | dict.fromkeys(expired_keys)
        if ledger.history.added:
            stored = await self._store.read(list(ledger.history.added))
            rows |= ledger.history.rows(stored)
        if not rows:
            await self._store.confirm()  # Another worker may have hosted the ledger since the last tick.
            return
        try:
            await self._store.commit(rows)
        except CoordinatorError as error:
            raise OutcomeUnknown(f"the quota ledger could not confirm a commit: {error}") from None

    async def _erase(self, ledger: Ledger, user: str) -> EraseUsageHistoryResponse:
        ledger.anonymize(user)
        token = await self.read_history(GetUsageHistoryRequest(user=user), PAGE_ROWS, ledger.history.anonymize)
        return EraseUsageHistoryResponse(is_done=not token)

    async def _load(self) -> Ledger:
        fence = max(await self._store.stored_fence() + 1, self._clock.wall_ms())
        await self._store.open(fence)
        ledger = Ledger(self._cluster_version)
        async for page in self._pages(STATE):
            for key, row in page:
                ledger.recover(key, row)
        return ledger


def _last_key(page: Page) -> str:
    key, _ = page[-1]
    return key


def _as_failure(error: Exception) -> CoordinatorError:
    return error if isinstance(error, CoordinatorError) else log_internal_error(error, "the quota ledger")
