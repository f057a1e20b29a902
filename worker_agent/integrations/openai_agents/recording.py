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
from worker_agent.integrations.openai_agents.answers import Answer, Arguments, Kind
from worker_agent.integrations.openai_agents.runner_call import RunnerCall, current_call
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.values.payloads import ANY_TYPE
from worker_agent.sdk.adapter import Adapter
from worker_agent.sdk.internals import Internals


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


class Recorded:
    """Takes the place of a callback. Outside a durable run it only calls that, and it has the callback's attributes."""

    def __init__(self, function: Callable[..., Any], kind: Kind, label: str) -> None:
        self.__wrapped__ = function
        self._kind = kind
        self._label = label

    def __getattr__(self, name: str) -> Any:
        if name == "__wrapped__" or (name.startswith("__") and name not in ("__name__", "__qualname__")):
            raise AttributeError(name)  # `copy` and `pickle` must find this object's own methods.
        return getattr(self.__wrapped__, name)

    def __call__(self, *arguments: Any) -> Any:
        """Return the callback's result. In a durable run, return an awaitable for it."""
        current = current_call.get()
        return self._answer(current, arguments) if current else self.__wrapped__(*arguments)

    async def _answer(self, current: RunnerCall, arguments: Arguments) -> Any:
        replay = Internals(current.ctx).replay
        scope = replay.scope
        is_divided = scope.name_part not in (None, _note_use_of_ctx)
        if scope.is_covered or scope.transaction or is_divided:  # No replay has to take the same way through these.
            return await self._call(arguments)
        scope.name_part = _note_use_of_ctx
        question = self._question(arguments)
        name = scope.next_path("c" + digest([current.token, self._label, question])[:16])

        stored = await replay.recall(name)
        if stored:
            record = _Record(*stored)
            result = await self._replay(record, arguments)
        else:
            usage = _Usage()
            before = snapshot.snapshot(current.context)
            try:
                with setting(_usages, (*_usages.get(), usage)):
                    result = await self._call(arguments)
            except Exception:
                if self._kind.is_no_on_error and not usage.has_used_ctx:
                    replay.remember(name, _Record(False, _store(None), runs_again=False))
                raise
            answer = self._split(result, arguments)
            if not answer:
                return result
            value_json = _store(answer.value)
            has_changed = bool(snapshot.changes_since(before)) or self._question(arguments) != question
            record = _Record(answer.decision, value_json, usage.has_used_ctx or has_changed or value_json is None)
            replay.remember(name, record)

        if self._kind.stops_run(record.decision):
            # A read returns in its recorded order. So a replay first reaches the calls that this answer has cancelled.
            await Adapter(current.ctx).read(f"{self._label} has tripped", _yes)
        return result

    async def _replay(self, record: _Record, arguments: Arguments) -> Any:
        """Return the result that a record stands for."""
        value = None
        if record.runs_again:
            answer = self._split(await self._call(arguments), arguments)
            value = answer.value if answer else None
        if record.value_json is not None:
            value = ANY_TYPE.decode(record.value_json)
        return self._kind.join(Answer(record.decision, value), arguments)

    async def _call(self, arguments: Arguments) -> Any:
        result = self.__wrapped__(*arguments)
        return await result if inspect.isawaitable(result) else result

    def _question(self, arguments: Arguments) -> str:
        return digest(_to_json(self._kind.question(*arguments)))

    def _split(self, result: Any, arguments: Arguments) -> Answer | None:
        answer = self._kind.split(result, arguments)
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
