"""Fetch a bot's updates, for a cluster that has no public address.

The poller is a schedule of one system user. A schedule's runs never overlap, so the cluster has one poller, and a run
that ends in any way is followed by another.

Invariant: an update is confirmed only after its message is stored. Telegram repeats the others, and `receive` drops
what it has seen. No offset is kept, because it would be wrong after a restore, for another bot, and after a quiet week,
when Telegram numbers its updates anew.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

from coordinator.apps.threads.model import CHANNEL_DEADLINE_S, channel_task
from coordinator.common.model.errors import QueueFull
from worker_agent.channels.common import register_task, submit_detached
from worker_agent.channels.directory import directory_user
from worker_agent.channels.inbound.reading import read_or_skip
from worker_agent.channels.model import Incoming
from worker_agent.channels.telegram.api import TIMEOUT_S, BotClient, Conflict
from worker_agent.channels.telegram.updates import UPDATE_TYPES, Json, parse_update
from worker_agent.errors import Outage, PermanentError
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context, current_context

SCHEDULE = "poll"
WAIT_S = TIMEOUT_S - 5
"""How long Telegram holds a request while it has no update."""
POLLS_PER_RUN = 100
"""How many times one `poll` task polls for updates. Each poll is a step, so this bounds its journal."""
PRESS_TIMEOUT_S = 2


class Poller:
    """The tasks `start_polling` and `poll`."""

    def __init__(
        self, bot: BotClient, *, channel: str, bot_id: str, switch_to_webhook: Callable[[], Awaitable[None]] | None
    ) -> None:
        """A channel with a webhook gives `switch_to_webhook`, which ends the polling that an earlier release began."""
        self._bot = bot
        self._channel = channel
        self._bot_id = bot_id
        self._switch_to_webhook = switch_to_webhook
        self._poll_task = channel_task(channel, "poll")

    def install(self, app: App) -> None:
        """Add the tasks to an app."""
        register_task(app, self._start_polling, channel=self._channel, action="start_polling")
        # A schedule's default class is held back under load, and users are waiting for these messages.
        register_task(app, self._poll, channel=self._channel, action="poll", priority="P2")
        app.handlers[self._poll_task].definition.traits.is_listener = True

    async def start(self) -> None:
        """Take the bot over from any webhook, and poll from now on. Repeating it changes nothing."""
        await self._bot.call("deleteWebhook")
        task = channel_task(self._channel, "start_polling")
        await current_context().submit(task, user=self._poll_task, detached=True)

    async def _start_polling(self, ctx: Context) -> None:
        """Create the schedule that fetches the bot's messages."""
        await ctx.schedule(SCHEDULE, self._poll_task, every_s=1)

    async def _poll(self, ctx: Context) -> None:
        """Fetch the bot's messages for a while."""
        for _ in range(POLLS_PER_RUN):
            goes_on = await ctx.step("poll", self._poll_once)
            if not goes_on:
                await ctx.unschedule(SCHEDULE)
                return

    async def _poll_once(self) -> bool:
        """Store the next updates, and return whether to go on polling."""
        try:
            if self._switch_to_webhook:
                await self._switch_to_webhook()
                return False
            updates = await self._bot.call("getUpdates", timeout=WAIT_S, allowed_updates=UPDATE_TYPES)
            if updates:
                await self._store(updates)
                await self._acknowledge_presses(updates)
                await self._confirm(updates[-1])
        except Conflict as error:
            raise Outage(
                f"{error}. Another program uses this bot's token; stop it, and ask for a link code again"
            ) from None
        except (PermanentError, QueueFull) as error:  # A run that failed would be repeated every second.
            raise Outage(str(error)) from None
        return True

    async def _store(self, updates: list[Json]) -> None:
        """Submit one task for each sender, all at once. So a sender's flood costs the others as much as one message."""
        by_sender: defaultdict[str, dict[int, Incoming]] = defaultdict(dict)
        for update in updates:
            incoming = read_or_skip(self._channel, partial(parse_update, update, self._bot_id))
            if incoming:
                by_sender[incoming.address][update["update_id"]] = incoming
        outcomes = await asyncio.gather(*map(self._submit_route, by_sender.values()), return_exceptions=True)
        for outcome in outcomes:
            if outcome is not None:
                raise outcome

    async def _submit_route(self, by_update_id: dict[int, Incoming]) -> None:
        first, *later = by_update_id.values()
        # A repeated poll may get other updates. `ctx.submit` would take that for changed code, and pause the task.
        await submit_detached(
            current_context(),
            channel_task(self._channel, "route"),
            {"incoming": first, "later": later} if later else {"incoming": first},
            user=directory_user(first.address),
            deadline_s=CHANNEL_DEADLINE_S,
            key=f"{list(by_update_id)} {first.id}",
        )

    async def _acknowledge_presses(self, updates: list[Json]) -> None:
        """Stop the spinners of buttons. That may fail, as for a press that has waited too long."""

        async def acknowledge(press: Json) -> None:
            async with asyncio.timeout(PRESS_TIMEOUT_S):
                await self._bot.call("answerCallbackQuery", callback_query_id=press["id"])

        presses = [each["callback_query"] for each in updates if "callback_query" in each]
        await asyncio.gather(*map(acknowledge, presses), return_exceptions=True)

    async def _confirm(self, last: Json) -> None:
        """Let Telegram forget the updates up to `last`. One that this request returns comes again in the next poll."""
        await self._bot.call("getUpdates", offset=last["update_id"] + 1, limit=1)
