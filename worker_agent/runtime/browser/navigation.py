"""Keep pages away from URLs that the proxy never sees, and tell the handler why a navigation failed.

Chromium stops a web page from opening file: and chrome: URLs, but trusts `goto` as it trusts the address bar.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from worker_agent.common.sandbox.network import HostRefused
from worker_agent.common.sandbox.proxy import Proxy
from worker_agent.errors import UrlRefused
from worker_agent.runtime.browser.loading import Loading

if TYPE_CHECKING:
    from playwright.async_api import Browser, Frame, Page, ProxySettings, Request, Response

ERROR_PAGE_TIMEOUT_S = 5.0
_WEB_URL = re.compile(r"\s*(https?:|data:|blob:|about:blank($|[#?]))", re.IGNORECASE | re.ASCII)
_PROXY_ERROR = "net::ERR_SOCKS_CONNECTION_FAILED"


@dataclass(frozen=True, slots=True)
class _Failure:
    """Why a navigation failed."""

    error: HostRefused | OSError
    shown: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the frame shows Chromium's error page."""


async def block_files(browser: Browser) -> None:
    """Fail every request for a local file, also in contexts that a handler creates itself."""
    devtools = await browser.new_browser_cdp_session()

    async def refuse(event: dict[str, Any]) -> None:
        with contextlib.suppress(Exception):  # The page may have closed.
            await devtools.send("Fetch.failRequest", {"requestId": event["requestId"], "errorReason": "AccessDenied"})

    devtools.on("Fetch.requestPaused", refuse)
    await devtools.send("Fetch.enable", {"patterns": [{"urlPattern": "file:*"}]})


async def block_types(page: Page, types: Collection[str]) -> None:
    """Fail a page's requests for these resource types.

    `page.route` would turn off the HTTP cache and send every request through Python.
    """
    if not types:
        return
    devtools = await page.context.new_cdp_session(page)

    async def refuse(event: dict[str, Any]) -> None:
        with contextlib.suppress(Exception):  # The page may have closed.
            await devtools.send(
                "Fetch.failRequest", {"requestId": event["requestId"], "errorReason": "BlockedByClient"}
            )

    devtools.on("Fetch.requestPaused", refuse)
    await devtools.send("Fetch.enable", {"patterns": [{"resourceType": each.title()} for each in types]})


class GuardedPage:
    """Replaces `goto` on a page and its frames with a version that raises UrlRefused."""

    def __init__(self, page: Page, proxy: Proxy) -> None:
        self.page = page
        self.proxy = proxy
        self.loading = Loading(page)
        self._unreported: dict[Frame, _Failure] = {}
        """Why each frame's last navigation failed, until the handler has been told."""
        for frame in page.frames:
            self._guard(frame)
        page.goto = page.main_frame.goto  # type: ignore[method-assign]
        page.on("frameattached", self._guard)
        page.on("framedetached", self._forget)
        page.on("framenavigated", self._on_navigated)
        page.on("requestfailed", self._on_failure)

    def check(self) -> None:
        """Raise UrlRefused if a script or a click has left the page on the error page of a refused navigation."""
        failure = self._unreported.pop(self.page.main_frame, None)
        if failure and isinstance(failure.error, HostRefused) and not is_web_url(self.page.url):
            raise UrlRefused(str(failure.error))

    def _guard(self, frame: Frame) -> None:
        from playwright.async_api import Error

        navigate = frame.goto

        async def goto(url: str, **options: Any) -> Response | None:
            if not is_web_url(url):
                message = f"the browser may not open {url[:200]!r}; use an http:// or https:// URL"
                raise UrlRefused(str(self.proxy.network.refusal(message)))
            self._forget(frame)
            try:
                return await navigate(url, **options)
            except Error as error:
                failure = self._unreported.get(frame)
                if _PROXY_ERROR not in error.message or not failure:
                    raise
                # An error page that is still loading would interrupt the handler's next `goto`.
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(failure.shown.wait(), ERROR_PAGE_TIMEOUT_S)
                self._forget(frame)
                if isinstance(failure.error, HostRefused):
                    raise UrlRefused(str(failure.error)) from None
                raise Error(f"cannot load {url}: {str(failure.error) or 'the connection timed out'}") from None

        frame.goto = goto  # type: ignore[method-assign]

    def _forget(self, frame: Frame) -> None:
        self._unreported.pop(frame, None)

    def _on_navigated(self, frame: Frame) -> None:
        failure = self._unreported.get(frame)
        if failure:
            failure.shown.set()

    def _on_failure(self, request: Request) -> None:
        if request.is_navigation_request() and request.failure == _PROXY_ERROR:
            url = urlsplit(request.url)  # After any redirects.
            target = (url.hostname or "", url.port or (443 if url.scheme == "https" else 80))
            error = self.proxy.failures.get(target)
            if error:
                self._unreported[request.frame] = _Failure(error)


def is_web_url(url: str) -> bool:
    """Whether a URL is loaded through the proxy or from memory, unlike file:, chrome: or view-source: URLs."""
    return bool(_WEB_URL.match(url))


async def proxy_settings(proxy: Proxy) -> ProxySettings:
    """Start a proxy, and return the settings for Playwright."""
    # "<-loopback>" removes Chromium's built-in exception for loopback and link-local addresses.
    return {"server": f"socks5://127.0.0.1:{await proxy.start()}", "bypass": "<-loopback>"}
