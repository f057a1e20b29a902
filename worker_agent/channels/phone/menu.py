"""The keypad menu that precedes a conversation: what each request of Twilio leads to, and the TwiML that answers it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import assert_never
from xml.etree.ElementTree import Element, SubElement, tostring

from coordinator.common.model.errors import InvalidRequest
from worker_agent.channels.phone import pins
from worker_agent.channels.phone.model import CODE_DIGITS, CallEvent, Decision, Progress, Stage, Ticket, Verdict
from worker_agent.channels.phone.seal import Seal
from worker_agent.webhooks import Reply, WebhookRequest

PATH = "/channels/phone"
SOCKET_PATH = f"{PATH}/relay"
RETRIES = "#rc=3&rp=all"
"""Makes Twilio repeat a request that fails, as one does while a proxy still chooses a dead gateway."""
TRIES_MAX = 3
"""How many tries a caller has in one call to enter a PIN or a link code, or to choose a new PIN."""
KEY_TIMEOUT_S = 10
OWN_ATTRIBUTES = {"interruptible": "speech", "dtmfDetection": "true", "reportInputDuringAgentSpeech": "any"}
"""The <ConversationRelay> attributes that an app cannot override.

With them, a key press may answer a question that is still being read, and is no interruption.
"""
DEFAULT_ATTRIBUTES = {"ignoreBackchannel": "true"}
"""The <ConversationRelay> defaults that an app can override. They keep Twilio speaking through an "uh-huh"."""

ASK_PIN = "Please key in your PIN or your link code, and then the hash key."
ASK_PIN_WHEN_CALLING = "This is your assistant. Please key in your PIN, and then the hash key."
ASK_NEW_PIN = f"Choose a PIN of {pins.PIN_DIGITS} digits, and then press the hash key."
ASK_REPETITION = "Key it in once more, and then the hash key."
UNSUITABLE = "That PIN has the wrong length, or is too easy to guess."
DIFFERENT = "The two were different."
WRONG = "That was not right."
LOCKED = "There were too many wrong PINs. To choose a new one, link your phone again."
CALLING_BACK = "Thank you. I will call you right back."
TAKEN = "This number is linked to another account. Please unlink it there first."
UNAVAILABLE = "Sorry, I cannot take your call now. Please try again later."
OVER_BUDGET = "The usage limit has been reached. Goodbye."
TIME_IS_UP = "This call has reached its time limit. Goodbye."
GOODBYE = "Goodbye."


class Menu:
    """The keypad menu: converts Twilio's requests to call events, and the tasks' verdicts to TwiML.

    `url` is the gateway's public address, and `attributes` are added to <ConversationRelay>.
    """

    def __init__(self, *, url: str, auth_token: str, attributes: Mapping[str, str]) -> None:
        self._url = url.rstrip("/")
        self.socket_url = "ws" + self._url.removeprefix("http") + SOCKET_PATH
        self.digits = Seal(auth_token, "digits")
        self.tickets = Seal(auth_token, "ticket")
        self._progress = Seal(auth_token, "progress")
        self._attributes = {**DEFAULT_ATTRIBUTES, **attributes, **OWN_ATTRIBUTES, "url": self.socket_url}

    def url_for(self, progress: Progress) -> str:
        """Return a URL for Twilio to request. No two are equal, so a repeated entry does not look like a redelivery."""
        return f"{self._url}{PATH}?turn={self._progress.close(progress)}{RETRIES}"

    def on_request(self, request: WebhookRequest) -> CallEvent | Reply:
        """Return what a verified request needs a task for, or else its reply. Raises InvalidRequest or Forbidden."""
        progress = self._progress_of(request)
        event = _event_of(request, progress)
        if "resume" in request.query:  # It goes on waiting for a task that exists, and has no digits.
            return event
        digits = request.form.get("Digits", "")
        match progress.stage:
            case Stage.RINGING:
                # A call that we have placed is paid for already.
                return self._ask_pin(progress) if progress.waiter else event
            case Stage.KEYED:
                return replace(event, sealed_digits=self.digits.close(digits), is_code=len(digits) == CODE_DIGITS)
            case Stage.CALLED_BACK:
                purpose = f"This call links your number to {progress.user}. If you did not ask for that, hang up."
                return self._ask(f"{purpose} {ASK_NEW_PIN}", replace(progress, stage=Stage.CHOSEN))
            case Stage.CHOSEN:
                if not pins.is_acceptable(digits):
                    return self._ask_new_pin_again(UNSUITABLE, progress)
                return self._ask(ASK_REPETITION, replace(progress, stage=Stage.REPEATED, new_pin=digits))
            case Stage.REPEATED:
                if digits != progress.new_pin:
                    return self._ask_new_pin_again(DIFFERENT, progress)
                return replace(event, sealed_digits=self.digits.close(digits))
            case Stage.DISCONNECTED:
                has_hung_up = "completed" in (request.form.get("CallStatus"), request.form.get("SessionStatus"))
                return hang_up() if has_hung_up else event
            case Stage.ENDED:
                return event
            case _:
                assert_never(progress.stage)

    def on_verdict(self, request: WebhookRequest, verdict: Verdict) -> Reply:
        """Return the reply to a request whose task has decided."""
        progress = self._progress_of(request)
        match verdict.decision:
            case Decision.ASK_PIN:
                return self._ask_pin(progress)
            case Decision.REJECT:
                return _reject()
            case Decision.OVER_BUDGET:
                return hang_up(OVER_BUDGET)
            case Decision.CONNECT:
                return self._connect(request.form["CallSid"], verdict)
            case Decision.WRONG:
                if progress.tries + 1 >= TRIES_MAX:
                    return hang_up(f"{WRONG} {GOODBYE}")
                return self._ask(f"{WRONG} Please try again.", replace(progress, tries=progress.tries + 1))
            case Decision.LOCKED:
                return hang_up(LOCKED)
            case Decision.CALLING_BACK:
                return hang_up(CALLING_BACK)
            case Decision.TAKEN:
                return hang_up(TAKEN)
            case Decision.HANG_UP:
                return hang_up(UNAVAILABLE)
            case _:
                assert_never(verdict.decision)

    def _progress_of(self, request: WebhookRequest) -> Progress:
        sealed = request.query.get("turn")
        return self._progress.open(sealed, Progress) if sealed else Progress()

    def _ask_pin(self, progress: Progress) -> Reply:
        return self._ask(ASK_PIN_WHEN_CALLING if progress.waiter else ASK_PIN, replace(progress, stage=Stage.KEYED))

    def _ask_new_pin_again(self, problem: str, progress: Progress) -> Reply:
        if progress.tries + 1 >= TRIES_MAX:
            return hang_up(f"{problem} Please start again with a new link code.")
        again = replace(progress, stage=Stage.CHOSEN, tries=progress.tries + 1, new_pin="")
        return self._ask(f"{problem} {ASK_NEW_PIN}", again)

    def _ask(self, prompt: str, then: Progress) -> Reply:
        response = Element("Response")
        gather = SubElement(response, "Gather", input="dtmf", timeout=str(KEY_TIMEOUT_S), action=self.url_for(then))
        gather.set(
            "numDigits", str(CODE_DIGITS + 1)
        )  # Otherwise a key every few seconds would hold the line for hours.
        SubElement(gather, "Say").text = prompt
        SubElement(response, "Hangup")  # Only if no key is pressed, as by a voicemail.
        return _twiml(response)

    def _connect(self, call_id: str, verdict: Verdict) -> Reply:
        ticket = Ticket(
            call_id=call_id,
            user=verdict.user,
            after=verdict.after,
            greeting=verdict.greeting,
            issued_ms=verdict.issued_ms,
        )
        response = Element("Response")
        connect = SubElement(response, "Connect", action=self.url_for(Progress(Stage.DISCONNECTED)))
        relay = SubElement(connect, "ConversationRelay", self._attributes)
        SubElement(relay, "Parameter", name="ticket", value=self.tickets.close(ticket, issued_ms=verdict.issued_ms))
        return _twiml(response)


def hang_up(last_words: str = "") -> Reply:
    """Return the reply that ends a call."""
    response = Element("Response")
    if last_words:
        SubElement(response, "Say").text = last_words
    SubElement(response, "Hangup")
    return _twiml(response)


def _reject() -> Reply:
    response = Element("Response")
    SubElement(response, "Reject", reason="busy")
    return _twiml(response)


def keep_waiting(url: str) -> Reply:
    """Return the reply that has Twilio request a URL."""
    response = Element("Response")
    SubElement(response, "Say").text = "One moment, please."
    SubElement(response, "Redirect").text = url + RETRIES
    return _twiml(response)


def _event_of(request: WebhookRequest, progress: Progress) -> CallEvent:
    form = request.form
    if not {"CallSid", "From", "To", "Direction"} <= form.keys():
        raise InvalidRequest(f"the request is not about a call; in Twilio's console, send only calls to {PATH}")
    return CallEvent(
        stage=progress.stage,
        call_id=form["CallSid"],
        number=form["From"] if form["Direction"] == "inbound" else form["To"],
        waiter=progress.waiter,
        user=progress.user,
        since_ms=progress.since_ms,
    )


def _twiml(response: Element) -> Reply:
    return Reply(tostring(response, encoding="unicode"), "text/xml")
