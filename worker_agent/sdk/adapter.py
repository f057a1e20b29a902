"""`Adapter`: what an adapter for an agent framework needs of a task, beyond the public methods of `ctx`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, Literal, NoReturn

from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX
from worker_agent.sdk.context import Context
from worker_agent.sdk.errors import PermanentError
from worker_agent.sdk.payloads import ResultType, encode
from worker_agent.sdk.replay.calls import acts_for_handler
from worker_agent.sdk.replay.identity import Identity, digest
from worker_agent.sdk.replay.journal import Role
from worker_agent.sdk.steps import Step, run_step

Appends = Mapping[str, Sequence[Any]]
"""Entries for logs of the user's state, by key. Each has up to 1 MiB as JSON, and all together 6 MiB."""
_ROLES: dict[str, Role] = {"tool": "effect", "model": "model", "bookkeeping": "bookkeeping"}


class Adapter:
    """Runs a framework's callbacks as steps of a task. It has no state, so create one wherever it is needed.

    Raises:
        PermanentError: `ctx` is not the async form of the context, or this is not the handler's event loop.
    """

    def __init__(self, ctx: Context) -> None:
        if not isinstance(ctx, Context) or ctx._loop is not asyncio.get_running_loop():
            raise PermanentError("an agent needs an async handler; declare the task with `async def`, and await it")
        self.ctx = ctx
        self._replay = ctx._replay

    @property
    def step_name(self) -> str:
        """The name of the step that the current code runs in, or ""."""
        return self._replay.step_name

    @property
    def is_behind(self) -> bool:
        """Whether the handler is repeating code that precedes its last commit point."""
        return self._replay.is_behind

    async def step(
        self,
        name: str | Step,
        place: object,
        body: Callable[[], Awaitable[Any]],
        *,
        role: Literal["tool", "model", "bookkeeping"],
        appends: Callable[[Any], Appends] | None = None,
    ) -> Any:
        """Run `body` as a step, and return its result as plain JSON.

        Args:
            name: The step's name, or a `Step` with its options.
            place: A JSON value that identifies the call together with its name. It must be the same in every attempt.
            body: What to run. Its identity plays no part.
            role: A newer message does not cut off a "tool". A "model" has no effect, so it starts again after a
                timeout. "bookkeeping" is no progress, and keeps no earlier failure from being tried again.
            appends: Turns the result into log entries. They are stored in the write that records the step, so they
                outlast a cancellation, and a replay does not repeat them. They do not wait for the handler's own
                changes to the same key, such as a deletion.
        """
        ctx, logs = self.ctx, appends and (lambda result: _encode(appends(result)))
        if isinstance(name, Step):
            name, body = name.name, partial(run_step, self._replay, name, body)
        identity = Identity(name, digest([name, place]), role=_ROLES[role])
        is_tool = role == "tool"
        async with ctx._inbox.uninterrupted() if is_tool else nullcontext(), ctx._inbox.step(is_tool or bool(appends)):
            return await self._replay.step(identity, body, ResultType(), may_change_files=True, appends=logs)

    async def note(self, topic: str, number: int, name: str, text: str, appends: Appends | None = None) -> None:
        """Record the progress of a running step, such as a checkpoint. A replay need not repeat this call.

        Args:
            topic: Groups the notes, and must be unique within the task.
            number: Counts the notes on the topic, from 0.
            name: Shown in the task's history.
            text: JSON of any size.
            appends: Log entries to store in the same write; see `step`.
        """
        await self._replay.note(topic, number, name, text, _encode(appends or {}))

    async def notes(self, topic: str) -> list[str]:
        """Return the notes of earlier attempts.

        Args:
            topic: As given to `note`.
        """
        return await self._replay.notes(topic)

    def divide(self, name_part: Callable[[], str], kept_output: list[int]) -> Callable[[str], list[int]]:
        """Split the running step, which resumes from its notes, into named parts that count their calls separately.

        The framework's checkpoints cover the calls in these parts, so a replay need not repeat them.

        Args:
            name_part: Returns the name of the part that the current code belongs to, or "".
            kept_output: The output of the parts that earlier attempts have finished.

        Returns:
            A function that ends the parts whose names have a prefix, and returns their output for a note.
        """
        return self._replay.divide(name_part, kept_output)

    def working(self, name: str, *, role: Literal["tool", "model"]) -> AbstractAsyncContextManager[None]:
        """Count a block that ends with a note as a step in flight.

        A worker that is stopping lets it finish, and enters no new one. If a "tool" outlasts the task's `timeout_s`,
        the task fails instead of starting it again.

        Args:
            name: Shown in errors.
            role: See `step`.
        """
        return self._replay.working(name, _ROLES[role])

    @contextmanager
    def acting_for_handler(self) -> Iterator[None]:
        """Let the block wait, and commit, as the handler's own asyncio task would."""
        token = acts_for_handler.set(True)
        try:
            yield
        finally:
            acts_for_handler.reset(token)

    def retract_output(self) -> None:
        """Retract what the running step has emitted so far."""
        self._replay.retract_step()

    def admit(self, text: str) -> str:
        """Count stored JSON before decoding it, so that a task with very much gets a process of its own.

        Args:
            text: The JSON, which is returned.
        """
        return self._replay.admit(text)

    def fail(self, error: Exception) -> NoReturn:
        """Raise an error that ends the attempt, even if the framework catches it.

        Args:
            error: The error. `NonDeterministic` pauses the task.
        """
        self._replay.fail(error)


def _encode(appends: Appends) -> dict[str, list[str]]:
    return {
        key: [encode(each, f"an entry of log {key!r}", ROW_INLINE_BYTES_MAX) for each in values]
        for key, values in appends.items()
        if values
    }
