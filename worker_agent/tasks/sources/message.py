"""The format of a producer's message, and of its dead letter. Pure."""

from __future__ import annotations

from typing import Annotated

from msgspec import DecodeError, Meta, Raw, Struct, json

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.config.sections.tasks import SourceSettings
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks import model
from worker_agent.tasks.sources.broker import MESSAGE_BYTES_MAX

_Name = Annotated[str, Meta(min_length=1, max_length=200)]
_Word = Annotated[str, Meta(max_length=20)]
REASON_CHARS_MAX = 1_000


class _Message(Struct, forbid_unknown_fields=True):
    """It has no `deadline_s`, which would not count the time spent in the broker."""

    id: _Name
    task: _Name
    user: Annotated[str, Meta(min_length=1)]
    arguments: Raw = Raw(b"{}")
    """Only scanned. Building its objects could hold the GIL, which the shards need too, for 100 ms per message."""
    priority: _Word = ""
    delay_s: float = 0
    timeout_s: float = 0
    attempts_max: Annotated[int, Meta(ge=0, le=1_000)] = 0
    on_busy: _Word = ""


def parse_message(body: bytes, source: SourceSettings) -> TaskSubmission:
    """Return a message's submission, within the source's rights. The submission path validates the rest.

    Raises:
        InvalidRequest: The message is malformed or too large.
        Forbidden: The source may not submit it.
    """
    if len(body) > MESSAGE_BYTES_MAX:
        raise PayloadTooLarge(f"the message exceeds {MESSAGE_BYTES_MAX} bytes; store the data as a blob, pass its name")
    try:
        message = json.decode(body, type=_Message)
        arguments = bytes(message.arguments).decode()
    except (DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidRequest(f"invalid message: {error}; send a JSON object with id, task and user") from None
    priority = model.parse_priority(message.priority)
    scope = Scope(tasks=frozenset(source.tasks), priority_max=source.priority_max)
    scope.check(message.user, message.task, message.priority.upper())
    return TaskSubmission(
        name=message.task,
        user=message.user,
        arguments=arguments,
        # No token may use this prefix, and a source's name has no slash, so nobody else can take the key.
        idempotency_key=f"{SYSTEM_PREFIX}sources/{source.name}/{message.id}",
        priority=priority,
        priority_max=model.parse_priority(source.priority_max),
        delay_s=message.delay_s,
        timeout_s=message.timeout_s,
        attempts_max=message.attempts_max,
        on_busy=model.parse_on_busy(message.on_busy),
    )


def dead_letter(body: bytes, reason: str) -> bytes:
    """Return the JSON object that reports a refused message."""
    return json.encode({"reason": reason[:REASON_CHARS_MAX], "message": body.decode(errors="replace")})
