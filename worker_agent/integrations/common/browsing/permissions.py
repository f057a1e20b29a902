"""Decide whether an agent may open a site or act there, and ask the user if necessary.

A model that has read hostile text can send a user's data to a stranger just by opening a URL. So the user must have
named or approved each site. The question shows only the site: a chat app might fetch a whole URL for its preview.
"""

from __future__ import annotations

from coordinator.common.model.errors import InvalidRequest
from worker_agent.integrations.common import steps
from worker_agent.runtime.browser.profile import Permission, ProfileStore
from worker_agent.runtime.browser.sites import named_sites, site_of
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.caller_history import client_message
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals

EVENTS_SEARCHED = 200
"""How many of a thread's latest events are searched for a user's message that names a site.

A permission that is found in this way is stored, so it outlasts the message.
"""

_QUESTIONS: dict[Permission, str] = {
    "open": 'May I open pages of "{site}"? You have not mentioned this site. I will remember a yes.',
    "act": 'May I click and type on "{site}" for you? That includes sending forms. I will remember a yes.',
}


async def may_open(ctx: Context, url: str) -> bool:
    """Return whether the user lets the agent open a URL. Ask them, unless they have named or approved its host.

    Call it in a tool that fetches a URL of the model's choice. It may wait for the user, so declare that tool with
    `durable=False`. It needs no browser. It does not see redirects, so fetch the URL with `read_url`.

    Args:
        ctx: The task's context. The task needs a user. Outside a thread, nobody is asked.
        url: For anything but an http: or https: URL, the result is False.

    Examples:
        ```python
        from worker_agent import current_context
        from worker_agent.integrations.pydantic_ai.browser import may_open

        async def watch(url: str) -> str:
            if not await may_open(current_context(), url):
                return "The user has not allowed that site."
            await current_context().state.append("watched", url)
            return "Watching."
        ```
    """
    site = site_of(url)
    return bool(site) and await obtain(ctx, site, "open")


async def obtain(ctx: Context, site: str, permission: Permission, *, reason: str = "") -> bool:
    """Return whether the agent has a permission for a site. In a thread, ask the user if necessary, and store a yes.

    `reason` is a sentence to put before the question.
    """
    store = profile_store(ctx)
    place = [site, permission]

    async def allow() -> None:
        await store.update(lambda profile: profile.allow(site, permission))

    async def check() -> bool:
        if (await store.read()).allows(site, permission):
            return True
        if permission == "open" and site in await _sites_named_by_user(ctx):
            await allow()
            return True
        return False

    adapter = Adapter(ctx)
    if await adapter.step("browser: check permission", place, check, role="bookkeeping"):
        return True
    if not ctx.thread:
        return False
    token = await steps.draw_token(ctx, "browser: request permission", place)
    with steps.idle(ctx):
        question = f"{reason} {_QUESTIONS[permission].format(site=site)}".strip()
        answer = await adapter.approval(f"approval-{token.value[:16]}", [], prompt=question)
    if answer is None or answer.value is not True:
        return False
    await adapter.step("browser: store permission", place, allow, role="bookkeeping")
    return True


def profile_store(ctx: Context) -> ProfileStore:
    """Return the store for the browser profile of the task's user. Raises InvalidRequest if the task has no user."""
    if not ctx.user:
        raise InvalidRequest("an agent's browser belongs to a user, and this task has none; submit it with a user")
    return ProfileStore(Internals(ctx).runtime)


async def _sites_named_by_user(ctx: Context) -> set[str]:
    """Return the sites in the user's own messages. Summaries, attachments and tool results may be a stranger's."""
    if ctx.thread:
        events = await ctx.thread.events(limit=EVENTS_SEARCHED)
        texts = [each.text for each in events if each.type == "user" and not each.superseded_by]
    else:
        texts = [client_message(each).text for each in await ctx.history() if each["role"] == "user"]
    return named_sites("\n".join(reversed(texts)))  # Its limits hold for all messages together, and favour the newest.
