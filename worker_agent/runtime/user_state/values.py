"""Read and change the state keys that hold a JSON value. The caller has checked the key."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.logs import holds_log
from coordinator.features.blobs.transfer import load_value
from coordinator.fleet.tasks.unset_fields import load_with_unset
from worker_agent.common.protocol.requests import ReadState, Runtime
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.changes import add_write
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.values.payloads import encode, refuse_stringified


def encode_value(key: str, value: Any) -> str:
    """Return a value as JSON. Raises InvalidRequest if it has no JSON form, or would come back as something else."""
    subject = f"the value of state key {key!r}"
    text = encode(value, subject, is_typed=True)
    is_stringified = text.startswith('"') and not isinstance(value, str)
    if is_stringified:
        kind = type(value).__name__
        raise InvalidRequest(
            f"the {kind} for state key {key!r} would come back as a string; put it as a string or in a "
            f"dataclass, and read it with a type, as in ctx.state.get({key!r}, type={kind})"
        )
    refuse_stringified(value, subject)
    return text


async def read_value(
    replay: Replay, runtime: Runtime, key: str, *, default: Any, decode: Callable[[str], Any] | None = None
) -> Any:
    """Return a key's uncommitted value, or else its committed one. Without `decode`, it is plain JSON."""
    changes = replay.changes
    if key in changes.logs:
        raise holds_log(key)
    replay.reads.note_get(key)
    if key in changes.writes:
        text = changes.writes[key]
    else:
        text = await replay.read(key, partial(runtime.call, ReadState(key)))
    if text is None:
        return default

    text = await load_value(TaskBlobs(runtime), text)  # A large value is only the reference of a blob so far.
    replay.admit(text)
    if decode:
        return decode(text)
    try:
        return load_with_unset(text)
    except ValueError as error:
        raise InvalidRequest(f"state key {key!r} does not hold JSON ({error}); overwrite or delete it") from None


def put_value(replay: Replay, key: str, text: str) -> None:
    """Add a put to the uncommitted changes."""
    refuse_in_step(replay)
    changes = replay.changes
    if key in changes.logs:
        raise holds_log(key)
    add_write(changes, key, text)


def delete_key(replay: Replay, key: str) -> None:
    """Add the deletion of a value or a log to the uncommitted changes."""
    refuse_in_step(replay)
    changes = replay.changes
    add_write(changes, key, None)
    changes.deleted[key] = None
    # A commit deletes a key before it changes its log, so the earlier appends would outlive the deletion.
    log_change = changes.logs.pop(key, None)
    if log_change:
        changes.size_bytes -= sum(len(text.encode()) for text in log_change.values)


def refuse_in_step(replay: Replay) -> None:
    """Refuse a change inside a step that is no transaction. A replay skips the step, and would lose the change."""
    replay.refuse_change_in_step("changes ctx.state")
