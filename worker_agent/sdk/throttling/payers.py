"""Charge use to the attempt whose code causes it, and make that code wait.

Invariants:
1. Use is charged where a task's own code reads or writes, never to whoever opened a connection or a thread pool. Code
   that may be working for several users is charged to nobody.
2. Nothing that users share is made to wait: no event loop, and no thread of a bounded pool. Use that cannot wait delays
   the attempt's next step, and then the user's next attempts (worker_agent/quotas/rates.py).
3. Waiting threads and stopped programs continue while the event loop is stalled, because it may be waiting for them.
4. An attempt's transfers continue while another user waits for a connection of a pool that it has used.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from coordinator.common.model.errors import TaskCancelled
from worker_agent.sdk.throttling.buckets import Allowance, Buckets, Use

MB = 1e6
CHUNK_BYTES = 1 << 16
SMALL_BYTES = 1_000
"""Smaller transfers wait only once they add up to a chunk, so that a user's download does not hold up their chat."""
RECHECK_S = 0.05
STALL_S = 0.1

_current: ContextVar[Payer | None] = ContextVar("payer", default=None)
_thread = threading.local()
_lock = threading.RLock()  # The garbage collector can close a file at any time.
_process_id = os.getpid()


class Accounts:
    """The users of one handler process."""

    def __init__(self, may_serve_others: Callable[[bool], bool]) -> None:
        """Take the function of that name in ../metering/attribution.py."""
        self.may_serve_others = may_serve_others
        self.changed: dict[Account, Use] = {}
        self._loop = asyncio.get_running_loop()
        self._pinged_at_s = 0.0
        self._by_user: WeakValueDictionary[str, Account] = WeakValueDictionary()

    def update(self, user: str, allowance: Allowance) -> Account:
        """Take the worker's view of a user, and return the account."""
        account = self._by_user[user] = self._by_user.get(user) or Account(user, self)
        with _lock:
            account.buckets.update(allowance, time.monotonic())
        return account

    def collect(self) -> dict[str, Use]:
        """Return each user's use since the last call."""
        with _lock:
            changed, self.changed = self.changed, {}
        return {account.user: use for account, use in changed.items()}

    def is_loop_stalled(self) -> bool:
        """Return whether the event loop has not run since a call at least `STALL_S` ago."""
        if pinged_at_s := self._pinged_at_s:
            return time.monotonic() - pinged_at_s > STALL_S
        self._pinged_at_s = time.monotonic()
        with suppress(RuntimeError):  # The process is exiting.
            self._loop.call_soon_threadsafe(setattr, self, "_pinged_at_s", 0.0)
        return False


class Account:
    """What the attempts of one user share in this process. Thread-safe."""

    def __init__(self, user: str, accounts: Accounts) -> None:
        self.user = user
        self.accounts = accounts
        self.buckets = Buckets()
        self._delayed_until_s = 0.0

    def charge(self, resource: str, amount: float) -> None:
        """Count use of a resource in `MEASURED`."""
        with _lock:
            self.buckets.add({resource: amount}, time.monotonic())
            amounts = self._use().amounts
            amounts[resource] = amounts.get(resource, 0) + amount

    def pauses_s(self, resource: str, pause_s_max: float = RECHECK_S) -> Iterator[float]:
        """Yield the times to sleep until the use so far is within the rate. They are short, since that can change."""
        place = self.buckets.added[resource]
        while True:
            with _lock:
                now_s = time.monotonic()
                if not (delay_s := self.buckets.delay_s(resource, now_s, place)):
                    return
                pause_s = min(delay_s + 0.001, pause_s_max)
                # Concurrent pauses count once.
                start_s, delays_s = max(now_s, self._delayed_until_s), self._use().delays_s
                self._delayed_until_s = max(start_s, now_s + pause_s)
                delays_s[resource] = delays_s.get(resource, 0) + self._delayed_until_s - start_s
            yield pause_s

    async def wait(self, resource: str) -> None:
        """Wait until the use so far is within the rate."""
        for pause_s in self.pauses_s(resource):
            await asyncio.sleep(pause_s)

    def _use(self) -> Use:
        return self.accounts.changed.setdefault(self, Use({}, {}))


class Payer:
    """One attempt."""

    def __init__(self, account: Account) -> None:
        self.account = account
        self.owed: set[str] = set()
        """The resources that it has used without waiting."""
        self.pool: ThreadPoolExecutor | None = None
        self.connection_pools: WeakKeyDictionary[Any, Callable[[Any], bool]] = WeakKeyDictionary()
        """Those that it has used, each with a function that tells whether it is exhausted."""
        self.small_bytes = 0
        self.is_cancelled = self.has_ended = False

    def holds_up_others(self) -> bool:
        """Return whether another user may be waiting for a connection that this attempt holds."""
        with _lock:
            pools = list(self.connection_pools.items())
        return any(set(pool._asking_accounts) - {self.account} and is_exhausted(pool) for pool, is_exhausted in pools)

    def close(self) -> None:
        """Stop charging the code that it has left behind, which may serve other users now."""
        self.has_ended, self.pool = True, None


@contextmanager
def charged_to(payer: Payer | None) -> Iterator[None]:
    """Charge what the block does to an attempt, or to nobody."""
    token = _current.set(payer)
    try:
        yield
    finally:
        _current.reset(token)


@contextmanager
def asking_for_connection(pool: Any, is_exhausted: Callable[[Any], bool]) -> Iterator[None]:
    """Note that the block takes a connection from a pool, and may wait for one."""
    asking = vars(pool).setdefault("_asking_accounts", [])
    if payer := current_payer():
        with _lock:
            payer.connection_pools[pool] = is_exhausted
    asking.append(account := payer and payer.account)
    try:
        yield
    finally:
        asking.remove(account)


def current_payer(*, is_thorough: bool = False) -> Payer | None:
    """Return the attempt that the current code works for. A fork has none, because it is measured as a program."""
    payer = _current.get()
    if payer is None or os.getpid() != _process_id:
        return None
    if payer.has_ended:  # Cancelling a task must not set its downloads free.
        return payer if payer.is_cancelled and getattr(_thread, "is_job", False) else None
    return None if payer.account.accounts.may_serve_others(is_thorough) else payer


def charge(resource: str, size_bytes: int) -> Payer | None:
    """Charge the current attempt without waiting. Return it if it should wait."""
    is_large = size_bytes >= SMALL_BYTES
    if not size_bytes or not (payer := current_payer(is_thorough=is_large)):
        return None
    payer.account.charge(resource, size_bytes / MB)
    if not is_large:
        payer.small_bytes = (payer.small_bytes + size_bytes) % CHUNK_BYTES
        if payer.small_bytes >= size_bytes or not current_payer(is_thorough=True):
            return None
    payer.owed.add(resource)
    return payer


async def pay(resource: str, size_bytes: int) -> None:
    """Charge the current attempt, and wait until its user is within the rate."""
    if charge(resource, size_bytes):
        await pay_owed(resource)


async def pay_owed(*resources: str, is_in_transfer: bool = True) -> None:
    """Wait for what the current attempt has used of these resources without waiting."""
    if (payer := _current.get()) and payer.owed and current_payer(is_thorough=True):
        for resource in payer.owed.intersection(resources):
            for pause_s in payer.account.pauses_s(resource):
                if is_in_transfer and payer.holds_up_others():
                    return
                await asyncio.sleep(pause_s)
            payer.owed.discard(resource)


def pay_blocking(resource: str, size_bytes: int) -> None:
    """Like `pay`. See `pay_owed_blocking`."""
    if charge(resource, size_bytes):
        pay_owed_blocking(resource)


def pay_owed_blocking(resource: str) -> None:
    """Like `pay_owed`, if this thread may wait. Raises TaskCancelled, because nothing else can stop a thread."""
    # A thread of unknown origin may belong to another kind of pool, such as that of anyio.
    may_wait = not asyncio._get_running_loop() and not getattr(_thread, "is_shared", True)
    if may_wait and (payer := current_payer()) and resource in payer.owed:
        for pause_s in payer.account.pauses_s(resource):
            if payer.is_cancelled:
                raise TaskCancelled("the attempt was stopped while it was throttled")
            if payer.has_ended or payer.account.accounts.is_loop_stalled() or payer.holds_up_others():
                return
            time.sleep(pause_s)
        payer.owed.discard(resource)


class DefaultPool(ThreadPoolExecutor):
    """Gives each attempt its own threads for `asyncio.to_thread`. One user's waits would fill a shared pool."""

    def submit(self, function: Any, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """See `ThreadPoolExecutor`."""
        if not (payer := current_payer()):
            return super().submit(function, *args, **kwargs)
        payer.pool = payer.pool or ThreadPoolExecutor(thread_name_prefix="asyncio")
        return payer.pool.submit(function, *args, **kwargs)


def follow_threads() -> None:
    """Pass the payer to each job of a pool, and to new threads other than daemons, which tend to serve everyone."""
    pool: Any = ThreadPoolExecutor
    start, create, submit = threading.Thread.start, pool.__init__, pool.submit

    def start_with_payer(self: threading.Thread) -> None:
        is_pooled = type(self).__module__.startswith("anyio.")  # Its jobs bring their own contexts.
        if not self.daemon and not is_pooled and (payer := current_payer()):
            self.run = partial(_run_for, payer, self.run)  # type: ignore[method-assign]
        start(self)

    @wraps(create)
    def create_with_payer(self: Any, *args: Any, **kwargs: Any) -> None:
        create(self, *args, **kwargs)
        self._sole_payer = current_payer()

    def submit_with_payer(self: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (payer := current_payer()) is not getattr(self, "_sole_payer", None):
            self._sole_payer = None
        is_shared = not getattr(self, "_sole_payer", None) and self._max_workers < sys.maxsize
        with charged_to(None):  # It may start a thread, which outlives the job.
            return submit(self, _run_for, payer, partial(function, *args, **kwargs), is_job=True, is_shared=is_shared)

    threading.Thread.start = start_with_payer  # type: ignore[method-assign]
    pool.__init__, pool.submit = create_with_payer, submit_with_payer


def _run_for(payer: Payer | None, function: Callable[[], Any], *, is_job: bool = False, is_shared: bool = False) -> Any:
    _thread.is_job, _thread.is_shared = is_job, is_shared
    with charged_to(payer):
        return function()
