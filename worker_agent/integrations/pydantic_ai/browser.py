"""Give a Pydantic AI agent a browser. See tools/docs/agents/workspaces.md."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote_plus

from pydantic_ai import RunContext, Tool
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset

from coordinator.common.model.errors import InvalidRequest
from worker_agent.integrations.common.browsing.actions import Click, Read, Type
from worker_agent.integrations.common.browsing.browser import AgentBrowser
from worker_agent.integrations.common.browsing.permissions import may_open
from worker_agent.integrations.common.browsing.reading import Reading, read_url
from worker_agent.runtime.browser.sites import site_of
from worker_agent.sdk.context import current_context

__all__ = ["Reading", "browser_toolset", "may_open", "read_url"]

DUCKDUCKGO = "https://html.duckduckgo.com/html/?kd=-1&q={query}"
"""The URL template of the default search engine. With `kd=-1`, a result links straight to its page."""


def browser_toolset(*, search_url: str = DUCKDUCKGO) -> AbstractToolset[Any]:
    """Return tools that search, open, read, click and type in a browser, for the `toolsets` of a durable agent.

    The browser keeps each user's logins. It asks the user before it opens a host that they have not named, and once
    for each site before it clicks or types there. The task needs a user, and a thread to ask in.

    Args:
        search_url: The search engine's page of results, with `{query}` in place of the words. Its host is opened
            without asking.

    Raises:
        InvalidRequest: `search_url` is not an http: or https: URL with `{query}` after its host.
    """
    search_site = site_of(search_url)
    if not search_site or "{query}" not in search_url:
        raise InvalidRequest(f"invalid search_url {search_url!r:.200}; use one like https://example.com/?q={{query}}")

    def browser(run: RunContext[Any]) -> AgentBrowser:
        return AgentBrowser(current_context(), place=[run.run_step, run.tool_call_id], trusted_sites=[search_site])

    async def browser_search(run: RunContext[Any], query: str) -> str:
        """Search the web, and show the results. The search engine sees the query, so leave out private details."""
        return await browser(run).open(search_url.replace("{query}", quote_plus(query, errors="replace")))

    async def browser_open(run: RunContext[Any], url: str) -> str:
        """Open a web page or a PDF, and show its first part. To follow a link, open its URL.

        The user stays signed in to sites. The browser itself asks for their permission where it needs one.
        """
        return await browser(run).open(url)

    async def browser_read(run: RunContext[Any], part: int = 1) -> str:
        """Show a part of the open page as it is now."""
        return await browser(run).run(Read(part))

    async def browser_click(run: RunContext[Any], reference: str, dialog_answer: str | None = None) -> str:
        """Click a control of the open page, and show the result.

        Args:
            reference: The code in square brackets before the control.
            dialog_answer: If the click brings up a dialog, "OK" or the text to enter. By default it is cancelled.
        """
        return await browser(run).run(Click(reference.strip("[] "), dialog_answer))

    async def browser_type(run: RunContext[Any], reference: str, text: str, press_enter: bool = False) -> str:
        """Replace the text in a field of the open page, or choose an option of a drop-down list.

        Args:
            reference: The code in square brackets before the field or the list.
            text: The text, or the option's name.
            press_enter: Press Enter afterwards, which usually sends the form.
        """
        return await browser(run).run(Type(reference.strip("[] "), text, presses_enter=press_enter))

    async def browser_forget(run: RunContext[Any], site: str) -> str:
        """Sign out of a site, such as "example.com", and forget its permissions. Use it only when the user asks."""
        return await browser(run).forget(site)

    functions = (browser_search, browser_open, browser_read, browser_click, browser_type, browser_forget)
    # They share one tab. They are not steps themselves, because a step could wait for the user only in memory.
    tools = [Tool[Any](each, durable=False, sequential=True) for each in functions]
    return FunctionToolset(tools, id="browser")
