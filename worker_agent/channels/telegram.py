"""Private chats with a Telegram bot."""

from __future__ import annotations

import asyncio
import hmac
import json
import re
from collections.abc import Callable
from typing import Any

from coordinator.common.model.errors import Forbidden
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.options import DAY_S
from worker_agent.channels.base import WebhookChannel
from worker_agent.channels.model import Incoming, Media, Outgoing
from worker_agent.errors import Outage, PermanentError
from worker_agent.webhooks import Outcome, Reply, WebhookRequest

_MEDIA_TYPES = {
    "photo": "image/jpeg",
    "voice": "audio/ogg",
    "audio": "audio/mpeg",
    "video": "video/mp4",
    "document": "application/octet-stream",
}
"""The default for each kind of attachment."""
_SEND_METHODS = {
    "audio/ogg": "send_voice",
    "audio/mpeg": "send_voice",
    "image/jpeg": "send_photo",
    "image/png": "send_photo",
}
"""A file of any other type is sent as a document."""


class Telegram(WebhookChannel):
    """A Telegram bot. An address is a Telegram user's id."""

    name = "telegram"
    text_chars_max = 4_096
    has_buttons = True
    remember_s = 2 * DAY_S
    """Telegram keeps an update for a day."""

    def __init__(self, *, token: str, secret: str, url: str = "", api_url: str = "https://api.telegram.org") -> None:
        """Create the channel.

        Args:
            token: The bot's token, from @BotFather.
            secret: A random string with which Telegram proves that a request is its own.
            url: The gateway's public address, such as "https://agent.example.com". Asking for a link code registers
                the webhook there. Without it, call `setWebhook` yourself.
            api_url: Another Bot API server. It applies to the whole process.

        Raises:
            ValueError: The token or the secret is malformed.
            ConfigError: The telegram extra is not installed.
        """
        with requires_extra("telegram", "Telegram"):
            from telebot import TeleBot, apihelper
        if not re.fullmatch(r"[\w-]{16,256}", secret, re.ASCII):
            raise ValueError(
                "invalid Telegram secret; use 16 to 256 letters and digits, as from `openssl rand -hex 16`"
            )
        vars(apihelper).update(API_URL=api_url + "/bot{0}/{1}", FILE_URL=api_url + "/file/bot{0}/{1}")
        self._bot: Any = TeleBot(token, threaded=False)
        self._secret = secret
        self._url = url.rstrip("/")

    async def verify(self, request: WebhookRequest) -> str:
        """See `Verifier.verify`."""
        sent = request.headers.get("x-telegram-bot-api-secret-token", "")
        if not hmac.compare_digest(sent.encode(errors="replace"), self._secret.encode()):
            raise Forbidden("X-Telegram-Bot-Api-Secret-Token is missing or wrong; register the webhook again")
        return f"{self._bot.bot_id}.{request.json()['update_id']}"

    def parse(self, request: WebhookRequest) -> Incoming | None:
        """See `WebhookChannel.parse`."""
        update = request.json()
        press = update.get("callback_query")
        if press:
            sender = _private_sender(press, press.get("message") or {})
            return Incoming(request.id, sender, text=press.get("data", "")) if sender else None
        message = update.get("message") or {}
        sender = _private_sender(message, message)
        if sender is None:
            return None
        return Incoming(request.id, sender, text=_text_of(message), media=_media_of(message))

    def reply(self, request: WebhookRequest, outcome: Outcome) -> Reply:
        """See `App.webhook`."""
        press = request.json().get("callback_query")  # A button spins until its press is acknowledged.
        call = {"method": "answerCallbackQuery", "callback_query_id": press["id"]} if press else {}
        return Reply(json.dumps(call), "application/json")

    async def send(self, message: Outgoing) -> None:
        """See `Channel.send`."""
        file = message.file
        if file:
            method = getattr(self._bot, _SEND_METHODS.get(file.media_type, "send_document"))
            await self._call(method, message.address, (file.filename or "file", file.content))
            return
        row = [{"text": label, "callback_data": text} for label, text in message.answers.items()]
        markup = json.dumps({"inline_keyboard": [row]}) if row else None
        await self._call(self._bot.send_message, message.address, message.text, reply_markup=markup)

    async def download(self, media: Media) -> bytes:
        """See `Channel.download`."""
        file = await self._call(self._bot.get_file, media.source)
        return bytes(await self._call(self._bot.download_file, file.file_path))

    async def invite(self, code: str) -> str:
        """See `Channel.invite`."""
        if self._url:
            await self._call(self._bot.set_webhook, f"{self._url}/channels/{self.name}", secret_token=self._secret)
        bot = await self._call(self._bot.get_me)
        return f"Open https://t.me/{bot.username}?start={code}"

    async def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        from telebot.apihelper import ApiTelegramException

        try:
            return await asyncio.to_thread(method, *args, **kwargs)
        except ApiTelegramException as error:
            problem = f"Telegram has answered {error.error_code}: {error.description}"
            if error.error_code in (400, 403, 413):
                raise PermanentError(problem) from None
            retry_after_s = error.result_json.get("parameters", {}).get("retry_after", 0)
            raise Outage(problem, retry_after_s) from None


def _private_sender(event: dict[str, Any], message: dict[str, Any]) -> str | None:
    """Return who sent a message or pressed one of its buttons, or None unless that was in a private chat."""
    sender = event.get("from", {}).get("id")
    chat = message.get("chat", {}).get("id")
    is_private = sender is not None and chat == sender  # Only a private chat has its user's id.
    return str(sender) if is_private else None


def _text_of(message: dict[str, Any]) -> str:
    text: str = message.get("text") or message.get("caption", "")
    text = text.removeprefix("/start ")  # Opening an invitation sends "/start CODE".
    if "forward_origin" in message:  # It is somebody else's text, so it must not count as a code or an answer.
        return f"[Forwarded] {text}"
    return text


def _media_of(message: dict[str, Any]) -> list[Media]:
    media = []
    for kind, default_type in _MEDIA_TYPES.items():
        file = message.get(kind)
        if not file:
            continue
        if kind == "photo":  # A photo comes in several sizes, of which the last is the largest.
            file = file[-1]
        media.append(Media(file["file_id"], file.get("mime_type", default_type), file.get("file_name", "")))
    return media
