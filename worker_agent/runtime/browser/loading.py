"""Wait for a page to load, also if it never says so.

A script that leaves a page while it loads cancels its load events. If that navigation then brings no document, because
the tab has stopped it or it is a download, Playwright waits for those events until its timeout.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Literal

if TYPE_CHECKING:
    from playwright.async_api import CDPSession, Page

LoadState = Literal["domcontentloaded", "load"]


class Loading:
    """Follows whether Chromium is loading a page's top-level frame."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._has_stopped = asyncio.Event()

    async def follow(self, devtools: CDPSession, frame_id: str) -> None:
        """Start to listen to the page's DevTools session."""

        def on_start(event: dict[str, Any]) -> None:
            if event["frameId"] == frame_id:
                self._has_stopped.clear()

        def on_stop(event: dict[str, Any]) -> None:
            if event["frameId"] == frame_id:
                self._has_stopped.set()

        devtools.on("Page.frameStartedLoading", on_start)
        devtools.on("Page.frameStoppedLoading", on_stop)
        await devtools.send("Page.enable")
        # A pop-up may have stopped already.
        state = await devtools.send("Runtime.evaluate", {"expression": "document.readyState"})
        if state["result"].get("value") == "complete":
            self._has_stopped.set()

    async def wait(self, state: LoadState) -> None:
        """Wait until the page has reached a state, or will get no further. Raises Playwright's Error."""
        reached = asyncio.create_task(self._page.wait_for_load_state(state))
        stopped = asyncio.create_task(self._has_stopped.wait())
        try:
            await asyncio.wait([reached, stopped], return_when=asyncio.FIRST_COMPLETED)
            if reached.done():
                reached.result()
        finally:
            reached.cancel()
            stopped.cancel()


async def has_body(page: Page) -> bool:
    """Return False if a script has left a page before its body began. Playwright would wait for one."""
    return await page.locator("body, frameset").count() > 0
