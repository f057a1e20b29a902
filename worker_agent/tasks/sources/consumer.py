"""Turn a source's messages into tasks, one *window* (a batch of the oldest unsettled messages) at a time.

1. A message is settled only once its task is committed, or it is refused for good. Any other outcome leaves it in the
   window. Its id is an idempotency key, so submitting it again is safe.
2. A window starts at the broker's oldest unsettled message. In it, each submission names the previous one of its user
   (`after_nonce`), and becomes a task only together with that one. So no task overtakes an unsettled message of its
   user, although the whole window is one batch.

Both also hold while a deposed consumer still runs, so there is no fence.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.config.sections.tasks import SourceSettings
from coordinator.common.model.errors import (
    CoordinatorError,
    Forbidden,
    InvalidRequest,
    QueueFull,
    QuotaExceeded,
    UnknownTask,
)
from coordinator.common.runtime.threads import in_thread
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.tasks.sources.broker import Delivery, Settlement
from worker_agent.tasks.sources.message import dead_letter, parse_message


@dataclass(slots=True)
class _Pending:
    submission: TaskSubmission
    delay: str = ""
    """Why it was not accepted yet, if it was its user's first message in the window."""


class Consumer:
    """Submits or dead-letters each message. It remembers only the last window."""

    def __init__(self, source: SourceSettings, router: TaskRouter) -> None:
        self._source = source
        self._router = router
        self._known: dict[bytes, _Pending | bytes] = {}
        """By body, the parsed message or its dead letter."""
        self.delay = ""
        """Why a message of the last window has to wait, or ""."""

    async def submit(self, window: Sequence[Delivery]) -> list[Settlement]:
        """Return the messages to settle. Raises CoordinatorError in an outage."""
        self._known = await in_thread(self._parse, [each.body for each in window])
        settled: list[Settlement] = []
        valid: list[tuple[Delivery, _Pending]] = []
        for delivery in window:
            parsed = self._known[delivery.body]
            if isinstance(parsed, bytes):
                settled.append(Settlement(delivery, dead_letter=parsed))
            else:
                valid.append((delivery, parsed))

        chained = _chain([pending for _, pending in valid])
        outcomes = await self._router.submit_many(list(chained.values()))
        self.delay = ""
        refused: list[tuple[Delivery, str]] = []
        for (index, submission), outcome in zip(chained.items(), outcomes, strict=True):
            delivery, pending = valid[index]
            if not isinstance(outcome, CoordinatorError):
                settled.append(Settlement(delivery))
            elif _is_final(outcome):
                refused.append((delivery, str(outcome)))
            else:
                if not isinstance(outcome, QuotaExceeded | UnknownTask):
                    # It has been charged. The retries in an overload must not use up the user's quota.
                    pending.submission.is_counted = True
                if not submission.after_nonce:  # The user's later messages only report that they are out of order.
                    pending.delay = str(outcome)
                    self.delay = pending.delay
        if refused:
            settled += await in_thread(_as_dead_letters, refused)
        for each in settled:  # A copy that arrives later is a new submission.
            self._known.pop(each.delivery.body, None)
        return settled

    def _parse(self, bodies: Sequence[bytes]) -> dict[bytes, _Pending | bytes]:
        parsed: dict[bytes, _Pending | bytes] = {}
        for body in bodies:
            try:
                parsed[body] = self._known.get(body) or _Pending(parse_message(body, self._source))
            except (InvalidRequest, Forbidden) as error:
                parsed[body] = dead_letter(body, str(error))
        return parsed


def _chain(window: Sequence[_Pending]) -> dict[int, TaskSubmission]:
    """Return the submissions to send, by position. Leave out those that would only be refused as out of order."""
    chained: dict[int, TaskSubmission] = {}
    last_nonces: dict[str, str] = {}
    delayed_users: set[str] = set()
    for index, pending in enumerate(window):
        user = pending.submission.user
        if user in delayed_users:
            continue
        submission = copy(pending.submission)
        submission.nonce = secrets.token_hex(8)
        submission.after_nonce = last_nonces.get(user, "")
        chained[index] = submission
        if user:  # Tasks without a user have no order.
            last_nonces[user] = submission.nonce
        if pending.delay:
            delayed_users.add(user)
    return chained


def _as_dead_letters(refused: Sequence[tuple[Delivery, str]]) -> list[Settlement]:
    return [Settlement(delivery, dead_letter(delivery.body, reason)) for delivery, reason in refused]


def _is_final(error: CoordinatorError) -> bool:
    if isinstance(error, QueueFull | QuotaExceeded):
        return error.is_user_limit  # Waiting until one user has room would hold up all the others.
    # UnknownTask is not final: the operator has listed the task, so its app has probably not started yet.
    return isinstance(error, InvalidRequest | Forbidden) and not isinstance(error, UnknownTask)
