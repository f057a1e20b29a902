"""The limits of threads, their rows, and the submission that posts a message. Pure."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Container, Mapping, Sequence
from typing import Any, Literal, TypeAlias

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import Thread, ThreadEvent, ThreadPage, ThreadRewind
from coordinator.common.model.errors import InvalidArguments, InvalidRequest, PayloadTooLarge, RefusalReason, Refused
from coordinator.common.model.keys import CHANNEL_DETAILS_PREFIX, CHANNEL_LINK_PREFIX, THREAD_PREFIX
from coordinator.common.model.options import DAY_S
from coordinator.common.model.scope import Scope
from coordinator.features.blobs.reference import NAME_PREFIX, Reference, parse_reference
from coordinator.fleet.tasks.arguments import arguments_to_json
from coordinator.fleet.tasks.model import find_definition
from coordinator.fleet.tasks.payloads import plain_to_json

MESSAGE_BYTES_MAX = 1 << 20
ATTACHMENTS_MAX = 20
ATTACHMENT_BYTES_MAX = 20 << 20
"""All those of one message."""
OPEN_TURNS_MAX = 100
PAGE_EVENTS_DEFAULT, PAGE_EVENTS_MAX = 100, 1_000
EFFECTS_VERSION_MIN = 3
"""The first cluster version at which tasks' rows and threads' events list effects."""
TITLE_CHARS = 80
"""Of a title that comes from a message."""
TITLE_CHARS_MAX = 200
SUMMARY_ARGUMENTS_CHARS_MAX = 8_000

View: TypeAlias = Literal["all", "visible", "history"]
"""Which events a read returns. See `ThreadRange.view` in thread.proto."""

HEAD, EVENTS, RECENT = (THREAD_PREFIX + name for name in ("head/", "events/", "recent/"))
"""The hidden keys: head/ID has a ThreadRow, events/ID/POSITION a ThreadEvent, and recent/SEQUENCE/ID is empty."""
REWINDS = THREAD_PREFIX + "rewinds/"
"""rewinds/ID has a RewindsRow, once the thread has a rewind, a reset or a refusal."""
ROW_OVERHEAD_BYTES = 64
OWN_PREFIX = "threads/"
MAIN_THREAD = "main"
"""Where a conversation begins unless somebody names a thread."""
PHONE_THREAD = "phone"
"""The thread of a user's calls, and the name of their channel."""
CHANNEL_DEADLINE_S = 7 * DAY_S
"""How long a message to or from a channel is tried."""

_ID = re.compile(r"\w[\w.:@-]{0,127}", re.ASCII)
_MEDIA_TYPE = re.compile(r"[\w.+-]{1,100}/[\w.+-]{1,100}", re.ASCII)


def check_thread_id(thread: object) -> str:
    """Return a thread's id. Raises InvalidRequest unless it is safe in a URL and a key."""
    if not isinstance(thread, str) or not _ID.fullmatch(thread):
        raise InvalidRequest(f"invalid thread id {thread!r:.150}; use 1 to 128 ASCII letters, digits and . _ - : @")
    return thread


def check_title(title: object) -> str:
    """Return a title on one line. Raises InvalidRequest if it is empty or too long."""
    line = " ".join(title.split()) if isinstance(title, str) else ""
    if not 0 < len(line) <= TITLE_CHARS_MAX:
        raise InvalidRequest(f"invalid title {title!r:.100}; use 1 to {TITLE_CHARS_MAX} characters")
    return line.encode(errors="replace").decode()


def check_id(event_id: str) -> None:
    """Raise InvalidRequest unless a caller may give an event this id."""
    if len(event_id) > 128 or not event_id.isprintable():
        raise InvalidRequest(f"invalid message id {event_id[:150]!r}; use up to 128 printable characters")


def new_rewind(position: int, seen: int | None = None) -> ThreadRewind:
    """Return the request to rewind a thread to before the message at a position. Raises InvalidRequest."""
    try:
        return ThreadRewind(position=position, seen=seen)
    except TypeError, ValueError:
        raise InvalidRequest(f"cannot rewind to {position!r:.30} with seen={seen!r:.30}; use positions") from None


def no_message_at(thread: str, position: int) -> InvalidRequest:
    """Return the error for a rewind to a position at which no turn starts."""
    return InvalidRequest(f"thread {thread!r} has no message of the user at position {position}; use that of one")


def message_to_repeat(page: ThreadPage, position: int) -> ThreadEvent:
    """Return a page's message at a position, as it was posted. Raises InvalidRequest if there is none."""
    for event in page.events:
        if event.position == position and event.type == "user":
            return ThreadEvent(id=event.id, text=event.text, attachments=event.attachments)
    raise no_message_at(page.thread.id, position)


def checked_text(event: ThreadEvent) -> str:
    """Return an event's text, or what a guard has returned in its place."""
    return event.verdict.text if event.verdict.HasField("text") else event.text


def guard_needs_thread(task: str) -> InvalidRequest:
    """Return the error for a task with a guard that is called outside a thread."""
    return InvalidRequest(
        f"task {task!r} has a guard, which cannot check a history that the caller keeps; post the message to a thread, "
        "or from a chat client send the header X-Thread-Id"
    )


def has_resident(thread: str) -> Refused:
    """Return the error for a rewind or a reset of a resident's thread."""
    return Refused(
        RefusalReason.PRECONDITION,
        f"thread {thread!r} cannot be rewound, because its agent keeps its own history; send a new message instead",
    )


def own_prefix(thread: str) -> str:
    """Return the prefix of the state keys and blob names that are deleted with a thread."""
    return f"{OWN_PREFIX}{thread}/"


def attachment_key(thread: str, reference: Reference) -> str:
    """Return the blob name that keeps an attachment for as long as its thread."""
    return f"{NAME_PREFIX}{own_prefix(thread)}{reference.id}"


def channel_directory_users() -> list[str]:
    """Return the users whose state is the channels' directory. Each value is JSON with `user` and `since_ms`."""
    return [f"channels.directory.{number}" for number in range(64)]


def channel_link_key(channel: str) -> str:
    """Return the state key of a user's link in a channel. With "", return the prefix of all those keys."""
    return CHANNEL_LINK_PREFIX + channel


def channel_details_key(channel: str) -> str:
    """Return the state key of what belongs to a link, such as the phone's PIN. With "", return their prefix."""
    return CHANNEL_DETAILS_PREFIX + channel


def channel_task(channel: str, action: str) -> str:
    """Return the name of one of a channel's tasks. The channel's name is also the id of its threads."""
    return f"channels.{channel}.{action}"


def event_key(thread: str, position: int) -> str:
    """Return the key of an event."""
    return f"{EVENTS}{thread}/{position:08x}"


def recent_key(thread: str, sequence: int) -> str:
    """Return the key that lists a thread."""
    return f"{RECENT}{sequence:014x}/{thread}"


def row_bytes(key: str, value: bytes) -> int:
    """Return what a row counts in ThreadTotals."""
    return len(key) + len(value) + ROW_OVERHEAD_BYTES


def head_bytes(thread: str) -> int:
    """Return what the two rows of a thread itself count in ThreadTotals, whatever they hold."""
    return 3 * len(thread) + 512


def has_too_many_parts(messages: Sequence[object]) -> bool:
    """Return whether a conversation that a caller has sent exceeds `CALLER_PARTS_MAX`."""
    parts = 0
    for message in messages:
        content = message.get("content") if isinstance(message, dict) else None
        parts += max(1, len(content)) if isinstance(content, list) else 1
    return parts > CALLER_PARTS_MAX


def covers(scope: Scope, thread: Thread) -> bool:
    """Return whether a caller that may act for a thread's user may know of the thread."""
    has_turn = bool(thread.task)  # An agent that speaks first starts a thread without one.
    return not has_turn or scope.lists(thread.task)


def not_found(thread: str) -> Refused:
    """Return the error for a thread that does not exist, or that the caller may not know of."""
    return Refused(RefusalReason.NOT_FOUND, f"thread {thread!r} not found; it may have been deleted")


def check_message(message: ThreadEvent) -> None:
    """Raise InvalidRequest unless a user may post a message."""
    if (size_bytes := message.ByteSize()) > MESSAGE_BYTES_MAX:
        raise PayloadTooLarge(f"the message has {size_bytes} bytes, over {MESSAGE_BYTES_MAX}; attach a file instead")
    check_id(message.id)
    if not message.text.strip() and not message.attachments:
        raise InvalidRequest("the message is empty; send text or an attachment")
    references = [parse_reference(each.reference) for each in message.attachments]
    check_attachment_sizes([each.size_bytes if each else 0 for each in references])
    for each, reference in zip(message.attachments, references, strict=True):
        check_media_type(each.media_type)
        is_link = each.url.startswith(("https://", "http://")) and not each.reference
        if not is_link and (each.url or not reference):
            raise InvalidRequest(f"attachment {each.filename[:100]!r} needs either its content or an HTTP address")


def check_media_type(media_type: str) -> None:
    """Raise InvalidRequest unless a media type is safe in an HTTP header."""
    if not _MEDIA_TYPE.fullmatch(media_type):
        raise InvalidRequest(f"invalid media type {media_type[:100]!r}; use one like 'image/png'")


def check_attachment_sizes(sizes_bytes: list[int]) -> None:
    """Raise PayloadTooLarge if a message has too many attachments, or too large ones."""
    if len(sizes_bytes) > ATTACHMENTS_MAX or sum(sizes_bytes) > ATTACHMENT_BYTES_MAX:
        raise PayloadTooLarge(
            f"the message has {len(sizes_bytes)} attachments of {sum(sizes_bytes)} bytes; "
            f"send at most {ATTACHMENTS_MAX}, of {ATTACHMENT_BYTES_MAX} bytes together"
        )


CALLER_PARTS_MAX = 2_048
"""A model's library takes about 0.1 ms for each message or part, however short, on a loop that users share."""
TOO_MANY_PARTS = f"This conversation has over {CALLER_PARTS_MAX} messages and files. Please start a new one."
CALLER_MESSAGES = "$messages"
"""Outside a thread, this argument has the conversation for a chat task that takes only `message`. No parameter can have
such a name."""


def message_arguments(parameters: Container[str], text: str) -> dict[str, Any]:
    """Return the arguments that pass a message to a task. In a thread, the SDK replaces `messages` with the history."""
    given = {"message": text, "messages": []}
    return {name: value for name, value in given.items() if name in parameters}


def turn_arguments(
    catalog: Catalog, task: str, message: ThreadEvent, arguments: Mapping[str, Any] | None, *, is_plain: bool = False
) -> str:
    """Return the arguments of a message's turn as JSON.

    Args:
        is_plain: `arguments` have been parsed from JSON, so they need no conversion.

    Raises:
        InvalidRequest: The task is unknown or takes no message, or the message is invalid.
    """
    check_message(message)
    parameters = json.loads(find_definition(catalog, task).arguments_schema or "{}").get("properties", {})
    if not (given := message_arguments(parameters, message.text)):
        raise InvalidRequest(f"task {task!r} takes no message; give it a parameter `message: str`")
    encode = plain_to_json if is_plain else arguments_to_json
    try:
        return encode({**(arguments or {}), **given})
    except ValueError as error:
        raise InvalidArguments(f"cannot encode the arguments of {task!r} as JSON: {error}") from None


def turn_submission(
    task: str, message: ThreadEvent, *, user: str, thread: str, arguments: str, rewind: ThreadRewind | None = None
) -> TaskSubmission:
    """Return the submission that posts a message, after any `rewind`. A message with an id is posted only once.

    `arguments` is the result of `turn_arguments`, or a reference to it. Raises InvalidRequest for an invalid thread id.
    """
    return TaskSubmission(
        name=task,
        user=user,
        thread=check_thread_id(thread),
        message=message,
        arguments=arguments,
        idempotency_key=_rewinding_key(message, rewind) if rewind and message.id else message.id,
        rewind=rewind,
    )


def _rewinding_key(message: ThreadEvent, rewind: ThreadRewind) -> str:
    """An edited or regenerated message may keep its id, so only the same content at the same place is a repetition."""
    content = hashlib.blake2b(message.SerializeToString(deterministic=True), digest_size=16).hexdigest()
    return f"rewind/{rewind.position}/{content}"
