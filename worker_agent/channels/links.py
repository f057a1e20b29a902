"""The link between a user and an address: how it is stored, and the tasks `link`, `address` and `unlink`."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass

from worker_agent.channels.common import now_ms
from worker_agent.channels.directory import Directory, Entry
from worker_agent.channels.provider import Provider, unknown_errors_as_outages
from worker_agent.errors import Outage, PermanentError, UserFacingError
from worker_agent.runtime.requests import ReadState
from worker_agent.sdk.context import Context
from worker_agent.sdk.threads import Thread

LINK_PREFIX = "channels/links/"
CODE_TTL_S = 600


@dataclass(frozen=True)
class Link:
    """A user's address in one channel. It is in the user's own state, and overrules the directory."""

    address: str
    since_ms: int
    """That of the directory's entry, which tells this link from an earlier one to the same address."""
    secret: str
    """The key from which the codes of approvals are derived."""


async def linked_threads(ctx: Context) -> list[Thread]:
    """Return the thread of each channel that the task's user has linked. What is said in one is sent to the user.

    Args:
        ctx: The task's context.
    """
    keys = await ctx.state.keys(LINK_PREFIX)
    return [ctx.threads.get(key.removeprefix(LINK_PREFIX)) for key in keys]


class Links:
    """The links of one channel. Every method acts for the user of its `ctx`."""

    def __init__(self, provider: Provider, directory: Directory) -> None:
        self._provider = provider
        self._directory = directory
        self._link_key = LINK_PREFIX + provider.name
        self.details_key = f"channels/details/{provider.name}"
        """The state key of the `Incoming.details` of the user's latest message."""

    # Tasks

    async def link(self, ctx: Context) -> dict[str, str]:
        """Return a code that links the address which sends it to the user. It works once, for ten minutes."""
        code = "link-" + await ctx.step("code", secrets.token_hex, 10)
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

    # For the channel's other tasks

    async def read(self, ctx: Context) -> Link | None:
        """Return the user's link. A replay gets the same answer."""
        stored = await ctx.state.get(self._link_key)
        return Link(**stored) if stored else None

    async def read_fresh(self, ctx: Context) -> Link | None:
        """Return the user's link as it is now, without the journal. Call it in a step."""
        stored = await ctx._runtime.call(ReadState(self._link_key, is_fresh=True))
        return Link(**json.loads(stored)) if stored else None

    async def replace(self, ctx: Context, address: str, since_ms: int) -> None:
        """Link the user to an address, in place of any other."""
        old = await self.read(ctx)
        if old and old.address != address:
            await self._release_address(ctx, old)
        secret = await ctx.uuid()
        await ctx.state.put(self._link_key, Link(address, since_ms, secret.hex))

    async def release_now(self, ctx: Context, address: str, since_ms: int) -> None:
        """Remove the directory's entry for a link that the user no longer has, and wait until it is gone."""
        await self._directory.take(ctx, address, only=Entry(ctx.user, since_ms))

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
