"""`ctx.state`: the user's replicated state."""

from __future__ import annotations

import json
from functools import partial
from typing import Any

from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge
from coordinator.common.model.keys import SYSTEM_PREFIX, check_key
from coordinator.features.blobs.reference import REFERENCE_CHARS_MAX, ROW_INLINE_BYTES_MAX
from coordinator.features.blobs.transfer import load_value
from worker_agent.sdk.blocking import BlockingView, blocking
from worker_agent.sdk.payloads import encode
from worker_agent.sdk.replay import Replay
from worker_agent.sdk.runtime import Changes, ReadState, Runtime
from worker_agent.sdk.values import TaskBlobs

WRITE_KEYS_MAX = 900
WRITE_BYTES_MAX = 6 << 20
"""A task's state changes must fit one atomic write."""


class State:
    """The user's replicated state, as JSON values. Changes commit together, exactly once, if the task succeeds."""

    def __init__(self, user: str, runtime: Runtime, replay: Replay, value_bytes_max: int) -> None:
        self._replay = replay
        self._user = user
        self._runtime = runtime
        self._value_bytes_max = value_bytes_max

    async def get(self, key: str, default: Any = None) -> Any:
        """Return a copy of a value, including this task's own changes, or `default` if the key does not exist."""
        self._check(key)
        if key in (writes := self._replay.changes.writes):
            text = writes[key]
        else:
            text = await self._replay.read(key, partial(self._runtime.call, ReadState(key)))
        text = text and await load_value(TaskBlobs(self._runtime), text)
        try:
            return default if text is None else json.loads(text)
        except ValueError as error:
            raise InvalidRequest(f"state key {key!r} does not hold JSON ({error}); overwrite or delete it") from None

    async def put(self, key: str, value: Any) -> None:
        """Set a value. If this task read the key and another writer changes it first, the task runs again."""
        self._write(key, encode(value, f"the value of state key {key!r}", self._value_bytes_max))

    async def delete(self, key: str) -> None:
        """Delete a key. A missing key is not an error."""
        self._write(key, None)

    def _write(self, key: str, text: str | None) -> None:
        self._check(key)
        if step := self._replay.step_name:
            raise InvalidRequest(f"step {step!r} changes ctx.state, but a retry would skip it; write after the step")
        add_write(self._replay.changes, key, text)

    def _check(self, key: str) -> None:
        if not self._user:
            raise InvalidRequest("ctx.state needs a user; submit the task with one")
        check_key(key)
        if key.startswith(SYSTEM_PREFIX):
            raise InvalidRequest(f"state key {key!r} is reserved; use one that does not start with {SYSTEM_PREFIX!r}")


def add_write(changes: Changes, key: str, text: str | None) -> None:
    """Add a put or a deletion to uncommitted changes. Raises PayloadTooLarge if they would not fit one write."""
    writes = changes.writes
    size = changes.size_bytes + _size(key, text) - (_size(key, writes[key]) if key in writes else 0)
    if size > WRITE_BYTES_MAX or len(writes) + (key not in writes) > WRITE_KEYS_MAX:
        raise PayloadTooLarge(
            f"with state key {key!r}, the task changes more than {WRITE_KEYS_MAX} keys or {WRITE_BYTES_MAX} bytes; "
            "divide the work among several tasks"
        )
    writes[key], changes.size_bytes = text, size


def _size(key: str, text: str | None) -> int:
    size_bytes = len((text or "").encode())
    return len(key.encode()) + (size_bytes if size_bytes <= ROW_INLINE_BYTES_MAX else REFERENCE_CHARS_MAX)


class BlockingState(BlockingView[State]):
    """The blocking form of `State`."""

    get = blocking(State.get)
    put = blocking(State.put)
    delete = blocking(State.delete)
