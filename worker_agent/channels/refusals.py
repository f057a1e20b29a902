"""The list of refused mail, which `clusterctl channels refusals` prints.

It is in the state of the poll's user, and only the serial task `refuse` writes it. Anybody can cause a refusal, so it
is bounded: equal refusals share a row, and strangers have a share of their own, which cannot push out a user's rows.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass

import msgspec

from coordinator.apps.threads.model import channel_task
from coordinator.common.model.errors import QueueFull, QuotaExceeded
from coordinator.common.model.options import DAY_S
from worker_agent.channels.common import now_ms
from worker_agent.channels.model import crosses_releases
from worker_agent.channels.provider import Linkable
from worker_agent.channels.reasons import Reason
from worker_agent.integrations.common.versions import began_since
from worker_agent.sdk.context import Context

ROWS_MAX = 100
"""The most rows of strangers, and also of all other senders."""
KEPT_S = 7 * DAY_S
"""After this, the next daily sweep deletes a row. Erasing a user does not reach the list."""
_STATE_KEY = "refusals"


@crosses_releases
@dataclass(frozen=True)
class Refusal:
    """One refused mail."""

    sender: str
    """The address that it claims, or "" if it has no valid one."""
    reason: Reason
    is_stranger: bool = False
    """Whether it has claimed neither a linked address nor a valid link code."""


@dataclass(frozen=True)
class Row:
    """The refusals of one sender for one reason."""

    sender: str
    reason: str
    remedy: str
    is_stranger: bool
    count: int
    last_unix_ms: int


class ListsRefusals:
    """The tasks `refuse` and `refusals`, for a channel that refuses messages without a reply."""

    name: str

    async def _refuse(self, ctx: Context, refusals: list[Refusal], is_sweep: bool = False) -> None:
        """Add refusals to the list, or delete its old rows. One sweep is due for as long as it has any."""
        rows = await self._refusals(ctx)
        needs_sweep = is_sweep or not rows
        unix_ms = await now_ms(ctx)
        if is_sweep:
            rows = [each for each in rows if each.last_unix_ms > unix_ms - 1000 * KEPT_S]
        for refusal in refusals:
            rows = _add(rows, refusal, unix_ms)
        if not rows:
            await ctx.state.delete(_STATE_KEY)
            return
        await ctx.state.put(_STATE_KEY, rows)
        if needs_sweep:
            arguments = {"refusals": [], "is_sweep": True}
            await ctx.submit(channel_task(self.name, "refuse"), arguments, delay_s=DAY_S, detached=True)

    async def _refusals(self, ctx: Context) -> list[Row]:
        """Return the list of refused messages, newest first."""
        return msgspec.convert(await ctx.state.get(_STATE_KEY, []), list[Row])


async def report(ctx: Context, channel: Linkable, *refusals: Refusal) -> None:
    """Add refusals to a channel's list, if it keeps one."""
    # Before version 3, a worker may lack the task, and a journal has no entry for its submission.
    if not refusals or not isinstance(channel, ListsRefusals) or not began_since(ctx, cluster_version=3):
        return
    task = channel_task(channel.name, "refuse")
    with suppress(QueueFull, QuotaExceeded):  # Users' mail must not wait for the list.
        await ctx.submit(task, {"refusals": list(refusals)}, user=channel_task(channel.name, "poll"), detached=True)


def _add(rows: list[Row], refusal: Refusal, unix_ms: int) -> list[Row]:
    """Return the rows with the refusal's at the top."""
    equal = [each for each in rows if each.sender == refusal.sender and each.reason == refusal.reason.text]
    newest = Row(
        sender=refusal.sender,
        reason=refusal.reason.text,
        remedy=refusal.reason.remedy,
        is_stranger=refusal.is_stranger,
        count=1 + sum(each.count for each in equal),
        last_unix_ms=unix_ms,
    )
    rows = [newest, *(each for each in rows if each not in equal)]
    share = [each for each in rows if each.is_stranger == refusal.is_stranger]
    if len(share) > ROWS_MAX:
        rows.remove(share[-1])
    return rows
