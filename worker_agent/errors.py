"""Exceptions that a handler raises to control retries. Other exceptions are retried with exponential backoff."""

from __future__ import annotations

import math
from contextvars import ContextVar
from dataclasses import replace

from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge, QuotaTooSmall
from coordinator.common.model.errors import WaitCycle as WaitCycle
from coordinator.fleet.tasks.differences import Difference
from coordinator.fleet.tasks.notices import QUOTA_TOO_SMALL

current_throttles: ContextVar[tuple[list[Throttled], ...]] = ContextVar("throttles", default=())
"""Where the running attempt and its running steps remember each `Throttled`, in case it is swallowed."""


class PermanentError(Exception):
    """Fail the task without another attempt."""


class UserFacingError(PermanentError):
    """Fail the task with a message that its user may see. Of any other failure, a user gets only a code and an id.

    Args:
        message: What to tell the user.
        code: Lets a front end tell errors apart.
    """

    def __init__(self, message: str, code: str = "refused") -> None:
        super().__init__(message)
        self.code = code


class NotConnected(UserFacingError):
    """The user has not granted access to a service, or the grant has ended. Its message is meant for the user."""

    def __init__(self, message: str) -> None:
        super().__init__(message, "not_connected")


class Refuse(PermanentError):
    """Raise it in a task's `guard` to keep a message from the handler and from every model.

    Args:
        reply: What to tell the user.
    """

    def __init__(self, reply: str) -> None:
        if not isinstance(reply, str) or not reply.strip():
            raise InvalidRequest(f"Refuse got {reply!r:.100}; pass the reply that the user should read")
        super().__init__(reply)
        self.reply = reply

    def __str__(self) -> str:
        # Nobody reads this unless it has failed a task.
        return f"{self.reply} (this hides a message only if a guard raises it; see @app.task(guard=...))"


def user_facing(error: BaseException) -> tuple[str, str] | None:
    """Return the code and the message of an error that is meant for the task's user."""
    if isinstance(error, UserFacingError):
        return str(getattr(error, "code", "") or "refused"), str(error)
    return (QUOTA_TOO_SMALL, str(error)) if isinstance(error, QuotaTooSmall) else None


class NonDeterministic(Exception):
    """A replay of the handler made other calls than its journal holds. The task is paused.

    Args:
        difference: What differs, or just its summary. It must be the same for all tasks that one change has paused.
        detail: More about it, for those who may read the task's errors.
    """

    def __init__(self, difference: Difference | str, detail: str = "") -> None:
        super().__init__(difference, detail)
        self.difference = Difference(summary=difference) if isinstance(difference, str) else difference
        self.detail = detail

    def __str__(self) -> str:
        text = self.difference.summary
        if self.detail:
            text += f" ({self.detail})"
        if self.difference.location:
            text += f", at {self.difference.location}"
        if self.difference.advice:
            text += f"; {self.difference.advice}"
        return text

    def locate(self, location: str) -> None:
        """Name a line of the app's code, unless the difference has one already."""
        self.difference = replace(self.difference, location=self.difference.location or location)


class StepTimeout(PermanentError, TimeoutError):
    """A step has outlasted its `timeout_s`, and has no retry left."""


class OutcomeUnknown(PermanentError):
    """A step that must not run twice was cut off, so it may or may not have had its effect."""


class Outage(Exception):
    """A service is unavailable. If this ends the attempt, the task waits for up to an hour, and uses up no attempt.

    Args:
        reason: What is unavailable, and why. Like any error, it is shown only to those who may read the task.
        delay_s: The least time to wait, if the service has named one.
    """

    fault = ""
    """If a model's provider is unavailable, the part of the message that says so without quoting a prompt."""

    def __init__(self, reason: str, delay_s: float = 0) -> None:
        super().__init__(reason)
        self.delay_s = delay_s


class ProviderOutage(Outage):
    """A model provider is unavailable. The replay knows it by this class, because it does not import runtime/llm."""

    is_unanswered = False
    """Whether it is certain that no part of a reply has arrived."""


class StaleRead(PermanentError):
    """A key or file has changed since the task read it, and the task cannot safely run again. Use `ctx.transaction`."""


class Suspended(BaseException):
    """Unwinds a handler whose task goes on waiting without a process. Catching it has no effect."""


class Released(Suspended):
    """Unwinds a handler that must run again at once, because a key has changed or its worker is stopping."""


class UrlRefused(PermanentError):
    """`ctx.browser` may not open a URL, because it leads to a private address, a local file or a blocked host."""


class WorkspaceTooLarge(PayloadTooLarge):
    """The workspace exceeds a limit. Its last version is kept."""


class ResidentError(Exception):
    """A resident program has exited, did not become ready, or broke the connection of a turn."""


class RetryAfter(Exception):
    """Fail this attempt, and wait `delay_s` before the next one instead of the usual backoff."""

    def __init__(self, delay_s: float, reason: str = "") -> None:
        super().__init__(_delay_message(delay_s, reason))
        self.delay_s = delay_s


class Throttled(BaseException):
    """Put the task back to wait for `delay_s`, without holding a slot or using up an attempt.

    The user's other tasks with the same name and class wait too.

    It is not an `Exception`, and catching it does not help: the attempt commits nothing and runs again later.
    """

    budget_renews_unix_ms = 0
    """Set if the cause is a used-up daily or monthly budget. A turn of a conversation then ends instead of waiting."""

    def __init__(self, delay_s: float, reason: str = "") -> None:
        super().__init__(_delay_message(delay_s, reason))
        self.delay_s = delay_s
        self.remember()

    def remember(self) -> None:
        """Tell the current attempt about this throttle. It counts once it has been raised."""
        for throttles in current_throttles.get():
            throttles.append(self)


class NeedsOwnProcess(Throttled):
    """Ends an attempt whose values are too much for a shared handler process. The next one runs alone."""

    def __init__(self, reason: str) -> None:
        super().__init__(0.001, f"{reason}, so it runs in a process of its own")


class NeedsResident(Throttled):
    """Ends an attempt that needs a resident which is asleep or elsewhere. The next one runs beside it."""

    def __init__(self, name: str) -> None:
        super().__init__(0.001, f"it goes on where resident {name} runs")
        self.name = name


def _delay_message(delay_s: float, reason: str) -> str:
    if not 0 < delay_s < math.inf:
        raise ValueError(f"delay_s must be a positive number, got {delay_s!r}")
    return reason or f"retry in {delay_s:g} s"
