"""`ctx.thread` and `ctx.threads`: the conversations of the task's user."""

from __future__ import annotations

import base64
import builtins
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.thread_pb2 import Attachment, ThreadEvent, ThreadList, ThreadPage
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge, RefusalReason, Refused
from coordinator.common.model.logs import check_count
from coordinator.features.blobs.reference import parse_reference
from coordinator.features.blobs.transfer import download_value, upload
from coordinator.features.threads import model
from coordinator.features.threads.calls import File
from coordinator.features.threads.history import model_history, unasked_messages
from worker_agent.errors import StaleRead
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.metering.prompts import cut
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.identity import CallIdentity, digest
from worker_agent.runtime.replay.inbox import Inbox
from worker_agent.runtime.replay.recorded_waits import WaitEnd
from worker_agent.runtime.requests import Invocation, JournalEntry, ListThreads, ReadThread, Runtime
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.values.payloads import ResultType

SHOWN_CHARS_MAX = 200_000
"""A longer result of a tool, or text of an attachment, is cut. Longer arguments are left out."""
CALLS_CHARS_MAX = 800_000
"""The same for all arguments of one message, which must fit one event."""
QUESTION_CHARS_MAX = 4_000
"""A task's open questions are part of its row."""
ARGUMENTS_LEFT_OUT = '{"error": "The arguments are too long to show."}'
IMAGE_TYPES = ("image/png", "image/jpeg", "image/gif", "image/webp")
"""Those that providers take."""
TOOL_FAILED = "The tool call has failed."
"""Shown in place of an exception's text, which may hold a secret."""


class ToolCall(NamedTuple):
    """A call for the transcript."""

    id: str
    name: str
    arguments: str
    """JSON."""


def thread_entry(thread: str = "", **fields: Any) -> JournalEntry:
    """Return an event for the task's own turn, or for another thread. Without fields, it deletes that thread."""
    text = json.dumps(fields, ensure_ascii=False).encode(errors="replace").decode()
    return JournalEntry("event", thread, value=text)


def message_entry(calls: Sequence[ToolCall] = (), kind: str = "assistant", **fields: Any) -> JournalEntry:
    """Return the event that stores the turn's draft as a message with some tool calls, or an approval of one."""
    room = min(SHOWN_CHARS_MAX, CALLS_CHARS_MAX // max(1, len(calls)))
    shown = [each._replace(arguments=ARGUMENTS_LEFT_OUT) if len(each.arguments) > room else each for each in calls]
    return thread_entry(type=kind, tool_calls=[each._asdict() for each in shown], **fields)


def result_entry(call_id: str, result: object, *, is_error: bool = False) -> JournalEntry:
    """Return the event for a tool's result, which is text or a JSON value."""
    text = result if isinstance(result, str) else json.dumps(result, ensure_ascii=False, default=str)
    return thread_entry(type="tool", tool_call_id=call_id, text=text[:SHOWN_CHARS_MAX], is_error=is_error)


class UserApprovals(NamedTuple):
    """The events of a wait that the user may answer. Each signal is one approval."""

    prompts: Mapping[str, str]
    """By signal."""
    calls: Sequence[ToolCall] = ()

    def opened(self) -> list[JournalEntry]:
        lines = [
            *dict.fromkeys(self.prompts.values()),
            *(f"Allow {each.name}({each.arguments})?" for each in self.calls),
        ]
        question = cut("\n".join(filter(None, lines)), QUESTION_CHARS_MAX)
        approvals = [
            message_entry(self.calls, "approval", signal=name, text=prompt[:SHOWN_CHARS_MAX])
            for name, prompt in self.prompts.items()
        ]
        return [thread_entry(type="question", signal=" ".join(self.prompts), text=question), *approvals]

    def closed(self, end: WaitEnd | None) -> list[JournalEntry]:
        answers = {end.name: {"value": end.value, "sender": end.sender}} if end else {}
        return [thread_entry(type="answer", signal=name, **answers.get(name, {})) for name in self.prompts]


async def write_entries(replay: Replay, name: str, place: object, entries: Sequence[JournalEntry]) -> None:
    """Store events in a step of their own, which `name` and the JSON value `place` identify."""

    async def nothing() -> None:
        pass

    identity = CallIdentity(name, digest([name, place]), role="bookkeeping")
    await replay.step(identity, nothing, ResultType(), events=lambda _: entries)


class OpenToolCalls:
    """The calls that `ctx.llm` has put into the transcript, and that have no result there yet.

    A result is stored in the same write as the step that returns its message. So if the user stops the turn between two
    tools, the next turn knows what the first has done. Any other result is stored before the next model call.
    """

    def __init__(self, replay: Replay) -> None:
        self._replay = replay
        self._ids: set[str] = set()

    def add(self, call_ids: Iterable[str]) -> None:
        """Note the calls of a reply."""
        self._ids.update(call_ids)

    def events_for(self, value: object) -> list[JournalEntry]:
        """Return the events to store with a step's result."""
        return [result_entry(call_id, content) for call_id, content in self._results_in(value).items()]

    def note_results(self, value: object) -> None:
        """Note that a step has returned a result, whether it ran or was replayed."""
        self._ids -= self._results_in(value).keys()

    async def store_results(self, messages: Sequence[object]) -> None:
        """Store the results that a conversation has for the open calls."""
        results = self._results_in(messages)
        if results:
            entries = self.events_for(messages)
            self.note_results(messages)
            await write_entries(self._replay, "show tool results", list(results), entries)

    def _results_in(self, value: object) -> dict[str, object]:
        """Return the contents of a message or a list of messages, by the id of the open call that each answers."""
        results: dict[str, object] = {}
        for message in value if isinstance(value, list) else [value]:
            match message:
                case {"role": "tool", "tool_call_id": str(call_id), "content": content} if call_id in self._ids:
                    results[call_id] = content
        return results


class Threads:
    """The threads of the task's user."""

    def __init__(self, invocation: Invocation, runtime: Runtime, replay: Replay, inbox: Inbox) -> None:
        if not invocation.user:
            raise InvalidRequest("threads belong to a user; submit the task with one")
        self._invocation = invocation
        self._runtime = runtime
        self._replay = replay
        self._inbox = inbox

    def get(self, thread: str) -> Thread:
        """Return a thread, which need not exist yet.

        Args:
            thread: Its id: up to 128 ASCII letters, digits and . _ - : @
        """
        return Thread(self, model.check_thread_id(thread))

    async def list(self, *, start: str = "", limit: int = 100) -> records.ThreadList:
        """Return a page of the threads, the most recently updated one first.

        Args:
            start: The `next` of the previous page.
            limit: The most threads to return, up to 200.
        """
        request = ListThreads(start, check_count("limit", limit, 1))

        def fetch() -> Awaitable[str]:
            return self._runtime.call(request)

        page = await self._replay.read("ctx.threads.list", fetch, [start, limit])
        return from_proto(records.ThreadList, ThreadList.FromString(base64.b64decode(page or "")))


class Thread:
    """One conversation. Reading one that does not exist gives no events."""

    def __init__(self, threads: Threads, thread_id: str) -> None:
        self.id = thread_id
        self._replay, self._runtime, self._inbox = threads._replay, threads._runtime, threads._inbox
        self._invocation = threads._invocation
        self._is_own = thread_id == self._invocation.thread
        self._has_given_input = False

    def key(self, name: str) -> str:
        """Return a state key or a blob name that belongs to this thread, and is deleted with it.

        Args:
            name: Tells it from the thread's others, such as "summary".
        """
        return model.own_prefix(self.id) + name

    async def history(self, limit: int = 100) -> builtins.list[dict[str, Any]]:
        """Return the conversation as messages for `ctx.llm.chat`, ending with this turn's.

        Messages that still wait for their turn are left out. The latest 20 MiB of images and text files are included.

        Args:
            limit: How many of the latest events to use. A turn with one reply has three.
        """
        check_count("limit", limit, 1)
        own_turns = [self._invocation.task_id, *self._inbox.known_ids] if self._is_own else []
        events, left_out = await self._read("history", [limit, own_turns], self._latest(limit))
        messages, size_bytes = [], 0
        for event in reversed(model_history(events, own_turns, left_out)):
            stored = filter(None, (parse_reference(each.reference) for each in event.attachments))
            size_bytes += sum(each.size_bytes for each in stored)
            messages.append(await self._message(event, has_content=size_bytes <= model.ATTACHMENT_BYTES_MAX))
        return messages[::-1]

    async def events(self, *, before: int = 0, limit: int = 100) -> builtins.list[records.ThreadEvent]:
        """Return the last events of the transcript, oldest first.

        Args:
            before: Only events before this position. Pass that of a page's first event to go back.
            limit: The most events to return.
        """
        before, limit = check_count("before", before), check_count("limit", limit, 1)
        events, _ = await self._read("events", [before, limit], lambda page: _end(page, before) - limit, before)
        return [from_proto(records.ThreadEvent, each) for each in events]

    async def attachments(self) -> builtins.list[records.Attachment]:
        """Return the attachments of this turn's message."""
        if not self._is_own:
            return []
        events = await self.events(before=self._invocation.thread_position + 1, limit=1)
        return [attachment for event in events for attachment in event.attachments]

    async def download(self, attachment: records.Attachment | Attachment) -> bytes:
        """Return the content of an attachment.

        Args:
            attachment: One of an event's `attachments`.

        Raises:
            InvalidRequest: It has only a `url`.
        """
        if (reference := parse_reference(attachment.reference)) is None:
            raise InvalidRequest(f"the attachment is not stored; fetch {attachment.url[:200]!r} yourself")
        return await download_value(TaskBlobs(self._runtime), reference)

    async def say(self, text: str, files: Sequence[File] = ()) -> None:
        """Add a message of the assistant at once, and create the thread if necessary. A retry does not repeat it.

        Args:
            text: The message, of up to 1 MiB.
            files: Its attachments, such as `File(audio, "audio/ogg")`, of up to 20 MiB together.

        Examples:
            ```python
            await ctx.threads.get("main").say("Your parcel has arrived.")
            ```
        """
        if not isinstance(text, str) or not (text.strip() or files):
            raise InvalidRequest(f"cannot say {text!r:.100}; pass a string that is not empty")
        if len(text.encode(errors="replace")) > model.MESSAGE_BYTES_MAX:
            raise PayloadTooLarge(f"the message exceeds {model.MESSAGE_BYTES_MAX} bytes; say less")
        model.check_attachment_sizes([len(each.content) for each in files])

        async def store() -> list[dict[str, str]]:
            return [await self._store(each) for each in files]

        def events(stored: list[dict[str, str]]) -> list[JournalEntry]:
            return [thread_entry(self.id, type="assistant", text=text, attachments=stored)]

        self._inbox.note_effect()
        identity = CallIdentity("ctx.thread.say", digest(["ctx.thread.say", [self.id, text]]), role="bookkeeping")
        await self._replay.step(identity, store, ResultType(), events=events)

    async def _store(self, file: File) -> dict[str, str]:
        """Upload a file, and return the fields of its Attachment. Raises InvalidRequest."""
        model.check_media_type(file.media_type)
        reference = await upload(TaskBlobs(self._runtime), file.content)  # type: ignore[arg-type]
        return {"media_type": file.media_type, "filename": file.filename, "reference": str(reference)}

    async def delete(self) -> None:
        """Delete the thread at once, with its attachments and its keys, and cancel its turns."""
        self._inbox.note_effect()
        await write_entries(self._replay, "ctx.thread.delete", self.id, [thread_entry(self.id)])

    async def _input(self) -> tuple[builtins.list[str], builtins.list[Any]]:
        """See `Adapter.thread_input`."""
        own_turns = [self._invocation.task_id, *self._inbox.known_ids]
        events, _ = await self._read("history", own_turns, self._latest(model.PAGE_EVENTS_DEFAULT))
        said = [] if self._has_given_input else unasked_messages(events, self._invocation.thread_position)
        self._has_given_input = True
        files = [file for each in events if each.turn in own_turns for file in each.attachments]
        # A framework would pass a URL on to the provider. See runtime/llm/chat/references.py.
        return said, [_name_part(each) if each.url else await self.content_part(each) for each in files]

    def _latest(self, limit: int) -> Callable[[ThreadPage], int]:
        """Choose the first position so that waiting messages do not count, and this turn's is included."""

        def first(page: ThreadPage) -> int:
            position = _end(page, 0) - limit - sum(not each.has_started for each in page.thread.turns)
            return min(position, self._invocation.thread_position) if self._is_own else position

        return first

    async def _read(
        self, name: str, question: object, choose_first: Callable[[ThreadPage], int], before: int = 0
    ) -> tuple[builtins.list[ThreadEvent], builtins.list[str]]:
        """Return events, and the turns that had not started. Events never change, so only their range is recorded."""
        events: list[ThreadEvent] = []

        async def fetch() -> str:
            page = await self._page(before, model.PAGE_EVENTS_DEFAULT if name == "history" else 1)
            first, end = max(1, choose_first(page)), _end(page, before)
            events[:] = [each for each in page.events if each.position >= first]
            waiting = [each.id for each in page.thread.turns if not each.has_started or each.taker]
            return json.dumps([page.thread.created_unix_ms, first, end, waiting])

        answer = await self._replay.read(f"thread {self.id}", fetch, [name, question])
        created_ms, first, end, waiting = json.loads(answer or "")
        while (end := events[0].position if events else end) > first:
            page = await self._page(end, min(end - first, model.PAGE_EVENTS_MAX))
            if page.thread.created_unix_ms != created_ms or not page.events:
                self._replay.fail(StaleRead(f"thread {self.id!r} was deleted after this task had read it"))
            events[:0] = page.events
        return events, waiting

    async def _page(self, before: int, limit: int) -> ThreadPage:
        page: str = await self._replay.request(ReadThread(self.id, before, limit))
        return ThreadPage.FromString(base64.b64decode(self._replay.admit(page)))

    async def _message(self, event: ThreadEvent, has_content: bool) -> dict[str, Any]:
        message: dict[str, Any] = {"role": event.type, "content": event.text}
        if event.type == "tool":
            message["tool_call_id"] = event.tool_call_id
        if event.tool_calls:
            message["tool_calls"] = [
                {"id": each.id, "type": "function", "function": {"name": each.name, "arguments": each.arguments}}
                for each in event.tool_calls
            ]
        if event.attachments:
            has_content &= event.type == "user"  # Providers take no image from the assistant.
            parts = [await self.content_part(each) if has_content else _name_part(each) for each in event.attachments]
            message["content"] = [{"type": "text", "text": event.text}, *parts] if event.text else parts
        return message

    async def content_part(self, attachment: records.Attachment | Attachment) -> Mapping[str, Any]:
        """Return an attachment as a part of a chat message: an image, a text, or only the name of any other file.

        Args:
            attachment: One of an event's `attachments`.
        """
        kind = attachment.media_type.lower()
        if attachment.url and kind.startswith("image/"):
            return {"type": "image_url", "image_url": {"url": attachment.url}}
        text = _named(attachment)
        try:
            if kind in IMAGE_TYPES:
                data = base64.b64encode(await self.download(attachment)).decode()
                return {"type": "image_url", "image_url": {"url": f"data:{kind};base64,{data}"}}
            if attachment.reference and (kind.startswith("text/") or kind == "application/json"):
                text += "\n" + (await self.download(attachment)).decode(errors="replace")[:SHOWN_CHARS_MAX]
        except Refused as error:  # It is one of the user's blobs, which they may delete.
            if error.reason is not RefusalReason.NOT_FOUND:
                raise
        return {"type": "text", "text": text}


def _name_part(attachment: records.Attachment | Attachment) -> Mapping[str, Any]:
    return {"type": "text", "text": _named(attachment)}


def _named(attachment: records.Attachment | Attachment) -> str:
    return f"[Attached file {attachment.filename or attachment.url or 'without a name'} ({attachment.media_type})]"


def _end(page: ThreadPage, before: int) -> int:
    """Return the position after the last event that a read with `before` covers."""
    return min(before or page.thread.length + 1, page.thread.length + 1)


class BlockingThread(BlockingView[Thread]):
    """The blocking form of `Thread`."""

    @property
    def id(self) -> str:
        """The thread's id."""
        return self._target.id

    def key(self, name: str) -> str:
        """See `Thread.key`."""
        return self._target.key(name)

    history = blocking(Thread.history)
    events = blocking(Thread.events)
    attachments = blocking(Thread.attachments)
    download = blocking(Thread.download)
    content_part = blocking(Thread.content_part)
    say = blocking(Thread.say)
    delete = blocking(Thread.delete)


class BlockingThreads(BlockingView[Threads]):
    """The blocking form of `Threads`."""

    def get(self, thread: str) -> BlockingThread:
        """See `Threads.get`."""
        return BlockingThread(self._target.get(thread), self._loop)

    list = blocking(Threads.list)
