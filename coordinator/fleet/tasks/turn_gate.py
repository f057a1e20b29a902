"""Apply the throttle (throttle.py) to one router's turns: exempt repeats, report refusals, and hold early retries.

Invariant: a router refuses turns only while their owners accept its reports, so every refusal counts as demand.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from cachetools import FIFOCache, TTLCache

from coordinator.api.v1.task_pb2 import ReportRefusalsRequest, SubmitOutcome, TaskCredential, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, TooBusy
from coordinator.common.model.keys import key_hash
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.throttle import Permit, Throttle, TurnKind

REPORT_S = 0.5
"""How long refusals are collected for one report."""
KEYS_MAX = 20_000
"""How many idempotency keys are remembered. At 100 submissions a second, that is those of the last three minutes."""
REFUSED_USERS_MAX = 10_000

Hold = Callable[[float], Awaitable[None]]
"""A function that delays a refusal for at most this many seconds."""
SendReport = Callable[[ReportRefusalsRequest], Awaitable[None]]


@dataclass(slots=True, kw_only=True)
class Passage:
    """One turn's way through the gate, from before it is prepared until its outcome is known."""

    user: str
    key: int | None
    """The hash of its idempotency key, if it has one."""
    is_early_retry: bool
    """Whether its user had just been refused when it arrived."""
    permit: Permit | None = None
    """None if it is exempt or refused."""
    is_open: bool = True


class TurnGate:
    """Decides which turns a router forwards. Call `close` for each passage that `open` returns."""

    def __init__(self, send_report: SendReport, background: BackgroundTasks) -> None:
        self.may_throttle = False
        """Whether the last owner that answered accepts reports. Below cluster version 3, none does."""
        self._send_report = send_report
        self._background = background
        self._throttle = Throttle(_now_s)
        self._keys = FIFOCache[int, bool](KEYS_MAX)
        self._refused_users = TTLCache[str, bool](REFUSED_USERS_MAX, model.RETRY_AFTER_S_MIN, timer=_now_s)
        self._reports: dict[TurnKind, ReportRefusalsRequest] = {}
        """The reports that are being collected."""

    def open(self, turn: TaskSubmission, kind: TurnKind, *, is_exempt: bool) -> Passage:
        """Begin a turn's passage. If the turn is to be refused, the passage is already closed."""
        key = _hash_key(turn)
        passage = Passage(user=turn.user, key=key, is_early_retry=turn.user in self._refused_users)
        if not is_exempt and key not in self._keys:
            passage.permit = self._throttle.request_permit(kind, turn.user)
            passage.is_open = passage.permit is not None
        return passage

    def close(self, passage: Passage, outcome: SubmitOutcome | CoordinatorError | None = None) -> None:
        """End a passage with the owner's answer, or without if the turn was not submitted. Idempotent."""
        if not passage.is_open:
            return
        passage.is_open = False
        may_be_stored = isinstance(outcome, SubmitOutcome) or (outcome is not None and not outcome.DEFINITE)
        if may_be_stored and passage.key is not None:
            self._keys[passage.key] = True
        if passage.permit is None:
            return
        if isinstance(outcome, TooBusy) and self.may_throttle:
            self._throttle.on_refused(passage.permit, is_user_limit=outcome.is_user_limit)
        elif isinstance(outcome, SubmitOutcome) and not outcome.is_duplicate:
            self._throttle.on_accepted(passage.permit)
        else:
            self._throttle.on_unused(passage.permit)

    def remember_key(self, submission: TaskSubmission) -> None:
        """Exempt the repeats of a submission that is no turn. Its caller may repeat it as one, to wait for it."""
        key = _hash_key(submission)
        if key is not None:
            self._keys[key] = True

    def refuse(self, turn: TaskSubmission, kind: TurnKind, credential: TaskCredential | None) -> TooBusy:
        """Add a throttled turn to the next report, and return its error."""
        report = self._reports.get(kind)
        if report is None or len(report.users) == model.BATCH_TASKS_MAX:
            report = ReportRefusalsRequest(
                key_hash=key_hash(model.tenant_of(turn)), name=turn.name, priority=turn.priority, credential=credential
            )
            self._reports[kind] = report
            self._background.spawn(self._report_later(kind, report))
        report.users.append(turn.user)
        retry_after_s = random.uniform(model.RETRY_AFTER_S_MIN, model.RETRY_AFTER_S_MAX)
        # Only the owner knows whether it has accepted this key from another router.
        return TooBusy(model.BUSY_MESSAGE, retry_after_s, is_definite=not turn.idempotency_key)

    async def hold_if_early(self, passage: Passage, hold: Hold, left_s: float) -> None:
        """Note that a turn is refused. If it was an early retry, wait for at most the caller's time `left_s`."""
        if passage.is_early_retry:
            await hold(min(model.EARLY_RETRY_HOLD_S, left_s))
        if passage.user:  # Callers without a user cannot be told apart.
            self._refused_users[passage.user] = True

    async def _report_later(self, kind: TurnKind, report: ReportRefusalsRequest) -> None:
        await asyncio.sleep(REPORT_S)
        if self._reports.get(kind) is report:
            del self._reports[kind]
        await self._send_report(report)


def _hash_key(submission: TaskSubmission) -> int | None:
    if not submission.idempotency_key:
        return None
    return hash((submission.name, submission.user, submission.thread, submission.idempotency_key))


def _now_s() -> float:
    return asyncio.get_running_loop().time()
