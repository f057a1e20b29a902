"""The tabs in which agents browse. Unlike a page of `ctx.browser`, a tab stays as it is between two tool calls.

Invariants:

1. A tab has a browser context of its own, and serves one conversation of one user.
2. No request for a top-level document leaves the browser unless its site is in `Tab.open_sites`. That includes
   redirects, forms, scripts and pop-ups. Playwright's `route` sees no redirects, so the whole browser is intercepted.
3. An idle tab is only a cache. It takes none of `tabs_max`, and may be closed at any time.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, NamedTuple

from coordinator.common.config.sdk import BrowserSettings
from coordinator.common.runtime.background import BackgroundTasks, ignore_error
from coordinator.common.runtime.shielding import shield
from worker_agent.common.sandbox.network import Network
from worker_agent.common.sandbox.proxy import Proxy
from worker_agent.runtime.browser.logins import Logins
from worker_agent.runtime.browser.navigation import GuardedPage, block_types, proxy_settings
from worker_agent.runtime.browser.pdfs import PdfReader, may_be_pdf, show_as_text
from worker_agent.runtime.browser.sites import origin_of, site_of

if TYPE_CHECKING:
    from playwright.async_api import Browser, BrowserContext, CDPSession, Page

IDLE_S_MAX = 600.0
"""Long enough for a user to fetch a one-time code. The page's scripts run for as long."""
POPUPS_MAX = 3


class Navigation(NamedTuple):
    """A request for a top-level document."""

    url: str
    method: str


class Tab:
    """A page with its pop-ups."""

    def __init__(self, context: BrowserContext, proxy: Proxy) -> None:
        self.context = context
        self.proxy = proxy
        self.logins = Logins(context)
        self.revision = ""
        """Set it to that of the SavedTab before returning the tab. Without one, the tab is closed."""
        self.open_sites: Collection[str] = ()
        self.read_pdf: PdfReader | None = None
        self.stopped: Navigation | None = None
        """The last navigation to another site."""
        self.loading_windows: set[str] = set()
        """The DevTools ids of the pop-ups that have sent a request, and that Playwright has not reported yet."""
        self._pages: list[GuardedPage] = []
        self._known_windows: set[str] = set()

    @property
    def front(self) -> GuardedPage:
        """The newest pop-up that is still open, or else the first page."""
        shown = [each for each in self._pages if not each.page.is_closed() and each.page.url != "about:blank"]
        return shown[-1] if shown else self._pages[0]

    @property
    def is_usable(self) -> bool:
        """Whether the first page is still open."""
        return not self._pages[0].page.is_closed()

    async def add_page(self, page: Page) -> dict[str, Any]:
        """Make a page part of the tab, and return its DevTools TargetInfo."""
        guarded = GuardedPage(page, self.proxy)
        self._pages.append(guarded)
        page.on("popup", self._add_popup)
        devtools = await self.context.new_cdp_session(page)
        info: dict[str, Any] = (await devtools.send("Target.getTargetInfo"))["targetInfo"]
        self._known_windows.add(info["targetId"])
        self.loading_windows.discard(info["targetId"])
        await guarded.loading.follow(devtools, info["targetId"])
        return info

    async def close_popups(self, *, keep: int = 0) -> None:
        """Close all but the newest pop-ups."""
        first, *popups = self._pages
        count = max(0, len(popups) - keep)
        self._pages = [first, *popups[count:]]
        for popup in popups[:count]:
            await popup.page.close()

    async def admits(self, navigation: Navigation, window_id: str) -> bool:
        """Decide whether a request may be sent, and prepare for its page."""
        if site_of(navigation.url) not in self.open_sites:
            self.stopped = navigation
            return False
        if window_id not in self._known_windows:
            self.loading_windows.add(window_id)
        await self.logins.prepare(origin_of(navigation.url))
        return True

    async def _add_popup(self, page: Page) -> None:
        with contextlib.suppress(Exception):  # It has closed itself.
            await self.add_page(page)
            await self.close_popups(keep=POPUPS_MAX)


class _Idle(NamedTuple):
    tab: Tab
    expiry: asyncio.TimerHandle


class Tabs:
    """The tabs of one browser. It keeps the `tabs_max` most recent idle ones."""

    def __init__(self, browser: Browser, settings: BrowserSettings, network: Network) -> None:
        self._browser = browser
        self._settings = settings
        self._network = network
        self._tasks = BackgroundTasks(ignore_error)
        self._devtools: asyncio.Task[CDPSession] | None = None
        self._by_context: dict[str, Tab] = {}
        self._idle: dict[tuple[str, str], _Idle] = {}
        """By owner and name, least recently used first."""

    async def take(self, owner: str, name: str, revision: str) -> Tab:
        """Return the idle tab with this name if it has this revision, and otherwise a blank one."""
        idle = self._idle.get((owner, name))
        if idle and idle.tab.revision == revision and idle.tab.is_usable:
            return self._remove_idle((owner, name))
        await self._close_idle([(owner, name)])
        return await self._new_tab()

    async def put_back(self, owner: str, name: str, tab: Tab) -> None:
        """Keep a tab for its next use, or close it if it has no revision."""
        if not tab.revision:
            await self._close(tab)
            return
        key = (owner, name)
        replaced = self._remove_idle(key) if key in self._idle else None
        expiry = asyncio.get_running_loop().call_later(IDLE_S_MAX, lambda: self._tasks.spawn(self._close_idle([key])))
        self._idle[key] = _Idle(tab, expiry)
        if replaced:
            await self._close(replaced)
        await self._close_idle(list(self._idle)[: -self._settings.tabs_max])

    async def forget(self, owner: str) -> None:
        """Close an owner's idle tabs."""
        with contextlib.suppress(Exception):  # The browser has ended.
            await self._close_idle([(each, name) for each, name in self._idle if each == owner])

    async def close(self) -> None:
        """Stop the background work. The contexts end with the browser."""
        for key in list(self._idle):
            self._remove_idle(key)
        await self._tasks.close()

    def _remove_idle(self, key: tuple[str, str]) -> Tab:
        idle = self._idle.pop(key)
        idle.expiry.cancel()
        return idle.tab

    async def _close_idle(self, keys: list[tuple[str, str]]) -> None:
        for tab in [self._remove_idle(key) for key in keys if key in self._idle]:
            await self._close(tab)

    async def _close(self, tab: Tab) -> None:
        await tab.context.close()
        self._by_context = {key: each for key, each in self._by_context.items() if each is not tab}

    async def _new_tab(self) -> Tab:
        self._devtools = self._devtools or self._tasks.spawn(self._intercept())
        await shield(self._devtools)
        proxy = Proxy(self._network)
        closed = asyncio.Event()
        self._tasks.spawn(proxy.close_when(closed))
        context = await self._browser.new_context(
            proxy=await proxy_settings(proxy),
            accept_downloads=False,
            service_workers="block",  # One could answer a navigation with a request of its own.
        )
        context.on("close", lambda _: closed.set())
        tab = Tab(context, proxy)
        page = await context.new_page()
        await block_types(page, self._settings.blocked_types)
        info = await tab.add_page(page)
        self._by_context[info["browserContextId"]] = tab
        return tab

    async def _intercept(self) -> CDPSession:
        devtools = await self._browser.new_browser_cdp_session()

        def on_paused(event: dict[str, Any]) -> None:
            has_response = "responseStatusCode" in event or "responseErrorReason" in event
            self._tasks.spawn(self._pass_on(devtools, event) if has_response else self._decide(devtools, event))

        devtools.on("Fetch.requestPaused", on_paused)
        documents = {"urlPattern": "http*", "resourceType": "Document"}
        patterns = [documents | {"requestStage": stage} for stage in ("Request", "Response")]
        await devtools.send("Fetch.enable", {"patterns": patterns})
        return devtools

    async def _decide(self, devtools: CDPSession, event: dict[str, Any]) -> None:
        request = {"requestId": event["requestId"]}
        is_admitted = False
        try:
            is_admitted = await self._admits(devtools, event)
        finally:
            if is_admitted:
                await devtools.send("Fetch.continueRequest", request)
            else:  # With this reason, the page stays as it is.
                await devtools.send("Fetch.failRequest", request | {"errorReason": "Aborted"})

    async def _admits(self, devtools: CDPSession, event: dict[str, Any]) -> bool:
        tab = await self._tab_of(devtools, event)
        if tab is None:
            return True
        request = event["request"]
        navigation = Navigation(request["url"] + request.get("urlFragment", ""), request["method"])
        return await tab.admits(navigation, event["frameId"])

    async def _pass_on(self, devtools: CDPSession, event: dict[str, Any]) -> None:
        """Let a response reach its page. A tab gets the text of a PDF."""
        request = {"requestId": event["requestId"]}
        try:
            tab = await self._tab_of(devtools, event) if may_be_pdf(event) else None
            if tab and tab.read_pdf:
                await show_as_text(devtools, event["requestId"], tab.read_pdf)
            else:
                await devtools.send("Fetch.continueRequest", request)
        except Exception:  # As when the download breaks off. The page must not wait for ever.
            await devtools.send("Fetch.failRequest", request | {"errorReason": "Failed"})

    async def _tab_of(self, devtools: CDPSession, event: dict[str, Any]) -> Tab | None:
        """Return the tab of a request, or None if it is for an inner frame, or for a page of `ctx.browser`."""
        # A top-level frame has the id of its target.
        targets = (await devtools.send("Target.getTargets"))["targetInfos"]
        windows = {each["targetId"]: each for each in targets if each["type"] != "iframe"}
        window = windows.get(event["frameId"])
        return self._by_context.get(window["browserContextId"]) if window else None
