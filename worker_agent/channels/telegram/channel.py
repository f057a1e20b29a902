"""The Telegram channel."""

from __future__ import annotations

import hmac
import json
import re
from dataclasses import replace
from typing import Any

from coordinator.apps.threads.calls import File
from coordinator.apps.threads.model import channel_details_key
from coordinator.common.model.errors import Forbidden
from coordinator.common.model.options import DAY_S
from worker_agent.channels.base import WebhookChannel
from worker_agent.channels.formatting.parsing import link_note
from worker_agent.channels.formatting.styled import Span, Styled, split, utf16_length
from worker_agent.channels.model import Incoming, Media, Outgoing
from worker_agent.channels.telegram.updates import TOPIC, UPDATE_TYPES, parse_update
from worker_agent.common.protocol.requests import ReadState
from worker_agent.sdk.app import App
from worker_agent.sdk.context import current_context
from worker_agent.sdk.internals import Internals
from worker_agent.webhooks import Outcome, Reply, WebhookRequest

_ENTITY_TYPES = {"code_block": "pre", "quote": "blockquote", "link": "text_link"}
"""Telegram's MessageEntity type for each span style that has another name there."""
_UPLOAD_KINDS = {"audio/ogg": "voice", "audio/mpeg": "voice", "image/jpeg": "photo", "image/png": "photo"}
"""The kind of Telegram message for each MIME type. A file of any other type is sent as a document."""


class Telegram(WebhookChannel):
    """A Telegram bot. An address is a Telegram user's id."""

    name = "telegram"
    text_chars_max = 4_096
    has_buttons = True
    markup = "spans"
    typing_renewal_s = 4
    """How often the typing indicator is renewed. Telegram shows it for 5 s."""
    answers_strangers = True
    remember_s = 2 * DAY_S
    """How long an update's id is remembered, to drop redeliveries. Telegram keeps an update for a day."""

    def __init__(
        self, *, token: str, url: str = "", secret: str = "", api_url: str = "https://api.telegram.org"
    ) -> None:
        """Create the channel. With only a token, it polls for messages, and needs no public address.

        Asking for a link code starts the polling, or registers the webhook.

        Args:
            token: The bot's token, from @BotFather.
            url: The gateway's public address, such as "https://agent.example.com", to get messages by a webhook.
            secret: A random string with which Telegram proves that a request to the webhook is its own. By default, it
                is derived from the token. Give it without `url` if you call `setWebhook` yourself.
            api_url: Another Bot API server.

        Raises:
            ValueError: The token or the secret is malformed.
        """
        from worker_agent.channels.telegram.api import BotClient  # It loads aiohttp.

        if not re.fullmatch(r"[0-9]+:[\w-]+", token, re.ASCII):
            raise ValueError("invalid Telegram token; use the one from @BotFather, which looks like 123456:ABC-def")
        if secret and not re.fullmatch(r"[\w-]{16,256}", secret, re.ASCII):
            raise ValueError(
                "invalid Telegram secret; use 16 to 256 letters and digits, as from `openssl rand -hex 16`"
            )
        self._bot = BotClient(token, api_url.rstrip("/"))
        self._bot_id = token.partition(":")[0]
        self._secret = secret or hmac.digest(token.encode(), b"webhook secret", "sha256").hex()
        self._url = url.rstrip("/")
        self._has_webhook = bool(url or secret)

    def install(self, app: App, task: str) -> None:
        """See `Channel.install`."""
        from worker_agent.channels.telegram.polling import Poller

        super().install(app, task)
        self._poller = Poller(
            self._bot,
            channel=self.name,
            bot_id=self._bot_id,
            switch_to_webhook=self._register_webhook if self._has_webhook else None,
        )
        self._poller.install(app)

    async def verify(self, request: WebhookRequest) -> str:
        """See `Verifier.verify`."""
        sent = request.headers.get("x-telegram-bot-api-secret-token", "")
        if not hmac.compare_digest(sent.encode(errors="replace"), self._secret.encode()):
            raise Forbidden("X-Telegram-Bot-Api-Secret-Token is missing or wrong; register the webhook again")
        return f"{self._bot_id}.{request.json()['update_id']}"

    def parse(self, request: WebhookRequest) -> Incoming | None:
        """See `WebhookChannel.parse`."""
        return parse_update(request.json(), self._bot_id)

    def reply(self, request: WebhookRequest, outcome: Outcome) -> Reply:
        """See `App.webhook`."""
        press = request.json().get("callback_query")  # A button spins until its press is acknowledged.
        call = {"method": "answerCallbackQuery", "callback_query_id": press.get("id")} if press else {}
        return Reply(json.dumps(call), "application/json")

    async def send(self, message: Outgoing) -> str | None:
        """See `Channel.send`."""
        from worker_agent.channels.telegram.api import TopicNotFound

        try:
            return await self._send(message)
        except TopicNotFound:
            return await self._send(replace(message, details={}))

    async def _send(self, message: Outgoing) -> str | None:
        from worker_agent.channels.telegram.api import BadRequest

        if message.file:
            await self._send_file(_chat(message.address, message.details), message.file)
            return None
        try:
            return await self._send_text(message)
        except BadRequest:
            if not message.spans:
                raise
        # It has refused the formatting, for example because it finds a link's URL invalid.
        for part in split(Styled(_with_urls(message)), self.text_chars_max):
            await self._send_text(replace(message, text=part.text, spans=[]))
        return None  # A question has no formatting, so these have no buttons.

    async def remove_buttons(self, address: str, message_id: str) -> None:
        """See `Channel.remove_buttons`."""
        no_buttons: dict[str, Any] = {"inline_keyboard": []}
        await self._bot.call(
            "editMessageReplyMarkup", chat_id=address, message_id=int(message_id), reply_markup=no_buttons
        )

    async def _send_text(self, message: Outgoing) -> str:
        options: dict[str, Any] = {}
        if message.spans:
            options["entities"] = [_entity(message.text, each) for each in _without_code_in_links(message.spans)]
        if message.answers:
            row = [{"text": label, "callback_data": text} for label, text in message.answers.items()]
            options["reply_markup"] = {"inline_keyboard": [row]}
        # For a preview, Telegram would fetch a link that a model may have been tricked into filling with secrets.
        options["link_preview_options"] = {"is_disabled": True}
        chat = _chat(message.address, message.details)
        sent = await self._bot.call("sendMessage", **chat, text=message.text, **options)
        return str(sent["message_id"])

    async def _send_file(self, chat: dict[str, str], file: File) -> None:
        from worker_agent.channels.telegram.api import BadRequest

        kind = _UPLOAD_KINDS.get(file.media_type, "document")
        try:
            await self._bot.upload(kind, chat, file)
        except BadRequest:
            if kind == "document":
                raise
            # A photo has limits on its size and shape, and a user can forbid voice messages.
            await self._bot.upload("document", chat, file)

    async def show_typing(self, address: str) -> None:
        """See `Channel.show_typing`."""
        read = ReadState(channel_details_key(self.name), is_fresh=True)  # The user can change topics during a turn.
        stored = await Internals(current_context()).runtime.call(read)
        details = json.loads(stored) if stored else {}
        await self._bot.call("sendChatAction", **_chat(address, details), action="typing")

    async def download(self, media: Media) -> bytes:
        """See `Channel.download`."""
        return await self._bot.download(media.source)

    async def invite(self, code: str) -> str:
        """See `Channel.invite`."""
        bot = await self._bot.call("getMe")
        if self._has_webhook:
            await self._register_webhook()
        else:
            await self._poller.start()
        return f"Open https://t.me/{bot['username']}?start={code}"

    async def _register_webhook(self) -> None:
        if self._url:
            await self._bot.call(
                "setWebhook",
                url=f"{self._url}/channels/{self.name}",
                secret_token=self._secret,
                allowed_updates=UPDATE_TYPES,
            )


def _chat(address: str, details: dict[str, str]) -> dict[str, str]:
    """Return the parameters that name a user's chat, and the topic of their latest message."""
    chat = {"chat_id": address}
    if TOPIC in details:
        chat["message_thread_id"] = details[TOPIC]
    return chat


def _without_code_in_links(spans: list[Span]) -> list[Span]:
    """Drop the style of code in a link's label. Where the two overlap, Telegram would drop the link."""
    links = [each for each in spans if each.style == "link"]

    def is_in_link(span: Span) -> bool:
        return any(link.start <= span.start < link.end for link in links)

    return [each for each in spans if each.style != "code" or not is_in_link(each)]


def _entity(text: str, span: Span) -> dict[str, Any]:
    """Return a span as a MessageEntity. Unlike Telegram's own Markdown and HTML, those need no escaping."""
    entity = {
        "type": _ENTITY_TYPES.get(span.style, span.style),
        "offset": utf16_length(text[: span.start]),
        "length": utf16_length(text[span.start : span.end]),
    }
    if span.value:
        entity["url" if span.style == "link" else "language"] = span.value
    return entity


def _with_urls(message: Outgoing) -> str:
    """Return a message's text for sending without spans. Each link is followed by its URL."""
    text = message.text
    for span in reversed(message.spans):
        label = text[span.start : span.end]
        if span.style == "link" and label != span.value:
            rest = text[span.end :].removeprefix(link_note(label, span.value))  # The URL shows its host.
            text = f"{text[: span.end]} ({span.value}){rest}"
    return text
