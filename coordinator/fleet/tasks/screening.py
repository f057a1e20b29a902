"""Keep load shedding cheap, so that an overloaded cluster has time left for the turns that it accepts.

Once an owner has refused a turn, the router *screens* the next ones of that task: it asks each worker about many at a
time, and submits only those that have a chance. That takes a third of the CPU time of a refused submission.

Invariant: only a turn's owner refuses it. If the owner does not answer, the turn is submitted as usual.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from cachetools import TTLCache

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.errors import TooBusy
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.fleet.tasks.model import BATCH_TASKS_MAX, RETRY_AFTER_S_MIN

SCREENING_S = 3.0
"""How long after a TooBusy refusal the router asks owners about that task's turns before it submits them."""
BATCH_S = 0.1
EARLY_RETRY_HOLD_S = 5.0
"""How long the next refusal is delayed for a user who retries too soon, so that retries cannot keep a worker busy."""
REMEMBERED_MAX = 10_000

Ask = Callable[[list[TaskSubmission]], Awaitable[list[TooBusy | None]]]
"""A function that asks one worker whether it would admit some turns. It returns TooBusy or None for each."""
Hold = Callable[[float], Awaitable[None]]
"""A function that delays a refusal for at most this many seconds."""


class _Kind(NamedTuple):
    """The task name and priority class by which refusals are tracked, so they delay no others, like phone calls."""

    task: str
    priority: int


class _Question(NamedTuple):
    turn: TaskSubmission
    refusal: asyncio.Future[TooBusy | None]


class Screening:
    """Tracks one router's recent TooBusy refusals, and asks owners in batches whether they would admit new turns."""

    def __init__(self, ask: Ask, background: BackgroundTasks) -> None:
        self._ask = ask
        self._background = background
        self._refused_kinds = TTLCache[_Kind, bool](REMEMBERED_MAX, SCREENING_S, timer=_now_s)
        self._refused_users = TTLCache[str, bool](REMEMBERED_MAX, RETRY_AFTER_S_MIN, timer=_now_s)
        self._batches: dict[str, list[_Question]] = {}
        """The turns that wait for the next batched admission check, by the address of their owner."""

    def applies_to(self, turn: TaskSubmission) -> bool:
        """Return whether a turn must pass `screen`, because its task and class have a recent refusal."""
        return _kind_of(turn) in self._refused_kinds

    async def screen(self, turn: TaskSubmission, address: str) -> TooBusy | None:
        """Return a turn's refusal, or None if it should be submitted to the worker at `address`."""
        if address not in self._batches:
            self._batches[address] = []
            self._background.spawn(self._send_batch(address))
        if len(self._batches[address]) == BATCH_TASKS_MAX:
            return None
        question = _Question(turn, asyncio.get_running_loop().create_future())
        self._batches[address].append(question)
        return await question.refusal

    async def _send_batch(self, address: str) -> None:
        await asyncio.sleep(BATCH_S)
        questions = self._batches.pop(address)
        refusals = await self._ask([each.turn for each in questions])
        for question, refusal in zip(questions, refusals, strict=True):
            if not question.refusal.cancelled():
                question.refusal.set_result(refusal)

    def is_early_retry(self, turn: TaskSubmission) -> bool:
        """Return whether a turn's user has just been refused."""
        return turn.user in self._refused_users

    async def on_refused(self, turn: TaskSubmission, *, is_early_retry: bool, left_s: float, hold: Hold) -> None:
        """Record a turn's refusal. Hold that of an early retry, for at most the caller's remaining time `left_s`."""
        self._refused_kinds[_kind_of(turn)] = True
        if is_early_retry:
            await hold(min(EARLY_RETRY_HOLD_S, left_s))
        if turn.user:  # Callers without a user cannot be told apart.
            self._refused_users[turn.user] = True


def _kind_of(turn: TaskSubmission) -> _Kind:
    return _Kind(turn.name, turn.priority)


def _now_s() -> float:
    return asyncio.get_running_loop().time()
