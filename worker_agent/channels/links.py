"""The link between a user and an address: how it is stored, and the tasks `link`, `address`, `unlink` and `reindex`."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass

from coordinator.apps.threads.model import (
    MAIN_THREAD,
    PHONE_THREAD,
    channel_details_key,
    channel_link_key,
    channel_task,
)
from coordinator.common.model.errors import UserErased
from worker_agent.channels.common import now_ms, received_key, submit_detached
from worker_agent.channels.directory import Directory, Entry
from worker_agent.channels.provider import Linkable, unknown_errors_as_outages
from worker_agent.common.protocol.requests import ReadState
from worker_agent.errors import Outage, PermanentError, UserFacingError
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals
from worker_agent.sdk.threads import Thread

LINK_PREFIX = channel_link_key("")
RECEIVED_PREFIX = received_key("")
CODE_TTL_S = 600


@dataclass(frozen=True)
class Link:
    """A user's address in one channel. It is in the user's own state, and overrules the directory."""

    address: str
    since_ms: int
    """The `Entry.since_ms` of the address in the directory. It tells this link from an earlier one to that address."""
    secret: str
    """The key from which the codes of approvals and the link's token are derived."""


async def linked_threads(ctx: Context) -> list[Thread]:
    """Return the thread of each channel that the task's user has linked. What is said in one is sent to the user.

    The phone is left out, because only `Phone.call` makes it ring.

    Args:
        ctx: The task's context.
    """
    names = [key.removeprefix(LINK_PREFIX) for key in await ctx.state.keys(LINK_PREFIX)]
    return [ctx.threads.get(name) for name in names if name != PHONE_THREAD]


async def reachable_threads(ctx: Context) -> list[Thread]:
    """Return the threads in which to speak first: those of the linked channels, and then the latest other chat.

    So a user who has only the chat page is reached too. For a user with neither, it returns the thread "main".

    Args:
        ctx: The task's context.
    """
    linked = await linked_threads(ctx)
    # The log of received messages outlasts a link, so it also names the channels that were unlinked.
    used = [key.removeprefix(RECEIVED_PREFIX) for key in await ctx.state.keys(RECEIVED_PREFIX)]
    channel_ids = {PHONE_THREAD, *used, *(each.id for each in linked)}
    recent = await ctx.threads.list(limit=len(channel_ids) + 1)
    latest = next((each.id for each in recent.threads if each.id not in channel_ids), None)
    if latest is None:
        return linked or [ctx.threads.get(MAIN_THREAD)]
    return [*linked, ctx.threads.get(latest)]


class Links:
    """The links of one channel. Every method acts for the user of its `ctx`."""

    def __init__(self, provider: Linkable, directory: Directory) -> None:
        self._provider = provider
        self._directory = directory
        self._link_key = channel_link_key(provider.name)
        self.details_key = channel_details_key(provider.name)
        """The state key of the `Incoming.details` of the user's latest message."""

    def new_code(self) -> str:
        """Return a random link code."""
        return "link-" + secrets.token_hex(10)

    # Tasks

    async def link(self, ctx: Context) -> dict[str, str]:
        """Return a code that links the address which sends it to the user. It works once, for ten minutes."""
        code = await ctx.step("code", self.new_code)
        instructions = await ctx.step("invite", self._invite, code)
        await self._directory.put(ctx, code, Entry(ctx.user, since_ms=await now_ms(ctx)))
        await self._directory.delete_later(ctx, code, delay_s=CODE_TTL_S)
        return {"code": code, "instructions": instructions}

    async def address(self, ctx: Context) -> str | None:
        """Return the user's linked address, if any."""
        link = await self.read(ctx)
        return link.address if link else None

    async def unlink(self, ctx: Context) -> None:
        """Unlink the user's address. The thread stays."""
        link = await self.read(ctx)
        if link is None:
            return
        await ctx.state.delete(self._link_key)
        await ctx.state.delete(self.details_key)
        await self._release_address(ctx, link)

    async def reindex(self, ctx: Context) -> bool:
        """Enter the user's link in the directory after an import, and return whether the user is linked.

        If another user has the address, as the original of a copy does, that user keeps it and this link is dropped.
        """
        link = await self.read(ctx)
        if link is None:
            return False
        # The old time would be void if the import has erased the user first.
        entry = Entry(ctx.user, since_ms=await now_ms(ctx))
        await ctx.state.put(self._link_key, Link(link.address, entry.since_ms, link.secret))
        await ctx.commit()  # `receive` removes an entry that does not match the link.

        holder = await self._directory.add(ctx, link.address, entry)
        if holder and await self._is_void(ctx, holder):
            await self._directory.delete(ctx, link.address, only=holder)
            holder = await self._directory.add(ctx, link.address, entry)
        if holder:
            await ctx.state.delete(self._link_key)
            await ctx.state.delete(self.details_key)
        return holder is None

    async def _is_void(self, ctx: Context, entry: Entry) -> bool:
        """Return whether an entry's user has been erased since. Only that user's owner knows, and refuses the task."""
        task = channel_task(self._provider.name, "address")
        try:
            await submit_detached(ctx, task, {}, user=entry.user, since_ms=entry.since_ms)
        except UserErased:
            return True
        return False

    # For the channel's other tasks

    async def read(self, ctx: Context) -> Link | None:
        """Return the user's link. A replay gets the same answer."""
        stored = await ctx.state.get(self._link_key)
        return Link(**stored) if stored else None

    async def read_fresh(self, ctx: Context) -> Link | None:
        """Return the user's link as it is now, without the journal. Call it in a step."""
        stored = await Internals(ctx).runtime.call(ReadState(self._link_key, is_fresh=True))
        return Link(**json.loads(stored)) if stored else None

    async def replace(self, ctx: Context, address: str, since_ms: int) -> Link:
        """Link the user to an address, in place of any other, and return the new link."""
        old = await self.read(ctx)
        if old and old.address != address:
            await self._release_address(ctx, old)
        secret = await ctx.uuid()
        link = Link(address, since_ms, secret.hex)
        await ctx.state.put(self._link_key, link)
        return link

    async def release_now(self, ctx: Context, address: str, since_ms: int) -> None:
        """Remove the directory's entry for a link that the user no longer has, and wait until it is gone."""
        await self._directory.delete(ctx, address, only=Entry(ctx.user, since_ms))

    async def _release_address(self, ctx: Context, link: Link) -> None:
        """Remove a link's address from the directory, unless it has been linked again."""
        # A child with a delay, however short, is submitted in the commit that changes the link.
        await self._directory.delete_later(ctx, link.address, delay_s=0.001, only=Entry(ctx.user, link.since_ms))

    async def _invite(self, code: str) -> str:
        try:
            with unknown_errors_as_outages(self._provider):
                return await self._provider.invite(code)
        except (Outage, PermanentError) as error:  # Fail at once, because somebody is waiting for the code.
            raise UserFacingError(str(error), "channel_unavailable") from None
