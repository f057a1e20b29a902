"""Text messages to and from a Twilio number."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection
from functools import partial
from urllib.parse import urlencode

from coordinator.apps.threads.model import ATTACHMENTS_MAX, channel_task
from worker_agent import webhooks
from worker_agent.channels.base import WebhookChannel
from worker_agent.channels.directory import directory_user
from worker_agent.channels.model import Incoming, Media, Outgoing
from worker_agent.channels.phone.menu import RETRIES
from worker_agent.channels.tariff import SEGMENT, Tariff, count_segments
from worker_agent.channels.undelivered import FINAL_STATUSES, Report, Reports
from worker_agent.common.model_errors import is_sent
from worker_agent.errors import Outage, PermanentError
from worker_agent.sdk.app import App
from worker_agent.sdk.context import current_context

TIMEOUT_S = 30
MEDIA_PAUSES_S = (1, 3)
"""The pauses between the requests for a file that is not found. Twilio can announce a file before it serves it."""
_REFERENCE_PARAMETER = "delivery"
_INVALID_CALLBACK_CODE = 21609
_OPT_OUT_WORDS = {"stop", "stopall", "unsubscribe", "cancel", "end", "quit", "revoke", "optout"}
_OPT_IN_WORDS = {"start", "unstop"}
"""The SMS keywords that carriers reserve for opting out and in. They are treated as /stop and /start.

Twilio passes them on, but it also blocks or unblocks our messages to their sender.
"""


class Twilio(WebhookChannel):
    """SMS through Twilio. An address is a phone number. Files are received, but not sent: Twilio needs a public URL."""

    name = "sms"
    text_chars_max = 1_600
    markup = "sms"

    def __init__(
        self,
        *,
        account_sid: str,
        auth_token: str,
        number: str,
        url: str,
        countries: Collection[str] | None = None,
        segment_usd: float | None = None,
        shared_key: str = "",
        api_url: str = "https://api.twilio.com",
    ) -> None:
        """Create the channel. In Twilio's console, send the number's messages to URL/channels/sms#rc=3&rp=all.

        Args:
            account_sid: The account's id.
            auth_token: Its auth token.
            number: The number that sends, such as "+15550100".
            url: The gateway's public address, such as "https://agent.example.com".
            countries: Those that may be texted, such as `["US", "CA"]`. By default, only that of `number`.
            segment_usd: What to charge for a segment. By default $0.013 in the US and Canada, and $0.10 elsewhere.
            shared_key: The secret of the shared key, if a webhook rule in Twilio's console signs with one.
            api_url: That of another Twilio region.

        Raises:
            ValueError: An argument is invalid.
            ConfigError: The webhooks extra is not installed.
        """
        self._verifier = webhooks.Twilio(auth_token, url=url, shared_key=shared_key)
        from twilio.http.http_client import TwilioHttpClient
        from twilio.rest import Client

        self._client = Client(account_sid, auth_token, http_client=TwilioHttpClient(timeout=TIMEOUT_S))
        self._client.api.base_url = api_url
        self._number = number
        self._url = url.rstrip("/")
        self._tariff = Tariff(number, countries=countries, price_usd=segment_usd, defaults=SEGMENT)
        self._messages_url = f"{api_url}/2010-04-01/Accounts/{account_sid}/Messages/"

    def install(self, app: App, task: str) -> None:
        """See `Channel.install`."""
        super().install(app, task)
        Reports(self.name).install(app)

    async def _choose_task(self, request: webhooks.WebhookRequest) -> webhooks.Submit | None:
        reference = request.query.get(_REFERENCE_PARAMETER)
        if reference is None:
            return await super()._choose_task(request)
        form = request.form
        if form.get("MessageStatus") not in FINAL_STATUSES:
            return None
        report = Report(
            message_id=form.get("MessageSid", ""),
            address=form.get("To", ""),
            reference=reference,
            status=form["MessageStatus"],
            error_code=form.get("ErrorCode", ""),
        )
        task = channel_task(self.name, "report")
        return webhooks.Submit(task, {"report": report}, user=directory_user(report.address))

    async def verify(self, request: webhooks.WebhookRequest) -> str:
        """See `Verifier.verify`."""
        return await self._verifier.verify(request)

    def parse(self, request: webhooks.WebhookRequest) -> Incoming | None:
        """See `WebhookChannel.parse`."""
        form = request.form
        if not {"From", "Body", "MessageSid"} <= form.keys():  # It is not a message.
            return None
        media = []
        for number in range(ATTACHMENTS_MAX):
            url = form.get(f"MediaUrl{number}")
            if url:
                media.append(Media(url, form.get(f"MediaContentType{number}", "")))
        text = form["Body"].strip()
        if text.lower() in _OPT_OUT_WORDS:
            text = "/stop"
        elif text.lower() in _OPT_IN_WORDS:
            text = "/start"
        unsupported = "" if text or media else "this kind of message"
        return Incoming(id=form["MessageSid"], address=form["From"], text=text, media=media, unsupported=unsupported)

    def cost_usd(self, message: Incoming | Outgoing) -> float:
        """See `Channel.cost_usd`."""
        recipient = message.address if isinstance(message, Outgoing) else self._number
        return count_segments(message.text) * self._tariff.price_usd(recipient)

    async def send(self, message: Outgoing) -> None:
        """See `Channel.send`."""
        from twilio.base.exceptions import TwilioRestException

        self._tariff.check(message.address)
        try:
            await self._create(message)
        except TwilioRestException as error:
            problem = f"Twilio has answered {error.status} with error {error.code}"
            if error.status == 400:
                raise PermanentError(problem) from None
            raise Outage(problem) from None
        except OSError as error:
            if is_sent(error):  # Twilio may have taken it, so this try is charged.
                raise
            raise Outage(f"cannot connect to Twilio ({type(error).__name__})") from None

    async def _create(self, message: Outgoing) -> None:
        """Queue a message, and ask for reports of its status."""
        from twilio.base.exceptions import TwilioRestException

        create = partial(self._client.messages.create, message.address, from_=self._number, body=message.text)
        query = urlencode({_REFERENCE_PARAMETER: message.reference or "0"})
        try:
            await asyncio.to_thread(create, status_callback=f"{self._url}/channels/{self.name}?{query}{RETRIES}")
        except TwilioRestException as error:
            if error.code != _INVALID_CALLBACK_CODE:
                raise
            current_context().log.warning(
                "Twilio refuses %s for status callbacks, so failed deliveries go unnoticed; "
                "give the channel a public url without underscores",
                self._url,
            )
            await asyncio.to_thread(create)

    async def download(self, media: Media) -> bytes:
        """See `Channel.download`."""
        # The request carries the account's token, so it must not go to any other address.
        if not re.fullmatch(re.escape(self._messages_url) + r"\w+/Media/\w+", media.source):
            raise PermanentError("the file is not in the Twilio account")
        session = self._client.http_client.session
        get = partial(session.get, media.source, auth=self._client.auth, timeout=TIMEOUT_S)
        response = await asyncio.to_thread(get)
        for pause_s in MEDIA_PAUSES_S:
            if response.status_code != 404:
                break
            await asyncio.sleep(pause_s)
            response = await asyncio.to_thread(get)
        if not response.ok:
            problem = f"Twilio has answered {response.status_code}"
            if response.status_code == 404:
                raise PermanentError(problem)
            raise Outage(problem)
        return bytes(response.content)

    async def invite(self, code: str) -> str:
        """See `Channel.invite`."""
        return f"Text {code} to {self._number}"
