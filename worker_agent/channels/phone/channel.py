"""The channel for phone calls."""

from __future__ import annotations

import asyncio
import textwrap
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any

from coordinator.apps.threads.model import PHONE_THREAD, channel_task
from coordinator.common.model.errors import Forbidden, InvalidRequest
from worker_agent import webhooks
from worker_agent.channels.common import register_task
from worker_agent.channels.directory import Directory, directory_user
from worker_agent.channels.payments import paying
from worker_agent.channels.phone import menu
from worker_agent.channels.phone.billing import MINUTES_MAX, Billing
from worker_agent.channels.phone.menu import Menu
from worker_agent.channels.phone.model import Progress, Stage, Ticket, Verdict, Waiter
from worker_agent.channels.phone.tasks import PhoneLinks, Receptionist, Switchboard
from worker_agent.channels.tariff import MINUTE, Tariff
from worker_agent.common.protocol.webhooks import AdmittedCall
from worker_agent.errors import OutcomeUnknown, PermanentError, Throttled
from worker_agent.sdk.app import App
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.steps import Step
from worker_agent.webhooks import Outcome, Reply, Submit, WebhookRequest
from worker_agent.webhooks.call_socket import CallSocketVerifier
from worker_agent.webhooks.twilio import Signatures

API_TIMEOUT_S = 30
RING_S = 30
QUOTA_WAIT_S = 20
"""The longest that placing a call waits for quota. It waits inside its step, which runs at most once."""
ANSWER_TIMEOUT_S = 180
"""How long `Phone.call` waits for the user to pick up and enter the PIN, in up to three tries.

It matters only if Twilio's report of a call's end is lost.
"""
TICKET_AGE_S_MAX = 60


class Phone:
    """Calls to and from a Twilio number, whose ConversationRelay does the speech. See tools/docs/agents/channels.md."""

    name = PHONE_THREAD
    """The id of each user's thread."""

    def __init__(
        self,
        *,
        account_sid: str,
        auth_token: str,
        number: str,
        url: str,
        speech: Mapping[str, str] | None = None,
        countries: Collection[str] | None = None,
        minute_usd: float | None = None,
        shared_key: str = "",
        api_url: str = "https://api.twilio.com",
    ) -> None:
        """Create the channel. In Twilio's console, send the number's calls to URL/channels/phone#rc=3&rp=all.

        Args:
            account_sid: The account's id.
            auth_token: Its auth token.
            number: The assistant's number, such as "+15550100".
            url: The gateway's public address, such as "https://agent.example.com".
            speech: Attributes of Twilio's <ConversationRelay>, such as `{"language": "en-GB"}`.
            countries: Those that may be called, such as `["US", "CA"]`. By default, only that of `number`.
            minute_usd: What to charge for a minute. By default $0.10 in the US and Canada, and $0.25 elsewhere.
            shared_key: The secret of the shared key, if a webhook rule in Twilio's console signs with one.
            api_url: That of another Twilio region.

        Raises:
            ValueError: An argument is invalid.
            ConfigError: The webhooks extra is not installed.
        """
        self._verifier = webhooks.Twilio(auth_token, url=url, shared_key=shared_key)
        if not url.startswith("https://"):
            raise ValueError(f"Twilio connects calls only over TLS, but url is {url!r}; use an https:// address")
        reserved = sorted({*menu.OWN_ATTRIBUTES, "url"}.intersection(speech or ()))
        if reserved:
            raise ValueError(f"the channel sets {', '.join(reserved)} itself; remove that from `speech`")
        from twilio.http.http_client import TwilioHttpClient
        from twilio.rest import Client

        self._client = Client(account_sid, auth_token, http_client=TwilioHttpClient(timeout=API_TIMEOUT_S))
        self._client.api.base_url = api_url
        self._signatures = Signatures(auth_token, shared_key)
        self._number = number
        self._tariff = Tariff(number, countries=countries, price_usd=minute_usd, defaults=MINUTE)
        self._menu = Menu(url=url, auth_token=auth_token, attributes=speech or {})
        self._directory = Directory(self.name)
        self._links = PhoneLinks(self, self._directory)

    async def call(self, ctx: Context, text: str) -> bool:
        """Ring the task's user, and say a text once they have keyed in their PIN. They can then talk as in any call.

        It waits like `ctx.sleep`, for up to three minutes, so do not call it in a step or a tool. A retry does not
        ring again.

        Args:
            ctx: The task's context.
            text: What to say first. It becomes a message in the thread "phone".

        Returns:
            Whether the user was reached. False if no number is linked, it is locked or busy, nobody picks up, a
            voicemail does, the budget is spent, its country is not allowed, or Twilio fails.

        Raises:
            InvalidRequest: The text is empty.

        Examples:
            ```python
            if not await phone.call(ctx, "Your train leaves in 20 minutes."):
                await ctx.threads.get("telegram").say("Your train leaves in 20 minutes.")
            ```
        """
        if not isinstance(text, str) or not text.strip():
            raise InvalidRequest(f"cannot say {text!r:.100} in a call; pass a string that is not empty")
        link = await self._links.read(ctx)
        line = await self._links.read_line(ctx)
        if link is None or line is None or line.is_locked:
            return False
        token = await ctx.uuid("phone.call")
        waiter = Waiter(ctx.task_id, f"phone-{token.hex}")
        if not await self._place_call(ctx, link.address, Progress(waiter=waiter)):
            return False
        if not await ctx.wait_for(waiter.signal, timeout_s=ANSWER_TIMEOUT_S, default=False):
            return False
        await ctx.threads.get(self.name).say(text)
        return True

    async def is_linked(self, ctx: Context) -> bool:
        """Return whether the task's user has linked a number, without which `call` cannot reach them.

        Args:
            ctx: The task's context.
        """
        return await self._links.read(ctx) is not None

    async def invite(self, code: str) -> str:
        """Return what a user must do to link their number.

        Args:
            code: What they must key in.
        """
        return f"Call {self._number}, and key in {' '.join(textwrap.wrap(code, 4))} and then #"

    def install(self, app: App, task: str) -> None:
        """Add the channel's tasks and webhooks to an app, for `App.channel`.

        Args:
            app: The app.
            task: The name of the task that takes the turns.
        """
        links = self._links
        receptionist = Receptionist(links, self._menu.digits, self._place_call)
        billing = Billing(lambda call_id: self._client.calls(call_id), links, self._tariff)
        functions: dict[str, Callable[..., Any]] = {
            "link": links.link,
            "address": links.address,
            "unlink": links.unlink,
            "reindex": links.reindex,
            "directory": self._directory.serve,
            "route": Switchboard(self._directory, self._menu.digits).route,
            "answer": receptionist.answer,
            "admit": receptionist.admit,
            "call_back": receptionist.call_back,
            "enrol": receptionist.enrol,
            "ring": billing.ring,
            "pay": billing.pay,
            "meter": billing.meter,
        }
        for action, function in functions.items():
            is_caller_waiting = action in ("route", "ring", "pay", "answer", "admit", "enrol")
            register_task(app, function, channel=self.name, action=action, priority="P0" if is_caller_waiting else "")
        verifier = self._verifier
        app.webhook(menu.PATH, verify=verifier, reply=self._reply, wait_s=verifier.wait_s_max)(self._accept)
        app.webhook(menu.SOCKET_PATH, verify=_CallSocket(self._signatures, self._menu, task))(lambda _: None)

    async def _accept(self, request: WebhookRequest) -> Submit | Reply:
        event = self._menu.on_request(request)
        if isinstance(event, Reply):
            return event
        return Submit(channel_task(self.name, "route"), {"event": event}, user=directory_user(event.number))

    async def _reply(self, request: WebhookRequest, outcome: Outcome) -> Reply:
        if outcome.state == "pending":
            return menu.keep_waiting(self._verifier.resume_url(request))
        if outcome.state == "failed":
            return menu.hang_up(menu.UNAVAILABLE)
        return self._menu.on_verdict(request, Verdict.from_json(outcome.result))

    async def _place_call(self, ctx: Context, number: str, progress: Progress) -> bool:
        """Have Twilio ring a number, at most once. Return False if it has refused."""
        try:
            return await ctx.step(Step("phone.call", at_most_once=True), self._create_call, number, progress)
        except OutcomeUnknown:
            return True

    async def _create_call(self, number: str, progress: Progress) -> bool:
        try:
            self._tariff.check(number)
            async with paying(self.name, self._tariff.price_usd(number), wait_s=QUOTA_WAIT_S):
                await self._dial(number, progress)
        except (PermanentError, Throttled) as error:
            current_context().log.warning("the call was not placed: %s", error)
            return False
        return True

    async def _dial(self, number: str, progress: Progress) -> None:
        from twilio.base.exceptions import TwilioRestException

        time_limit_s = ANSWER_TIMEOUT_S + 60 * MINUTES_MAX  # In case `meter` cannot end it.
        options = {"url": self._menu.url_for(progress), "timeout": RING_S, "time_limit": time_limit_s}
        if progress.waiter:
            options["status_callback"] = self._menu.url_for(replace(progress, stage=Stage.ENDED))
        try:
            await asyncio.to_thread(self._client.calls.create, to=number, from_=self._number, **options)
        except TwilioRestException as error:
            raise PermanentError(f"Twilio has answered {error.status} with error {error.code}") from None
        except OSError as error:  # The request may have arrived all the same.
            current_context().log.warning("the call may not have been placed: %s", type(error).__name__)


class _CallSocket(CallSocketVerifier):
    """Verifies ConversationRelay's WebSocket handshake, and identifies the caller by the setup message's ticket.

    The handshake's signature cannot do that, because it is the same for every call.
    """

    covers_path = True

    def __init__(self, signatures: Signatures, call_menu: Menu, task: str) -> None:
        self._signatures = signatures
        self._menu = call_menu
        self._task = task

    async def verify(self, request: WebhookRequest) -> str:
        urls = [self._menu.socket_url, f"{self._menu.socket_url}/"]  # Twilio may sign a handshake's URL with a slash.
        self._signatures.check(request, urls)
        return "handshake"

    def admit(self, request: WebhookRequest) -> AdmittedCall:
        match request.json():
            case {"type": "setup", "callSid": str(call_id), "customParameters": {"ticket": str(sealed)}}:
                ticket = self._menu.tickets.open(sealed, Ticket, age_s_max=TICKET_AGE_S_MAX)
                if ticket.call_id == call_id:
                    return AdmittedCall(
                        user=ticket.user,
                        task=self._task,
                        after=ticket.after,
                        greeting=ticket.greeting,
                        ticket_ms=ticket.issued_ms,
                    )
        raise Forbidden("the first message has no ticket for its call")
