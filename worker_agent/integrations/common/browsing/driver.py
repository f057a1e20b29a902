"""Operate the page of a borrowed tab. The methods raise Playwright's Error, and `open` also UrlRefused."""

from __future__ import annotations

import asyncio
import contextlib
import zlib
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from playwright.async_api import Error

from worker_agent.integrations.common.browsing.outline import Element, Outline
from worker_agent.runtime.browser.loading import has_body
from worker_agent.runtime.browser.logins import read_storage, show_without_request, write_storage
from worker_agent.runtime.browser.profile import PageCopy, SavedTab, Storage
from worker_agent.runtime.browser.sites import origin_of, site_of

if TYPE_CHECKING:
    from playwright.async_api import Dialog, ElementHandle, Page, Request, Response

    from worker_agent.runtime.browser.tabs import Tab

QUIET_S = 0.3
"""A page counts as loaded once it has had no request open for this long."""
SETTLE_S_MAX = 5.0
"""The longest wait, in seconds, for a page's network requests to end. Some pages never stop making requests."""
READY_TIMEOUT_MS = 3_000
"""How long to wait for a control that is covered, disabled or moving, before the action fails."""
COPY_BYTES_MAX = 128 << 10
DIALOGS_MAX = 3
MESSAGE_CHARS_MAX = 500
HIDDEN_VALUE = "(hidden)"

_AWAITED_TYPES = frozenset({"document", "script", "xhr", "fetch"})
_COPIED_HEADERS = ("content-type", "content-security-policy", "referrer-policy")


class Driver:
    """Operates a tab's page through Playwright, for one tool call. Use it inside `listening`."""

    def __init__(self, tab: Tab) -> None:
        self.dialog_answer: str | None = None
        """What to answer a dialog with. None cancels it."""
        self.dialogs: list[str] = []
        """What the page's dialogs have said, and how they were answered."""
        self._tab = tab
        self._open_requests: set[Request] = set()
        self._activity = asyncio.Event()
        self._documents: list[Response] = []

    @property
    def page(self) -> Page:
        """The page that the agent sees."""
        return self._tab.front.page

    @contextlib.contextmanager
    def listening(self) -> Iterator[None]:
        """Follow the tab's requests and dialogs. At other times, Playwright cancels each dialog."""
        listeners: dict[Any, Any] = {
            "request": self._on_request,
            "requestfinished": self._on_request_end,
            "requestfailed": self._on_request_end,
            "response": self._on_response,
            "dialog": self._on_dialog,
        }
        for event, listener in listeners.items():
            self._tab.context.on(event, listener)
        try:
            yield
        finally:
            for event, listener in listeners.items():
                self._tab.context.remove_listener(event, listener)

    async def open(self, url: str) -> None:
        """Navigate to a URL and wait for it to load. It is no error if the tab blocks a site that is not allowed."""
        await self._tab.close_popups()
        try:
            await self.page.goto(url, wait_until="commit")
            await self._tab.front.loading.wait("domcontentloaded")
        except Error:
            if not self._tab.stopped:
                raise
        await self.settle()

    async def restore(self, saved: SavedTab) -> bool:
        """Load a saved page into a blank tab, and return whether all that was typed is back in its fields."""
        origin = origin_of(saved.url)
        await self._tab.logins.prepare(origin)
        if saved.session_storage:
            await show_without_request(self.page, f"{origin}/blank")
            await write_storage(self.page, "sessionStorage", saved.session_storage)
            await self.page.goto("about:blank")
        if saved.copy:
            body = zlib.decompress(saved.copy.compressed_body)
            await show_without_request(self.page, saved.url, body=body, headers=saved.copy.headers)
            await self.settle()
        else:
            await self.open(saved.url)
        for reference, text in saved.typed.items():
            field = (await self.outline()).find(reference)  # One field's value can bring up the next field.
            if field is None:
                return False
            try:
                await self.fill(await self.handle(field), text)
            except Error:
                return False
        return True

    async def outline(self) -> Outline:
        """Return what the page shows now, without the values of its password fields."""
        page = self.page
        snapshot = await page.aria_snapshot_json(mode="ai") if await has_body(page) else []
        outline = await asyncio.to_thread(Outline, page.url, snapshot)  # A large page would stall other users' turns.
        for field in outline.fields_with_values():
            if await self._may_be_password(field):
                field.text = HIDDEN_VALUE
        return outline

    async def handle(self, element: Element) -> ElementHandle:
        """Return a handle to the DOM node of an element of the latest outline. Unlike a locator, it keeps its node."""
        return await self.page.locator(f"aria-ref={element.locator}").element_handle(timeout=READY_TIMEOUT_MS)

    async def site_of(self, handle: ElementHandle) -> str:
        """Return the site that would get a click or typed text. In a frame, that is the frame's."""
        frame = await handle.owner_frame()
        while frame:
            site = site_of(frame.url.removeprefix("blob:"))
            if site:
                return site
            frame = frame.parent_frame
        return ""

    async def fill(self, handle: ElementHandle, text: str) -> None:
        """Replace a field's value, or choose the option of a list that has this label."""
        if await handle.evaluate("element => element.localName === 'select'"):
            await handle.select_option(label=text, timeout=READY_TIMEOUT_MS)
        else:
            page = self.page
            await handle.fill(text, timeout=READY_TIMEOUT_MS)
            await page.keyboard.press("Shift")  # Filling presses no key, but many pages react only to keys.

    async def settle(self) -> None:
        """Wait until the page has loaded what the last action has asked for."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_S_MAX):
                while not await self._stays_quiet():
                    pass
        self._open_requests.clear()
        self._tab.loading_windows.clear()
        await self._tab.front.loading.wait("domcontentloaded")

    async def session_storage(self) -> Storage:
        """Return the page's session storage."""
        try:
            return await read_storage(self.page, "sessionStorage")
        except Error:  # A script has just left the page.
            return {}

    def new_document(self) -> Response | None:
        """Return the response that the page shows, if it has arrived during this tool call."""
        own = [each for each in self._documents if _is_shown_in(each, self.page)]
        return own[-1] if own else None

    async def _stays_quiet(self) -> bool:
        self._activity.clear()
        try:
            await asyncio.wait_for(self._activity.wait(), QUIET_S)
        except TimeoutError:
            return not self._open_requests and not self._tab.loading_windows
        return False

    async def _may_be_password(self, field: Element) -> bool:
        if not field.locator:  # It is covered, as by a dialog, so it cannot be examined.
            return True
        locator = self.page.locator(f"aria-ref={field.locator}")
        try:
            kind = await locator.get_attribute("type", timeout=READY_TIMEOUT_MS)
        except Error:  # It has just been removed.
            return True
        return (kind or "").lower() == "password"

    def _on_request(self, request: Request) -> None:
        if request.resource_type in _AWAITED_TYPES:
            self._open_requests.add(request)
            self._activity.set()

    def _on_request_end(self, request: Request) -> None:
        if request in self._open_requests:
            self._open_requests.remove(request)
            self._activity.set()

    def _on_response(self, response: Response) -> None:
        if response.request.is_navigation_request():
            self._documents.append(response)

    async def _on_dialog(self, dialog: Dialog) -> None:
        is_question = dialog.type in ("confirm", "prompt")
        is_accepted = not is_question or self.dialog_answer is not None
        if dialog.type != "beforeunload" and len(self.dialogs) < DIALOGS_MAX:
            outcome = "accepted" if is_accepted else "cancelled; to accept it, click again with dialog_answer"
            self.dialogs.append(f"{dialog.message[:MESSAGE_CHARS_MAX]!r} ({outcome})")
        with contextlib.suppress(Error):  # The page has closed.
            await (dialog.accept(self.dialog_answer) if is_accepted else dialog.dismiss())


def _is_shown_in(response: Response, page: Page) -> bool:
    has_no_document = response.status in (204, 205) or (300 <= response.status < 400 and "location" in response.headers)
    try:
        return response.frame == page.main_frame and not has_no_document
    except Error:  # The first request of a pop-up precedes its frame.
        return response.url == page.url


async def copy_of(response: Response) -> PageCopy | None:
    """Return a copy of the response to a form, unless it is too large or gone."""
    if response.request.method == "GET":
        return None
    try:
        body = zlib.compress(await response.body())
    except Error:
        return None
    headers = {name: value for name, value in (await response.all_headers()).items() if name in _COPIED_HEADERS}
    return PageCopy(headers=headers, compressed_body=body) if len(body) <= COPY_BYTES_MAX else None
