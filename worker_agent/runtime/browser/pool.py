"""The browsers of one handler process.

The pool has a fixed number of slots, each with one current browser. A browser that dies, hangs or reaches its page
limit is *retired*: its slot launches one replacement, and it closes in the background once its pages are returned.

A page's *depth* is the number of pages that its caller already holds. Each depth has its own `tabs_max`, so a caller
never waits for a page of the depth that it holds. With one limit for all, tasks that open a second page would deadlock.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import logging
import zlib
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine
from typing import TYPE_CHECKING, Any

from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.shielding import shield
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.common.sandbox.network import Network
from worker_agent.common.sandbox.policy import EgressPolicy
from worker_agent.runtime.browser.process import BrowserProcess
from worker_agent.runtime.browser.sessions import Sessions
from worker_agent.runtime.browser.tabs import Tab

if TYPE_CHECKING:
    from playwright.async_api import Page

type _Lender[T] = Callable[[Sessions], contextlib.AbstractAsyncContextManager[T]]

OPEN_ATTEMPTS_MAX = 3

_log = logging.getLogger(__name__)
RECYCLE_AFTER_PAGES = 500
"""Replacing a browser frees any memory that it leaked."""


class _PooledBrowser:
    def __init__(self, slot: int, process: BrowserProcess) -> None:
        self.slot = slot
        self.process = process
        self.launched: asyncio.Future[Sessions | Exception] = asyncio.get_running_loop().create_future()
        self.ending = asyncio.Event()
        self.pages_open = 0
        self.pages_total = 0


class BrowserPool:
    """Lends pages. Each owner always uses the same slot, and so finds its context again."""

    def __init__(self, settings: SdkSettings) -> None:
        self.settings = settings.browser
        self._network = Network("browser", EgressPolicy(self.settings.allowed_hosts, self.settings.blocked_hosts))
        self._tabs = defaultdict[tuple[int, int], asyncio.Semaphore](lambda: asyncio.Semaphore(self.settings.tabs_max))
        """The free tabs, by slot and depth."""
        self._current: dict[int, _PooledBrowser] = {}
        self._running: set[_PooledBrowser] = set()
        self._tasks = BackgroundTasks()
        self._is_closed = False
        self.launches = 0
        """The number of browsers launched so far."""

    async def start(self) -> None:
        """Launch all browsers now instead of on first use. On failure, close the pool and raise ConfigError."""
        for browser in [self._browser(slot) for slot in range(self.settings.browsers)]:
            outcome = await shield(browser.launched)
            if isinstance(outcome, Exception):
                await self.close()
                raise outcome

    async def close(self) -> None:
        """End all browsers, including those with open pages."""
        self._is_closed = True
        for browser in self._running:
            browser.ending.set()
        await asyncio.gather(*self._tasks)

    async def forget(self, owner: str) -> None:
        """Discard an owner's contexts, with their cookies and storage."""
        for browser in list(self._running):
            outcome = browser.launched.result() if browser.launched.done() else None
            if isinstance(outcome, Sessions):
                await outcome.forget(owner)

    @contextlib.asynccontextmanager
    async def page(
        self,
        owner: str,
        block: Collection[str] = (),
        charge: Callable[[int], Awaitable[None]] | None = None,
        *,
        depth: int = 0,
    ) -> AsyncIterator[Page]:
        """Wait for a free tab and open a page in the owner's context, without the resource types in `block`.

        See `Proxy.charging` for `charge`.
        """
        async with self._borrow(owner, lambda sessions: sessions.page(owner, block), depth=depth) as guarded:
            with guarded.proxy.charging(charge):
                yield guarded.page
            guarded.check()

    @contextlib.asynccontextmanager
    async def tab(
        self, owner: str, *, name: str, revision: str, charge: Callable[[int], Awaitable[None]], depth: int
    ) -> AsyncIterator[Tab]:
        """Wait like `page`, and lend an agent's tab. See `Tabs.take`."""
        async with self._borrow(owner, lambda sessions: sessions.tab(owner, name, revision), depth=depth) as tab:
            with tab.proxy.charging(charge):
                yield tab

    @contextlib.asynccontextmanager
    async def _borrow[T](self, owner: str, lender: _Lender[T], *, depth: int) -> AsyncIterator[T]:
        slot = zlib.crc32(owner.encode()) % self.settings.browsers
        free_tabs = self._tabs[slot, depth]
        for attempts_left in reversed(range(OPEN_ATTEMPTS_MAX)):
            await free_tabs.acquire()
            if self._is_closed:
                free_tabs.release()
                raise CoordinatorError("cannot open a page: the browser pool is closed")
            browser = self._browser(slot)
            browser.pages_open += 1
            browser.pages_total += 1
            if browser.pages_total >= RECYCLE_AFTER_PAGES:
                self._retire(browser)
            opened: asyncio.Future[T | Exception] = asyncio.get_running_loop().create_future()
            returned = asyncio.Event()
            self._spawn(self._lend(browser, lender, free_tabs=free_tabs, opened=opened, returned=returned))
            try:
                result = await shield(opened)
                if not isinstance(result, Exception):
                    yield result
                    return
            finally:
                returned.set()
            if not attempts_left or isinstance(result, ConfigError):
                raise result

    async def _lend[T](
        self,
        browser: _PooledBrowser,
        lender: _Lender[T],
        *,
        free_tabs: asyncio.Semaphore,
        opened: asyncio.Future[T | Exception],
        returned: asyncio.Event,
    ) -> None:
        """Own a page and its tab. This is a separate task, so that cancelling the caller cannot leak either."""

        async def hold(sessions: Sessions) -> None:
            try:
                async with lender(sessions) as lent:
                    opened.set_result(lent)
                    await returned.wait()
            except Exception as error:
                self._retire(browser, repr(error))

        launched = await browser.launched
        if isinstance(launched, Exception):
            opened.set_result(launched)
        else:
            tasks = [asyncio.create_task(hold(launched)), asyncio.create_task(browser.ending.wait())]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in tasks:
                task.cancel()
        if not opened.done():
            opened.set_result(CoordinatorError("cannot open a page: the browser keeps failing; see the worker's log"))
        browser.pages_open -= 1
        if self._current.get(browser.slot) is not browser:
            self._retire(browser)
        free_tabs.release()

    def _browser(self, slot: int) -> _PooledBrowser:
        """Return a slot's current browser, which may still be launching."""
        browser = self._current.get(slot)
        if browser and browser.process.has_lost_driver:
            self._on_death(browser)
        if slot not in self._current:
            browser = self._current[slot] = _PooledBrowser(slot, BrowserProcess(self.settings, self._network))
            self._running.add(browser)
            self._spawn(self._run(browser))
            self.launches += 1
        return self._current[slot]

    def _retire(self, browser: _PooledBrowser, problem: str = "") -> None:
        if self._current.get(browser.slot) is browser and not self._is_closed:
            del self._current[browser.slot]
            if problem:
                _log.warning("replacing a browser: %s", problem)
            if browser.pages_total:  # Otherwise wait for demand, in case every browser dies at startup.
                self._browser(browser.slot)
        if not browser.pages_open:
            browser.ending.set()

    def _on_death(self, browser: _PooledBrowser) -> None:
        self._retire(browser, "it exited")
        browser.ending.set()

    async def _run(self, browser: _PooledBrowser) -> None:
        try:
            connection = await browser.process.launch()
        except Exception as error:
            if self._current.get(browser.slot) is browser:
                del self._current[browser.slot]
            browser.launched.set_result(error)
        else:
            connection.on("disconnected", lambda _: self._on_death(browser))
            sessions = Sessions(connection, self.settings, self._network)
            browser.launched.set_result(sessions)
            await browser.ending.wait()
            await sessions.close()
        finally:
            await browser.process.close()
            self._running.remove(browser)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        # A new context keeps the pool's messages out of the log of whichever task happened to call.
        self._tasks.spawn(work, context=contextvars.Context())
