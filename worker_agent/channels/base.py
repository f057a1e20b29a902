"""The classes that a channel extends."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod

from coordinator.apps.threads.model import channel_task
from worker_agent.channels.common import register_task
from worker_agent.channels.directory import Directory, directory_user
from worker_agent.channels.inbound.reading import read_or_skip
from worker_agent.channels.inbound.receiver import Receiver
from worker_agent.channels.inbound.router import Router, submit_route
from worker_agent.channels.inbound.turns import Turns
from worker_agent.channels.indicator import Indicator
from worker_agent.channels.links import Links
from worker_agent.channels.model import Incoming, Markup, Media, Outgoing
from worker_agent.channels.outbound import Deliverer
from worker_agent.errors import PermanentError
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context
from worker_agent.webhooks import Outcome, Reply, Submit, Verifier, WebhookRequest

ROUTE_WAIT_S = 2
"""The longest that a webhook waits for the task `route` to end before it replies.

The wait applies backpressure: a flood queues at the provider, and not in a task queue that users share.
"""


class Channel(ABC):
    """A messaging service. A subclass sends, and passes what arrives to `receive`, for example from a task that polls.

    `send`, `download` and `invite` run in a step of a task of the user, so they can use `current_context()`. They raise
    `PermanentError` if trying again is useless. After any other exception they are called again, for up to a week.
    Raise `Outage` to give a reason and a delay: of other exceptions only the type is kept, as they may hold a token.
    """

    name: str
    """The channel's name, such as "telegram". It is also the id of each user's thread for this channel."""
    text_chars_max = 4_000
    """The maximum length of one outgoing message, in UTF-16 units. A longer text is sent as several messages."""
    has_buttons = False
    """Whether `send` shows `Outgoing.answers`. If not, an approval's text says what to reply."""
    answer_code_digits = 6
    """The length of each approval's one-time code, up to 40. Use 20 if the code must also prove who is answering."""
    markup: Markup = "markdown"
    """How `send` gets a reply: as "markdown", as "plain" text, or as text with `Outgoing.spans` ("spans").

    With "sms", it gets plain text in short parts, and without the typography that would raise their price.
    """
    typing_renewal_s: float = 0
    """How often to call `show_typing` while a turn works; 0 for never."""
    joins_messages = True
    """Whether messages that follow each other quickly are one turn."""
    answers_strangers = False
    """Whether to reply to /start or an invalid link code from an address that is not linked.

    Enable it only if messages cost nothing and senders cannot be forged.
    """

    @abstractmethod
    async def send(self, message: Outgoing) -> str | None:
        """Return once the provider has accepted a message.

        Args:
            message: What to send, and where.

        Returns:
            The message's id at the provider, if the channel has `remove_buttons`.
        """

    def cost_usd(self, message: Incoming | Outgoing) -> float:
        """Return what the provider bills for a message. One that the user's budget cannot pay for is not sent.

        Args:
            message: One that has arrived, or is about to be sent.
        """
        return 0

    async def remove_buttons(self, address: str, message_id: str) -> None:
        """Remove the buttons of a question that has been answered or withdrawn.

        Args:
            address: Where it was sent.
            message_id: What `send` has returned for it.
        """
        raise PermanentError(f"channel {self.name} cannot remove buttons")

    async def show_typing(self, address: str) -> None:
        """Show the typing indicator until the next message, or for a little over `typing_renewal_s`. It is tried once.

        Args:
            address: Whom to show it to.
        """
        raise PermanentError(f"channel {self.name} has no typing indicator")

    async def download(self, media: Media) -> bytes:
        """Return the content of an attachment.

        Args:
            media: One of `Incoming.media`.
        """
        raise PermanentError(f"channel {self.name} takes no files")

    async def invite(self, code: str) -> str:
        """Return what a user must do to link an address.

        Args:
            code: What the user must send, as the first line of a message.
        """
        return f"Send {code}"

    async def receive(self, ctx: Context, message: Incoming) -> None:
        """Hand over a message durably. It becomes a turn, an answer or a link, or is dropped if a stranger sent it.

        Args:
            ctx: That of a task with `cross_user=True`.
            message: The message. A repetition of one of the sender's last 200 is dropped.
        """
        readable = read_or_skip(self.name, lambda: message)
        if readable:
            await submit_route(ctx, self.name, readable)

    def install(self, app: App, task: str) -> None:
        """Add the channel's tasks to an app, for `App.channel`. Extend it to add others.

        Args:
            app: The app.
            task: The name of the task that takes the turns.
        """
        if not re.fullmatch(r"[a-z][a-z0-9-]{0,31}", self.name):
            raise ValueError(f"invalid channel name {self.name!r}; use up to 32 lower-case letters, digits and -")
        directory = Directory(self.name)
        links = Links(self, directory)
        router = Router(self, directory)
        indicator = Indicator(self, links)
        turns = Turns(self, indicator, task=task, parameters=app.handlers[task].parameters)
        receiver = Receiver(self, links, turns=turns, indicator=indicator)
        deliverer = Deliverer(self, links, over_budget_text=app.handlers[task].definition.notices.over_budget)
        register_task(app, links.link, channel=self.name, action="link")
        register_task(app, links.address, channel=self.name, action="address")
        register_task(app, links.unlink, channel=self.name, action="unlink")
        register_task(app, links.reindex, channel=self.name, action="reindex")
        register_task(app, directory.serve, channel=self.name, action="directory")
        register_task(app, router.route, channel=self.name, action="route")
        register_task(app, receiver.receive, channel=self.name, action="receive")
        register_task(app, deliverer.deliver, channel=self.name, action="deliver")
        if self.typing_renewal_s:
            register_task(app, indicator.typing, channel=self.name, action="typing")
        if self.answers_strangers:
            register_task(app, router.greet, channel=self.name, action="greet")


class WebhookChannel(Channel, Verifier):
    """A channel whose provider posts to /channels/NAME. A subclass defines `verify`, `parse` and `send`."""

    @abstractmethod
    def parse(self, request: WebhookRequest) -> Incoming | None:
        """Return the message in a request, or None to ignore it, as for one that was sent to a group.

        If it raises an exception, that is logged and the request is ignored too.

        Args:
            request: A verified request.
        """

    def reply(self, request: WebhookRequest, outcome: Outcome) -> Reply:
        """Return the HTTP response to the provider's request, by default status 204. See `App.webhook`.

        Args:
            request: A verified request.
            outcome: The state and result of the request's task.
        """
        return Reply(status=204)

    def install(self, app: App, task: str) -> None:
        """See `Channel.install`."""
        super().install(app, task)
        wait_s = min(ROUTE_WAIT_S, self.wait_s_max)
        app.webhook(f"/channels/{self.name}", verify=self, reply=self.reply, wait_s=wait_s)(self._choose_task)

    async def _choose_task(self, request: WebhookRequest) -> Submit | None:
        message = read_or_skip(self.name, lambda: self.parse(request))
        if message is None:
            return None
        return Submit(channel_task(self.name, "route"), {"incoming": message}, user=directory_user(message.address))
