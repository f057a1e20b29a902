"""Read state values with a type, and write them back without losing a field that the type lacks.

The invariant: once a task has read a key with a type, its writes of that key keep the leftover fields, until it deletes
the key. A replay skips a finished step, so what a step has read is kept in the journal.
"""

from __future__ import annotations

import json
from typing import Any

import msgspec
from pydantic import PydanticUserError

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.unset_lists import split_unset
from coordinator.features.blobs.reference import check_value_size
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.unset_fields import find_unset, load_with_unset, with_unset
from worker_agent.common.protocol.requests import Invocation
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.user_state.leftovers import Origin, TypedRead, UnclearOrigin, find_unwritten_keys
from worker_agent.runtime.values.field_changes import RenamedField, UnreadableValue, find_leftovers
from worker_agent.runtime.values.payloads import decoder, find_rename, first_problem, reads_classes, reads_typed_dicts


class TypedValues:
    """Decodes and encodes one attempt's state values, and remembers the leftover fields in between."""

    def __init__(self, invocation: Invocation, replay: Replay) -> None:
        self._cluster_version = invocation.current_cluster_version
        self._replay = replay
        self._may_pause = invocation.is_strict
        """A task from before the upgrade keeps leftover fields too, but goes on after a rename."""
        self._reads: dict[str, dict[str, TypedRead | None]] = {}
        """By key and type, the last read, or None if it had no leftover fields."""
        self._deleted: set[str] = set()
        self._whole: dict[str, object] = {}
        """By key, the last value that was read without a type after a typed read. It is written as it is."""

    def note_whole(self, key: str, value: object) -> None:
        """Take note of a value that was read without a type. A field that the handler removes from it stays removed."""
        if key in self._reads:
            self._whole[key] = value

    def decode(self, key: str, joined: str, hint: Any) -> Any:
        """Return a key's value as a type. Raises InvalidRequest, or pauses the task."""
        value = self._validate(key, joined, hint)
        if not reads_classes(hint):
            return value
        leftovers = list(find_leftovers(value, load_with_unset(joined)))
        if reads_typed_dicts(hint):
            leftovers += find_unwritten_keys(value)
        if self._may_pause:
            try:
                for each in leftovers:
                    each.check()
            except RenamedField as error:
                self._replay.fail(NonDeterministic(error.difference, detail=f"state key {key!r}"))
        read = TypedRead.of(value, leftovers) if leftovers else None
        self._reads.setdefault(key, {})[repr(hint)] = read
        self._record(key)
        return value

    def _validate(self, key: str, joined: str, hint: Any) -> Any:
        try:
            decode = decoder(hint)
        except NameError, TypeError, PydanticUserError:
            message = f"cannot read state key {key!r} as {hint!r}; pass a type that pydantic knows"
            raise InvalidRequest(message) from None
        try:
            return load_with_unset(joined, decode)
        except ValueError as error:
            problem = first_problem(error)
        subject = f"state key {key!r} does not fit {hint!r}"
        rename = find_rename(hint, split_unset(joined)[0])
        if rename is None:
            raise InvalidRequest(f"{subject} ({problem}); read it without a type, or overwrite it")
        raise UnreadableValue(subject, rename.summary, rename.advice)

    async def complete(self, key: str, value: Any, text: str) -> str:
        """Return what to store for a value with the JSON `text`: that, its leftover fields, and its unset ones."""
        unset = find_unset(value)
        reads = await self._reads_of(key) if self._reads or self._replay.journal.values else []
        if reads:
            plain = json.loads(text)
            is_whole = value is self._whole.get(key)
            try:
                for read in reads:
                    read.restore(value, plain, unset, fills_dicts=not is_whole, is_strict=self._may_pause)
            except UnclearOrigin as error:
                self._replay.fail(NonDeterministic(error.difference, detail=f"state key {key!r}"))
            text = to_json(plain)
            check_value_size(len(text.encode()), f"the value of state key {key!r}")
        return with_unset(text, unset, self._cluster_version)

    def forget(self, key: str) -> None:
        """Drop the leftover fields of a key that has been deleted."""
        self._reads.pop(key, None)
        self._deleted.add(key)
        self._record(key)

    async def _reads_of(self, key: str) -> list[TypedRead]:
        recorded = None if key in self._deleted else await self._replay.recall(_entry_name(key))
        origins = msgspec.convert(recorded or {}, dict[str, list[Origin]])
        reads = {hint: TypedRead(each) for hint, each in origins.items()} | self._reads.get(key, {})
        return [each for each in reads.values() if each]

    def _record(self, key: str) -> None:
        if not self._replay.scope.step:
            return
        origins = {hint: read.origins for hint, read in self._reads.get(key, {}).items() if read}
        if origins or _entry_name(key) in self._replay.journal.values:
            self._replay.remember(_entry_name(key), msgspec.to_builtins(origins))


def _entry_name(key: str) -> str:
    return f"leftovers {digest(key)}"
