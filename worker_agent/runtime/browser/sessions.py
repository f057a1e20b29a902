"""The users' contexts and pages within one browser.

Invariant: a browser context, with its cookies, storage, HTTP cache and proxy, serves one user only, and a page serves
one caller only. Blank pages are opened ahead of demand, because starting a renderer is most of the cost of a page.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Collection
from typing import TYPE_CHECKING

from coordinator.common.config.sdk import BrowserSettings
from coordinator.common.runtime.background import BackgroundTasks, ignore_error
from coordinator.common.runtime.shielding import shield
from worker_agent.common.sandbox.network import Network
from worker_agent.common.sandbox.proxy import Proxy
from worker_agent.runtime.browser.navigation import GuardedPage, block_types, proxy_settings
from worker_agent.runtime.browser.tabs import Tab, Tabs

if TYPE_CHECKING:
    from playwright.async_api import Browser, BrowserContext, Page

OPEN_TIMEOUT_S = 30.0
CLOSE_TIMEOUT_S = 10.0
"""A browser that takes longer to open or close a page is considered hung."""


class _Session:
    """One user's context."""

    def __init__(self, context: asyncio.Task[BrowserContext], closed: asyncio.Event) -> None:
        self.context = context
        self.guards: dict[Page, GuardedPage] = {}
        self.blank_page: asyncio.Task[Page] | None = None
        self.callers = 0
        self.visits = 0
        self.closed = closed


class Sessions:
    """Keeps the contexts that are in use, and those of the `tabs_max` most recent other users."""

    def __init__(self, browser: Browser, settings: BrowserSettings, network: Network) -> None:
        self._browser = browser
        self._settings = settings
        self._network = network
        self._is_closed = False
        self._tasks = BackgroundTasks(ignore_error)  # Nobody may ever need their results.
        self._by_owner: dict[str, _Session] = {}
        """Least recently used first."""
        self._unused: _Session | None = self._new_session()
        self._tabs = Tabs(browser, settings, network)

    async def close(self) -> None:
        """Stop the background work. The contexts end with the browser."""
        self._is_closed = True
        await self._tasks.close()
        await self._tabs.close()

    async def forget(self, owner: str) -> None:
        """Close an owner's context. One that is in use gets no more callers, and is closed like any that is idle."""
        await self._tabs.forget(owner)
        session = self._by_owner.pop(owner, None)
        if session and session.callers:
            self._by_owner = {f"forgotten {id(session)}": session, **self._by_owner}
        elif session:
            with contextlib.suppress(Exception):  # The browser has ended.
                await (await session.context).close()

    @contextlib.asynccontextmanager
    async def page(self, owner: str, block: Collection[str]) -> AsyncIterator[GuardedPage]:
        """Open a page in the owner's context. After any exception, the browser must be replaced."""
        session = self._by_owner.pop(owner, None)
        if session is None or session.closed.is_set():
            session = self._unused or self._new_session()
            self._unused = None
        self._by_owner[owner] = session
        session.callers += 1
        session.visits += 1
        blank = session.blank_page
        session.blank_page = None
        async with asyncio.timeout(OPEN_TIMEOUT_S):
            page = await (blank or _new_page(session))
            await block_types(page, block)
        yield session.guards[page]
        session.callers -= 1
        closing: list[Page | BrowserContext] = [page] if session.callers else [*page.context.pages]  # With pop-ups.
        self._unused = self._unused or self._new_session()
        if not session.callers and session.visits > 1:  # A user who returned once will probably return again.
            session.blank_page = self._tasks.spawn(_new_page(session))
        idle = [name for name, each in self._by_owner.items() if not each.callers]
        closing += [self._by_owner.pop(name).context.result() for name in idle[: -self._settings.tabs_max]]
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            for each in closing:
                await each.close()

    @contextlib.asynccontextmanager
    async def tab(self, owner: str, name: str, revision: str) -> AsyncIterator[Tab]:
        """Lend an agent's tab; see `Tabs.take`. After any exception, the browser must be replaced."""
        async with asyncio.timeout(OPEN_TIMEOUT_S):
            tab = await self._tabs.take(owner, name, revision)
        yield tab
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await self._tabs.put_back(owner, name, tab)

    def _new_session(self) -> _Session:
        proxy = Proxy(self._network)
        closed = asyncio.Event()

        def guard(page: Page) -> None:
            session.guards[page] = GuardedPage(page, proxy)
            page.on("close", lambda _: session.guards.__delitem__(page))

        async def new_context() -> BrowserContext:
            if self._is_closed:  # A page was returned while the browser was ending.
                raise asyncio.CancelledError
            self._tasks.spawn(proxy.close_when(closed))
            context = await self._browser.new_context(
                proxy=await proxy_settings(proxy), accept_downloads=self._settings.downloads
            )
            context.on("page", guard)
            context.on("close", lambda _: closed.set())
            return context

        session = _Session(self._tasks.spawn(new_context()), closed)
        session.blank_page = self._tasks.spawn(_new_page(session))
        return session


async def _new_page(session: _Session) -> Page:
    return await (await shield(session.context)).new_page()
