"""Record what a callback of the app decides, so that a replay takes the same way even if the app's data has changed.

1. An answer is a journal value, and not a step. So it costs no write, a deployment may add or remove a callback, and a
   task whose journal has no answer just calls the callback.
2. A replay skips a callback that has only answered. One that has used `ctx`, or changed the run's context or its own
   arguments, is handler code. It runs again so that those calls and changes are repeated, and its first answer stands.
3. An exception is not recorded, so that a retry or a redrive asks again.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NamedTuple

from pydantic_core import to_jsonable_python

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.variables import setting
from coordinator.features.blobs.reference import VALUE_BYTES_MAX
from worker_agent.integrations.common import snapshot
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.values.payloads import ANY_TYPE
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals

Arguments = tuple[Any, ...]


class Answer(NamedTuple):
    """What a callback has returned, in two parts."""

    decision: Any
    """Plain JSON."""
    value: Any = None
    """The app's own object, such as a guardrail's `output_info`."""


@dataclass(frozen=True, kw_only=True)
class Kind:
    """A kind of callback."""

    question: Callable[..., object]
    """Returns what a call is about, from its arguments. A recorded answer holds only for the same question."""
    split: Callable[[Any, Arguments], Answer | None]
    """Returns the parts of a result, or None if it cannot be restored, as when it has the wrong type."""
    join: Callable[[Answer, Arguments], Any]
    stops_run: Callable[[Any], bool] = lambda _: False
    """Tells from a decision whether the framework cancels the calls that run beside the callback."""
    is_no_on_error: bool = False
    """Whether the framework takes an exception for a no, and goes on."""
    stores_value: bool = True
    """If false, a callback that has returned a value runs again to supply it."""


def yes_or_no(question: Callable[..., object], *, is_no_on_error: bool = False) -> Kind:
    """Return the kind of a predicate."""
    return Kind(
        question=question,
        split=lambda result, _: Answer(bool(result)),
        join=lambda answer, _: answer.decision,
        is_no_on_error=is_no_on_error,
    )


class _Record(NamedTuple):
    """What the journal has of one call, as a list."""

    decision: Any
    value_json: str | None
    """None if the value cannot be stored. The callback then runs again to supply it."""
    runs_again: bool


@dataclass
class _Usage:
    has_used_ctx: bool = False


_usages: ContextVar[tuple[_Usage, ...]] = ContextVar("running callbacks", default=())


def _note_use_of_ctx() -> str:
    """Serve as a scope's `name_part`, which every `ctx` call in that scope consults. It names no part."""
    for usage in _usages.get():
        usage.has_used_ctx = True
    return ""


class Run(NamedTuple):
    """The run of an agent in which a callback is called."""

    ctx: Context
    token: str
    """See `steps.draw_token`."""
    shared: object
    """The app's objects that the callback may change."""


@dataclass(frozen=True)
class Callback:
    """A function of the app whose answers are recorded."""

    function: Callable[..., Any]
    kind: Kind
    label: str
    """Tells it from the run's other callbacks, also after a deployment."""
    is_handler_code: bool = False
    """Whether it runs in every replay, because it may keep state of its own."""

    async def answer(self, run: Run, arguments: Arguments) -> Any:
        """Return the recorded result of this call, or else call the function and record its result."""
        replay = Internals(run.ctx).replay
        scope = replay.scope
        is_divided = scope.name_part not in (None, _note_use_of_ctx)
        if scope.is_covered or scope.transaction or is_divided:  # No replay has to take the same way through these.
            return await self._call(arguments)
        scope.name_part = _note_use_of_ctx
        question = self._question(arguments)
        name = scope.next_path("c" + digest([run.token, self.label, question])[:16])

        stored = await replay.recall(name)
        if stored:
            record = _Record(*stored)
            result = await self._replay(record, arguments)
        else:
            usage = _Usage()
            before = snapshot.snapshot(run.shared)
            try:
                with setting(_usages, (*_usages.get(), usage)):
                    result = await self._call(arguments)
            except Exception:
                if self.kind.is_no_on_error and not usage.has_used_ctx:
                    replay.remember(name, _Record(False, _store(None), runs_again=False))
                raise
            answer = self._split(result, arguments)
            if not answer:
                return result
            value_json = _store(answer.value) if self.kind.stores_value or answer.value is None else None
            has_changed = bool(snapshot.changes_since(before)) or self._question(arguments) != question
            record = _Record(answer.decision, value_json, usage.has_used_ctx or has_changed or value_json is None)
            replay.remember(name, record)

        if self.kind.stops_run(record.decision):
            # A read returns in its recorded order. So a replay first reaches the calls that this answer has cancelled.
            await Adapter(run.ctx).read(f"{self.label} has tripped", _yes)
        return result

    async def _replay(self, record: _Record, arguments: Arguments) -> Any:
        """Return the result that a record stands for."""
        value = None
        if record.runs_again or self.is_handler_code:
            answer = self._split(await self._call(arguments), arguments)
            value = answer.value if answer else None
        if record.value_json is not None:
            value = ANY_TYPE.decode(record.value_json)
        return self.kind.join(Answer(record.decision, value), arguments)

    async def _call(self, arguments: Arguments) -> Any:
        result = self.function(*arguments)
        return await result if inspect.isawaitable(result) else result

    def _question(self, arguments: Arguments) -> str:
        return digest(_to_json(self.kind.question(*arguments)))

    def _split(self, result: Any, arguments: Arguments) -> Answer | None:
        answer = self.kind.split(result, arguments)
        return Answer(_to_json(answer.decision), answer.value) if answer else None


def _to_json(value: object) -> Any:
    try:
        return to_jsonable_python(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings")
    except ValueError:  # It has a cycle, or a key that JSON lacks.
        return str(value)


def _store(value: object) -> str | None:
    """Return the JSON from which a value is restored with its types, or None if there is none."""
    with suppress(InvalidRequest):
        text, _ = ANY_TYPE.store(value, "a callback's answer", VALUE_BYTES_MAX)
        return text
    return None


async def _yes() -> bool:
    return True
