"""Read a URL without asking the user, as in a background task. Follow it only to sites that the user has allowed."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from email.message import Message
from functools import partial
from typing import TYPE_CHECKING

from coordinator.apps.common.normalization import join_url
from worker_agent.integrations.common.browsing.permissions import profile_store
from worker_agent.runtime.browser.loading import has_body
from worker_agent.runtime.browser.sites import site_of
from worker_agent.runtime.llm.conversion import Conversions
from worker_agent.runtime.llm.documents import DocumentTexts
from worker_agent.runtime.parsing.charsets import decode_declared
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals

if TYPE_CHECKING:
    from worker_agent.runtime.browser.tabs import Tab

REDIRECTS_MAX = 20
_CONTENT_TYPE_CHARS_MAX = 200
"""Its parameters take quadratic time to parse."""


@dataclass(frozen=True)
class Reading:
    """What `read_url` has found."""

    text: str = ""
    moved_to: str = ""
    """The site that the URL leads to, if the user has not allowed it. There is no text then."""


async def read_url(ctx: Context, url: str, *, as_source: bool = False) -> Reading:
    """Read a URL that `may_open` has allowed. It is followed only to sites that the user has allowed too.

    Call it inside a step. It asks nobody, and does not have the agent's logins.

    Args:
        ctx: The task's context. The task needs a user.
        url: An http: or https: URL.
        as_source: Return the response's body, as for a feed, instead of the text that a browser shows.

    Returns:
        An object with the `text`, or else with the name of the site that was not opened in `moved_to`.

    Raises:
        ConnectionError: The site has answered with an error. Other failures raise what `page.goto` raises.
    """
    profile = await profile_store(ctx).read()
    # No idle tab has this name, and a tab without a revision is closed afterwards.
    async with Internals(ctx).browser_tab(f"reading/{secrets.token_hex(8)}") as tab:
        tab.open_sites = {*profile.permissions, site_of(url)} - {""}
        tab.read_pdf = partial(Internals(ctx).resources.get(DocumentTexts).text_of, user=ctx.user)
        return await (_read_source(ctx, tab, url) if as_source else _read_page(tab, url))


async def _read_page(tab: Tab, url: str) -> Reading:
    from playwright.async_api import Error

    front = tab.front
    page = front.page
    try:
        response = await page.goto(url, wait_until="commit")
        await front.loading.wait("load")
        if not response or not response.ok:
            raise ConnectionError(f"{url} returned HTTP {response and response.status}")
        text = await page.inner_text("body") if await has_body(page) else ""
    except Error:
        if not tab.stopped:
            raise
        text = ""
    return Reading(moved_to=site_of(tab.stopped.url)) if tab.stopped else Reading(text)


async def _read_source(ctx: Context, tab: Tab, url: str) -> Reading:
    """Fetch a URL's raw body. These requests bypass the tab's site check, so each redirect is checked here."""
    for _ in range(REDIRECTS_MAX):
        site = site_of(url)
        if not site:
            raise ConnectionError(f"{url!r:.200} is no web address")
        if site not in tab.open_sites:
            return Reading(moved_to=site)
        response = await tab.context.request.get(url, max_redirects=0)
        if response.ok:
            return Reading(await _decode_body(ctx, await response.body(), response.headers.get("content-type", "")))
        if response.status >= 400 or "location" not in response.headers:
            raise ConnectionError(f"{url} returned HTTP {response.status}")
        url = join_url(url, response.headers["location"])
    raise ConnectionError(f"{url} is reached by more than {REDIRECTS_MAX} redirects")


async def _decode_body(ctx: Context, body: bytes, content_type: str) -> str:
    """Playwright's `text` takes only UTF-8. Without a label, the detector heeds a declaration in XML or HTML."""
    headers = Message()
    headers["Content-Type"] = content_type[:_CONTENT_TYPE_CHARS_MAX]
    text = decode_declared(body, headers.get_content_charset(""))
    if text is not None:
        return text
    encoding = await Internals(ctx).resources.get(Conversions).likely_encoding(body)
    return body.decode(encoding or "utf-8", errors="replace")
