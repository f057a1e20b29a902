"""Copy cookies and local storage between a user's profile and a browser context.

Only changes are copied, so two tabs of one user do not undo each other's logins. Playwright's `storage_state` would
load a page for every origin that the user has ever visited. Here an origin's storage is written just before the tab
first goes there, and read only while the tab uses it.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, cast

from worker_agent.runtime.browser.profile import Cookie, Profile, Storage, apply_changes, changes_between, cookie_key
from worker_agent.runtime.browser.sites import origin_of

if TYPE_CHECKING:
    from playwright.async_api import BrowserContext, Page

STORAGE_CHARS_MAX = 32_768
"""For each origin. The shortest entries are kept, because tokens are short and caches are long."""

Area = Literal["localStorage", "sessionStorage"]

_READ = """([area, room]) => {
    const size = ([key, value]) => key.length + value.length;
    const entries = Object.entries(window[area]).sort((a, b) => size(a) - size(b));
    const kept = entries.filter(entry => (room -= size(entry)) >= 0);
    return kept.map(entry => entry.map(text => text.toWellFormed()));
}"""
_WRITE = """([area, changes]) => {
    for (const [key, value] of changes) {
        if (value === null) window[area].removeItem(key); else window[area].setItem(key, value);
    }
}"""


class LoginChanges(NamedTuple):
    """What a tab's pages have changed. None stands for a deletion."""

    cookies: dict[str, Cookie | None]
    local_storage: dict[str, Storage | None]

    def apply(self, profile: Profile) -> None:
        """Make the same changes in a profile."""
        apply_changes(profile.cookies, self.cookies)
        apply_changes(profile.local_storage, self.local_storage)


class Logins:
    """The logins in one context. The methods raise Playwright's Error."""

    def __init__(self, context: BrowserContext) -> None:
        self._context = context
        self._stored_storage: dict[str, Storage] = {}
        """That of the profile, for all origins."""
        self._cookies: dict[str, Cookie] = {}
        """The context's cookies when they were last copied, in either direction."""
        self._storage: dict[str, Storage] = {}
        """The same for the storage of the origins that the context has visited."""
        self._used_origins: set[str] = set()
        """Those that were visited since then."""

    async def load(self, profile: Profile) -> None:
        """Give the context what is new in the profile."""
        changes = changes_between(self._cookies, profile.cookies)
        expired = [self._cookies[key] | {"expires": 1} for key, cookie in changes.items() if cookie is None]
        await self._add_cookies([*expired, *filter(None, changes.values())])
        self._cookies = dict(profile.cookies)
        self._stored_storage = profile.local_storage
        for origin in list(self._storage):
            await self._load_storage(origin)

    async def prepare(self, origin: str) -> None:
        """Give the context an origin's storage, before a page goes there."""
        self._used_origins.add(origin)
        if origin not in self._storage:
            self._storage[origin] = {}
            await self._load_storage(origin)

    async def take_changes(self) -> LoginChanges:
        """Return what the pages have changed since the last call."""
        from playwright.async_api import Error

        cookies = {cookie_key(each): dict(each) for each in await self._context.cookies()}
        changes = LoginChanges(cookies=changes_between(self._cookies, cookies), local_storage={})
        self._cookies = cookies
        shown_origins = {origin_of(page.url) for page in self._context.pages}
        origins = (self._used_origins | shown_origins) & self._storage.keys()
        self._used_origins = set()
        for origin in origins:
            try:
                async with self._page_at(origin) as page:
                    storage = await read_storage(page, "localStorage")
            except Error:  # A script has just left the page. The next call reads it.
                self._used_origins.add(origin)
                continue
            if storage != self._storage[origin]:
                self._storage[origin] = storage
                changes.local_storage[origin] = storage or None
        return changes

    async def _add_cookies(self, cookies: list[Cookie]) -> None:
        from playwright.async_api import Error

        if not cookies:
            return
        try:
            await self._context.add_cookies(cast(Any, cookies))
        except Error:  # One cookie that Chromium no longer accepts must not cost the user all others.
            for cookie in cookies:
                with contextlib.suppress(Error):
                    await self._context.add_cookies(cast(Any, [cookie]))

    async def _load_storage(self, origin: str) -> None:
        stored = self._stored_storage.get(origin, {})
        changes = changes_between(self._storage[origin], stored)
        if changes:
            async with self._page_at(origin) as page:
                await write_storage(page, "localStorage", changes)
            self._storage[origin] = stored

    @contextlib.asynccontextmanager
    async def _page_at(self, origin: str) -> AsyncIterator[Page]:
        """Lend a page that can use an origin's local storage."""
        for page in self._context.pages:
            if origin_of(page.url) == origin:
                yield page
                return
        async with await self._context.new_page() as page:
            await show_without_request(page, origin)
            yield page


async def show_without_request(
    page: Page, url: str, *, body: bytes = b"", headers: dict[str, str] | None = None
) -> None:
    """Make a page show a document, by default an empty one, as if it had come from a URL."""
    headers = headers or {"content-type": "text/html"}
    await page.route("**/*", lambda route: route.fulfill(body=body, headers=headers), times=1)
    # A script in the body may cancel the load events, so the caller waits with `Loading`.
    await page.goto(url, wait_until="commit" if body else "domcontentloaded")


async def read_storage(page: Page, area: Area) -> Storage:
    """Return the shortest entries of a page's storage. A sandboxed document has none."""
    if await page.evaluate("window.origin === 'null'"):
        return {}
    entries = await page.evaluate(_READ, [area, STORAGE_CHARS_MAX])
    return {str(key): str(value) for key, value in entries}


async def write_storage(page: Page, area: Area, changes: dict[str, str | None] | Storage) -> None:
    """Set entries of a page's storage. None deletes one."""
    await page.evaluate(_WRITE, [area, [list(each) for each in changes.items()]])
