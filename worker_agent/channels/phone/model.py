"""What a call's webhooks and tasks pass to each other. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

import msgspec

from worker_agent.channels.model import crosses_releases

CODE_DIGITS = 12
"""The length of a link code. With 1,000 codes open, one guess in a billion is right, and three guesses cost a call."""


class Stage(StrEnum):
    """Why Twilio requests a URL."""

    RINGING = "ringing"
    """A call has begun."""
    KEYED = "keyed"
    """The caller has keyed in a PIN or a link code."""
    CALLED_BACK = "called back"
    """The call that follows a link code has been picked up."""
    CHOSEN = "chosen"
    """The user has keyed in a new PIN."""
    REPEATED = "repeated"
    """They have keyed it in again."""
    DISCONNECTED = "disconnected"
    """The WebSocket has closed."""
    ENDED = "ended"
    """A call of `Phone.call` is over, or was not picked up."""


@crosses_releases
@dataclass(frozen=True)
class Waiter:
    """The task in `Phone.call`, and the signal that tells it whether the user is on the line."""

    task_id: str
    signal: str


@dataclass(frozen=True)
class Progress:
    """How far a call has got. It travels in the URLs that Twilio is given, sealed."""

    stage: Stage = Stage.RINGING
    tries: int = 0
    """How many PINs or link codes have been rejected in this call."""
    waiter: Waiter | None = None
    user: str = ""
    since_ms: int = 0
    """In a call back: whose link code it was, and when they asked for it."""
    new_pin: str = ""
    """The PIN that the user has just chosen, kept until they confirm it by entering it again."""


@crosses_releases
@dataclass(frozen=True)
class CallEvent:
    """A request of Twilio that needs a task. A task's arguments are stored, so the digits are sealed."""

    stage: Stage
    call_id: str
    number: str
    """The user's phone number. In an inbound call it is the caller id, which may be forged."""
    sealed_digits: str = ""
    is_code: bool = False
    waiter: Waiter | None = None
    user: str = ""
    since_ms: int = 0
    """In a call back, `user` owns the link code, and `since_ms` is the Unix time at which they asked for it."""


class Decision(StrEnum):
    """What becomes of a call."""

    ASK_PIN = "ask PIN"
    REJECT = "reject"
    """The call is not picked up, and so costs nothing."""
    OVER_BUDGET = "over budget"
    CONNECT = "connect"
    WRONG = "wrong"
    LOCKED = "locked"
    CALLING_BACK = "calling back"
    TAKEN = "taken"
    """The number is linked to another user."""
    HANG_UP = "hang up"


@dataclass(frozen=True)
class Verdict:
    """A task's answer to a `CallEvent`. The other fields are for CONNECT."""

    decision: Decision
    user: str = ""
    after: int = 0
    greeting: str = ""
    """The text to speak on connecting. `after` is the thread position after which the call follows events."""
    issued_ms: int = 0
    """The ticket counts from this Unix time, so that replaying a request yields no fresh one."""

    @classmethod
    def from_json(cls, result: object) -> Verdict:
        """Convert a task's decoded JSON result to a verdict."""
        return msgspec.convert(result, cls)


@dataclass(frozen=True)
class Ticket:
    """Lets one call's WebSocket speak as a user. It passes through Twilio, sealed."""

    call_id: str
    user: str
    after: int
    greeting: str
    issued_ms: int = 0
    """When the ticket was issued, in Unix milliseconds. It tells apart the tickets of one call."""
