"""The browser pool as a handler sees it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, get_args

from coordinator.common.config.sdk import ResourceType
from coordinator.common.model.errors import InvalidRequest
from worker_agent.runtime.blocking import BlockingView
from worker_agent.runtime.replay.work import report_action

if TYPE_CHECKING:
    from playwright.async_api import Page

    from worker_agent.runtime.browser.pool import BrowserPool
    from worker_agent.runtime.browser.tabs import Tab


_pages_held = ContextVar("pages_held", default=0)
"""The number of `page` blocks around the current code."""


def user_owner(user: str) -> str:
    """Return the owner of a user's pages in the pool."""
    return f"user/{user}"


class Browser:
    """Opens pages that share cookies, storage and cached resources only with the same user's other pages."""

    def __init__(
        self,
        pool: BrowserPool,
        user: str,
        task_id: str,
        hold: Callable[[], AbstractContextManager[None]],
        charge: Callable[[int], Awaitable[None]],
    ) -> None:
        self._charge = charge
        self._hold = hold
        self._pool = pool
        self._owner = user_owner(user) if user else f"task/{task_id}"

    def page(self, *, block: Collection[ResourceType] | None = None) -> AbstractAsyncContextManager[Page]:
        """Borrow a blank Playwright page for an `async with` block.

        Args:
            block: The resource types not to load, such as "image". Default: `browser.blocked_types`.

        Raises:
            InvalidRequest: A resource type is unknown.
            ConfigError: The browser extra or Chromium is not installed.

        Examples:
            ```python
            async with ctx.browser.page() as page:
                await page.goto("https://example.com")
                title = await page.title()
            ```
        """
        block = self._pool.settings.blocked_types if block is None else block
        if not set(block) <= set(known := get_args(ResourceType)):
            raise InvalidRequest(f"cannot block {block!r}; pass a list with any of {', '.join(known)}")
        return self._page(block)

    @asynccontextmanager
    async def _page(self, block: Collection[ResourceType]) -> AsyncIterator[Page]:
        report_action("ctx.browser.page")
        depth = _pages_held.get()
        with self._hold():  # A replay could not restore the page.
            async with self._pool.page(self._owner, block, self._charge, depth=depth) as page:
                _pages_held.set(depth + 1)
                try:
                    yield page
                finally:
                    _pages_held.set(depth)  # `reset` would fail if another asyncio task closes the page.

    @asynccontextmanager
    async def _tab(self, name: str, revision: str) -> AsyncIterator[Tab]:
        """Borrow an agent's tab, inside a step. See `Tabs.take`."""
        depth = _pages_held.get()
        async with self._pool.tab(self._owner, name=name, revision=revision, charge=self._charge, depth=depth) as tab:
            yield tab


class BlockingBrowser(BlockingView[Browser]):
    """`Browser` for plain handlers. Playwright objects belong to the event loop, so a thread cannot hold a page."""

    def run[T](self, function: Callable[[Page], Awaitable[T]], *, block: Collection[ResourceType] | None = None) -> T:
        """Call an async function with a page, and return its result.

        Args:
            function: Takes a blank Playwright page.
            block: The resource types not to load, such as "image". Default: `browser.blocked_types`.
        """

        async def visit() -> T:
            async with self._target.page(block=block) as page:
                return await function(page)

        return self._wait(visit())
