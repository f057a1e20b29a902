"""`ctx.thread` and `ctx.threads`: the conversations of the task's user."""

from __future__ import annotations

import base64
import builtins
import json
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from google.protobuf.json_format import MessageToDict

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.thread_pb2 import Attachment, ExpectedAnswer, ThreadList, ThreadMatches, ThreadPage, ThreadSpan
from coordinator.apps.threads import model
from coordinator.apps.threads.calls import File
from coordinator.apps.threads.search import MATCHES_DEFAULT, new_search
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge
from coordinator.common.model.invisible import reveal, reveal_in_json
from coordinator.common.model.logs import check_count
from coordinator.features.blobs.transfer import upload
from worker_agent.common.conversation.files import result_text, take_files
from worker_agent.common.conversation.history import ARGUMENTS_LEFT_OUT, Turn
from worker_agent.common.conversation.objects import unwrap_files
from worker_agent.common.protocol.requests import (
    Invocation,
    JournalEntry,
    ListThreads,
    ReadThread,
    Runtime,
    SearchThreads,
)
from worker_agent.runtime.attachments import AnyAttachment, ChatMessages, name_part, workspace_path
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.history import ThreadHistory, ThreadReading, read_history, recorded_limits
from worker_agent.runtime.llm.accounts import Accounts
from worker_agent.runtime.llm.turn_model import TurnModel
from worker_agent.runtime.metering.call import ModelRequest
from worker_agent.runtime.metering.prompts import cut
from worker_agent.runtime.metering.thread_ranges import ThreadParts
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.identity import CallIdentity, digest
from worker_agent.runtime.replay.event_files import EventWithFiles
from worker_agent.runtime.replay.inbox import Inbox
from worker_agent.runtime.replay.operations.recorded_waits import WaitEnd
from worker_agent.runtime.unawaited import must_be_awaited
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.runtime.values.payloads import ResultType
from worker_agent.sdk.summary_request import NAMES_MODEL_VERSION_MIN, SummaryRequest

if TYPE_CHECKING:
    from worker_agent.runtime.metering.meter import Meter
    from worker_agent.sdk.workspace import BlockingWorkspace, Workspace

SHOWN_CHARS_MAX = 200_000
"""A longer result of a tool is shortened. Longer arguments are left out."""
CALLS_CHARS_MAX = 800_000
"""The same for all arguments of one message, which must fit one event."""
QUESTION_CHARS_MAX = 4_000
"""A task's open questions are part of its row."""
TOOL_FAILED = "The tool call has failed."
"""Shown in place of an exception's text, which may hold a secret."""
HAS_INVISIBLE = "Careful: this request contains invisible characters."
"""Added to an approval's prompt, because a page may show the model's own call instead of the approval's copy."""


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
    return thread_entry(type=kind, tool_calls=[each._asdict() for each in _fit_calls(calls)], **fields)


def _fit_calls(calls: Sequence[ToolCall]) -> list[ToolCall]:
    room = min(SHOWN_CHARS_MAX, CALLS_CHARS_MAX // max(1, len(calls)))
    return [each._replace(arguments=ARGUMENTS_LEFT_OUT) if len(each.arguments) > room else each for each in calls]


def _reveal_call(call: ToolCall) -> ToolCall:
    return ToolCall(id=call.id, name=reveal(call.name), arguments=reveal_in_json(call.arguments))


def result_entry(call_id: str, result: object, *, is_error: bool = False) -> JournalEntry:
    """Return the event for a tool's result, which is text or a JSON value. Its images and PDFs become attachments."""
    text = cut(result_text(result), SHOWN_CHARS_MAX)
    entry = thread_entry(type="tool", tool_call_id=call_id, text=text, is_error=is_error)
    _, files = take_files(result)
    return EventWithFiles(entry.kind, value=entry.value, files=tuple(files)) if files else entry


def long_history_entry(**arguments: Any) -> JournalEntry:
    """Return the event that asks for a summary once this turn ends. The summary task gets `thread` and `arguments`."""
    return thread_entry(type="long_history", value=json.dumps(arguments))


def summary_entry(read: ThreadPage, text: str, covers: ThreadSpan) -> JournalEntry:
    """Return the event for a summary of a history. The owner drops it if the thread has changed too much since.

    Args:
        read: Has the thread as it was when the history was read.
        covers: From `spans.span_of_turns`.
    """
    return thread_entry(
        read.thread.id,
        type="summary",
        text=text,
        covers={"start": covers.start, "end": covers.end, "kept": list(covers.kept)},
        previous_summary=read.thread.last_summary,
        position=read.thread.length,
    )


class _Shown(NamedTuple):
    prompts: dict[str, str]
    """By signal."""
    calls: list[ToolCall]
    question: str
    """The prompts and the calls as one text."""
    expects: dict[str, Any] | None


class UserApprovals(NamedTuple):
    """The events of a wait that the user may answer. Each signal is one approval."""

    prompts: Mapping[str, str]
    """By signal."""
    calls: Sequence[ToolCall] = ()
    outlasts_messages: bool = False
    is_front_end_call: bool = False
    takes_code: bool = False
    held_call_ids: Sequence[str] = ()
    expects: ExpectedAnswer | None = None

    def show(self) -> _Shown:
        """Return what a person is shown. Every client shows this, so it is where invisible characters are marked."""
        prompts = {signal: reveal(cut(prompt, SHOWN_CHARS_MAX)) for signal, prompt in self.prompts.items()}
        calls = _fit_calls(self.calls)
        # A page runs its call, so it needs the exact arguments.
        shown_calls = calls if self.is_front_end_call else [_reveal_call(each) for each in calls]
        if shown_calls != calls:
            prompts = {signal: f"{HAS_INVISIBLE}\n{prompt}".strip() for signal, prompt in prompts.items()}

        lines = [
            *dict.fromkeys(prompts.values()),
            *(f"Allow {each.name}({each.arguments})?" for each in shown_calls),
        ]
        question = cut("\n".join(filter(None, lines)), QUESTION_CHARS_MAX)
        expects = MessageToDict(self.expects, preserving_proto_field_name=True) if self.expects else None
        return _Shown(prompts=prompts, calls=shown_calls, question=question, expects=expects)

    def opened(self, started_ms: int, until_ms: int) -> list[JournalEntry]:
        """Return the events that ask."""
        prompts, shown_calls, question, expects = self.show()
        approvals = [
            message_entry(
                shown_calls,
                "approval",
                signal=name,
                text=cut(prompt, 2 * SHOWN_CHARS_MAX),  # The marks have made it longer.
                outlasts_messages=self.outlasts_messages,
                is_front_end_call=self.is_front_end_call,
                takes_code=self.takes_code,
                held_call_ids=self.held_call_ids,
                expects=expects,
            )
            for name, prompt in prompts.items()
        ]
        asked = thread_entry(
            type="question",
            signal=" ".join(self.prompts),
            text=question,
            takes_code=self.takes_code,
            unix_ms=started_ms,
            expects=expects,
        )
        return [asked, *approvals]

    def closed(self, end: WaitEnd | None) -> list[JournalEntry]:
        answers = {end.name: {"value": end.value, "sender": end.sender}} if end else {}
        return [thread_entry(type="answer", signal=name, **answers.get(name, {})) for name in self.prompts]


class StaffQuestion(NamedTuple):
    """The events of a wait that asks what `asked` does, but that the user may not answer. No thread shows it."""

    asked: UserApprovals
    senders: Sequence[str]

    def opened(self, started_ms: int, until_ms: int) -> list[JournalEntry]:
        shown = self.asked.show()
        event = thread_entry(
            type="staff_question",
            signal=" ".join(shown.prompts),
            text=shown.question,
            expects=shown.expects,
            senders=self.senders,
            unix_ms=started_ms,
            until_unix_ms=until_ms,
        )
        return [event]

    def closed(self, end: WaitEnd | None) -> list[JournalEntry]:
        return [thread_entry(type="staff_answer", signal=" ".join(self.asked.prompts))]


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
        results = self._results_in(value)
        # A step with a declared type may return objects.
        return [result_entry(call_id, unwrap_files(content) or content) for call_id, content in results.items()]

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


@must_be_awaited("ctx.threads")
class Threads:
    """The threads of the task's user."""

    def __init__(
        self,
        invocation: Invocation,
        *,
        runtime: Runtime,
        replay: Replay,
        inbox: Inbox,
        meter: Meter,
    ) -> None:
        if not invocation.user:
            raise InvalidRequest("threads belong to a user; submit the task with one")
        self._invocation = invocation
        self._runtime = runtime
        self._replay = replay
        self._inbox = inbox
        self._meter = meter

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

    async def search(
        self, query: str, *, thread: str = "", start: str = "", limit: int = MATCHES_DEFAULT
    ) -> records.ThreadMatches:
        """Return the messages that contain all words of a query, in any case.

        The most recently updated thread comes first, and its newest message. Messages that were summarized, or precede
        a reset, are included. Those that were edited away or refused are not.

        Args:
            query: The words, of up to 200 characters together.
            thread: Search only this thread.
            start: The `next` of the previous page.
            limit: The most messages to return, up to 100.

        Examples:
            ```python
            found = await ctx.threads.search("passport number")
            lines = [f"{each.type}: {each.excerpt}" for each in found.matches]
            ```
        """
        search = new_search(query, thread=thread, start=start, limit=check_count("limit", limit, 1))

        async def fetch() -> str:
            found = ThreadMatches(next=start)
            while True:  # The owner examines a bounded amount at a time.
                request = SearchThreads(search.query, thread, found.next, limit - len(found.matches))
                encoded: str = await self._runtime.call(request)
                page = ThreadMatches.FromString(base64.b64decode(encoded))
                found.matches.extend(page.matches)
                found.next = page.next
                if not found.next or len(found.matches) == limit:
                    return base64.b64encode(found.SerializeToString()).decode()

        recorded = await self._replay.read("ctx.threads.search", fetch, [query, thread, start, limit])
        return from_proto(records.ThreadMatches, ThreadMatches.FromString(base64.b64decode(recorded or "")))


@must_be_awaited("ctx.thread")
class Thread:
    """One conversation. Reading one that does not exist gives no events."""

    def __init__(self, threads: Threads, thread_id: str) -> None:
        self.id = thread_id
        self._threads = threads
        self._replay, self._runtime, self._inbox = threads._replay, threads._runtime, threads._inbox
        self._invocation = threads._invocation
        self._is_own = thread_id == self._invocation.thread
        self._meter = threads._meter
        self._messages = ChatMessages(
            self._runtime, self._replay, self._meter.resources, cluster_version=self._invocation.cluster_version
        )
        self._last_prompt: dict[str, Any] | None = None
        """The last message in the user's role that `history` has returned."""
        self._turns: Sequence[Turn] = ()
        """The history that was last read."""
        self._summary_request: SummaryRequest | None = None

    def key(self, name: str) -> str:
        """Return a state key or a blob name that belongs to this thread, and is deleted with it.

        Args:
            name: Tells it from the thread's others, such as "summary".
        """
        return model.own_prefix(self.id) + name

    async def history(self, *, pdf_as_text: bool = False) -> builtins.list[dict[str, Any]]:
        """Return the conversation as messages for `ctx.llm.chat` or another client, ending with this turn's.

        A long one begins with its latest summary. What was edited away or refused is left out, and so are messages that
        still wait for their turn. The latest 20 MiB of images, documents and text files are included.

        Args:
            pdf_as_text: Give the text of each PDF in place of the document. `ctx.llm` does that itself where needed.
        """
        return await self._chat_messages(pdf_as_text=pdf_as_text)

    async def _chat_messages(
        self, *, own_text: str | None = None, pdf_as_text: bool = False
    ) -> builtins.list[dict[str, Any]]:
        """Return the history, with `own_text` as the text of this turn's message."""
        history = await self._history()
        if own_text is not None:
            task_id = self._invocation.task_id
            history.turns = [each.with_text(task_id, own_text) if each.is_own else each for each in history.turns]
        messages = await self._messages.of_history(history, pdf_as_text=pdf_as_text)
        prompts = [each for each in messages if each["role"] == "user"]
        self._last_prompt = prompts[-1] if prompts else None
        return messages

    async def events(
        self, *, before: int = 0, limit: int = 100, include_superseded: bool = False
    ) -> builtins.list[records.ThreadEvent]:
        """Return the last events of the transcript, oldest first.

        Args:
            before: Only events before this position. Pass that of a page's first event to go back.
            limit: The most events to return.
            include_superseded: Also return what the user has edited away, what precedes a reset, and the turns
                that a guard has refused or has not passed yet.
        """
        before = check_count("before", before)
        limit = check_count("limit", limit, 1)
        reading = ThreadReading(self._replay, self.id, "all" if include_superseded else "visible")
        await reading.begin(["events", before, limit], before=before, limit=limit)
        unchecked = set(reading.snapshot.unchecked_turns).difference(self._own_turns())
        while True:
            events = reading.events
            if not include_superseded:
                events = [each for each in events if not each.is_refused and each.turn not in unchecked]
            if len(events) >= limit or not reading.has_more:
                return [from_proto(records.ThreadEvent, each) for each in events[-limit:]]
            await reading.read_more(limit)

    async def attachments(self) -> builtins.list[records.Attachment]:
        """Return the attachments of this turn's message."""
        if not self._is_own:
            return []
        events = await self.events(before=self._invocation.thread_position + 1, limit=1, include_superseded=True)
        return [attachment for event in events for attachment in event.attachments]

    async def download(self, attachment: AnyAttachment) -> bytes:
        """Return the content of an attachment.

        Args:
            attachment: One of an event's `attachments`.

        Raises:
            InvalidRequest: It has only a `url`.
        """
        return await self._messages.download(attachment)

    async def save_attachments(self, workspace: Workspace) -> builtins.list[str]:
        """Write the attachments of this turn's message into a workspace, and return their paths there.

        A path is like "attachments/1f3a9c2e/report.pdf". An attachment that has only a `url` is left out.

        Args:
            workspace: From `ctx.workspace()`.

        Examples:
            ```python
            if ctx.thread:
                async with ctx.workspace() as workspace:
                    paths = await ctx.thread.save_attachments(workspace)
            ```
        """
        paths = []
        for attachment in await self.attachments():
            if attachment.reference:
                path = workspace_path(attachment)
                await workspace.write(path, await self.download(attachment))
                paths.append(path)
        return paths

    async def content_part(self, attachment: AnyAttachment, *, pdf_as_text: bool = False) -> Mapping[str, Any]:
        """Return an attachment as a part of a chat message: an image, a PDF, a text, or a note that it is unreadable.

        Args:
            attachment: One of an event's `attachments`.
            pdf_as_text: Give the text of a PDF in place of the document.
        """
        return await self._messages.content_part(attachment, pdf_as_text=pdf_as_text)

    async def say(
        self, text: str, files: Sequence[File] = (), *, is_notice: bool = False, is_markdown: bool = False
    ) -> None:
        """Add a message of the assistant at once, and create the thread if necessary. A retry does not repeat it.

        Args:
            text: The message, of up to 1 MiB.
            files: Its attachments, such as `File(audio, "audio/ogg")`, of up to 20 MiB together.
            is_notice: Store it as a notice, because it is a fixed text or quotes others. A model reads it as data, and
                not as its own words. It is shown as it is, because Markdown could hide a part of it.
            is_markdown: Format a notice like any other message, as when a model has written it.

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
            flags: dict[str, Any] = {"is_notice": bool(is_notice)}
            if is_notice and is_markdown:
                flags["is_markdown"] = True
            return [thread_entry(self.id, type="assistant", text=text, attachments=stored, **flags)]

        self._inbox.note_effect()
        identity = CallIdentity("ctx.thread.say", digest(["ctx.thread.say", [self.id, text]]), role="bookkeeping")
        await self._replay.step(identity, store, ResultType(), events=events)

    async def _store(self, file: File) -> dict[str, str]:
        """Upload a file, and return the fields of its Attachment. Raises InvalidRequest."""
        model.check_media_type(file.media_type)
        reference = await upload(TaskBlobs(self._runtime), file.content)  # type: ignore[arg-type]
        return {"media_type": file.media_type, "filename": file.filename, "reference": str(reference)}

    async def search(self, query: str, *, start: str = "", limit: int = MATCHES_DEFAULT) -> records.ThreadMatches:
        """Return this thread's messages that contain all words of a query, newest first. See `Threads.search`.

        Args:
            query: The words, of up to 200 characters together.
            start: The `next` of the previous page.
            limit: The most messages to return, up to 100.
        """
        return await self._threads.search(query, thread=self.id, start=start, limit=limit)

    async def set_title(self, title: str) -> None:
        """Change the thread's title at once. A thread that does not exist is not created.

        Args:
            title: Up to 200 characters.
        """
        title = model.check_title(title)
        entry = thread_entry(self.id, type="title", text=title)
        await write_entries(self._replay, "ctx.thread.set_title", [self.id, title], [entry])

    async def reset(self) -> None:
        """Start the conversation anew at once: supersede its events, and cancel its turns. Nothing is deleted.

        In a turn of this thread, that applies only to the earlier turns.

        Raises:
            Refused: A resident program has answered in this thread, and keeps its own history.
        """

        async def has_resident() -> str:
            status = await self._status()
            return json.dumps(status.thread.has_resident)

        if json.loads(await self._replay.read(f"thread {self.id}", has_resident, "has_resident") or ""):
            raise model.has_resident(self.id)
        self._inbox.note_effect()
        await write_entries(self._replay, "ctx.thread.reset", self.id, [thread_entry(self.id, type="reset")])

    async def stop(self) -> int:
        """Cancel the turns that have not ended, and return how many there were. Their text so far is kept.

        In a turn of this thread, that applies only to the earlier turns.
        """

        async def count() -> int:
            status = await self._status()
            turn_ids = [each.id for each in status.thread.turns]
            return turn_ids.index(self._invocation.task_id) if self._invocation.task_id in turn_ids else len(turn_ids)

        def events(turn_count: int) -> list[JournalEntry]:
            return [thread_entry(self.id, type="stop")] if turn_count else []

        self._inbox.note_effect()
        identity = CallIdentity("ctx.thread.stop", digest(["ctx.thread.stop", self.id]), role="bookkeeping")
        turn_count: int = await self._replay.step(identity, count, ResultType(), events=events)
        return turn_count

    async def delete(self) -> None:
        """Delete the thread at once, with its attachments and its keys, and cancel its turns."""
        self._inbox.note_effect()
        await write_entries(self._replay, "ctx.thread.delete", self.id, [thread_entry(self.id)])

    async def _refuse_turn(self) -> None:
        """See `Internals.refuse_turn`."""
        self._inbox.note_effect()
        entry = thread_entry(self.id, type="refusal")
        await write_entries(self._replay, "ctx.thread.refuse_message", self.id, [entry])  # Journals have this name.

    async def _status(self) -> ThreadPage:
        """Return the `thread` with its turns, and all open `approvals`, as they are now. It is not recorded."""
        return await self._page(before=0, limit=1)  # Every page has those, so this is the smallest.

    async def _page(self, before: int, limit: int) -> ThreadPage:
        """Return a page as it is now. It is not recorded."""
        encoded: str = await self._replay.request(ReadThread(self.id, before, limit))
        return ThreadPage.FromString(base64.b64decode(self._replay.admit(encoded)))

    def _own_turns(self) -> builtins.list[str]:
        """Return the ids of this task and of those whose messages it has taken, if it is a turn of this thread."""
        return [self._invocation.task_id, *self._inbox.readable_ids] if self._is_own else []

    async def _history(self) -> ThreadHistory:
        """See `Adapter.thread_history`."""
        history = await read_history(
            self._replay,
            self.id,
            limits=await recorded_limits(self._replay, self._meter.resources),
            own_turns=self._own_turns(),
            own_position=self._invocation.thread_position if self._is_own else 0,
        )
        self._turns = history.turns
        if history.is_cut or history.tokens > history.limits.summary_tokens:
            self._ask_for_summary(history.limits.summary_tokens)
        parts = ThreadParts(self.id, history.turns, summary=history.summary, summary_position=history.last_summary)
        self._meter.note_history(parts)
        return history

    def _ask_for_summary(self, tokens_max: int) -> None:
        """Have the history summarized after this turn if it exceeds `tokens_max`, provided that a model is called.

        An app that uses no model thus never sends a thread to one.
        """
        if not self._is_own:
            return
        if self._summary_request is None:
            turn_model = None
            if self._invocation.cluster_version >= NAMES_MODEL_VERSION_MIN:
                turn_model = TurnModel(
                    Accounts(self._meter.resources.settings.llm),
                    position=self._invocation.thread_position,
                    file_texts=self._messages.file_texts,
                )
            self._summary_request = SummaryRequest(turn_model)
            self._meter.event_before_call = partial(self._summary_event, self._summary_request)
        self._summary_request.limit_to(tokens_max)

    def _summary_event(self, request: SummaryRequest, call: ModelRequest) -> JournalEntry | None:
        arguments = request.arguments_before(call, self._turns)
        return long_history_entry(**arguments) if arguments else None

    async def _turn_files(self, *, takes_documents: bool) -> builtins.list[Any]:
        """See `Adapter.thread_files`."""
        own_turns = self._own_turns()
        own_position = self._invocation.thread_position
        reading = ThreadReading(self._replay, self.id, "history")
        await reading.begin(["input", own_turns], limit=model.PAGE_EVENTS_DEFAULT)
        while reading.has_more and reading.events[0].position >= own_position:
            await reading.read_more(model.PAGE_EVENTS_DEFAULT)

        async def part(file: Attachment) -> Mapping[str, Any]:
            # A framework would pass a URL on to the provider. See runtime/llm/chat/references.py.
            if file.url:
                return name_part(file)
            return await self._messages.content_part(file, pdf_as_text=not takes_documents)

        files = [file for each in reading.events if each.turn in own_turns for file in each.attachments]
        return [await part(each) for each in files]


class BlockingThread(BlockingView[Thread]):
    """The blocking form of `Thread`."""

    @property
    def id(self) -> str:
        """The thread's id."""
        return self._target.id

    def key(self, name: str) -> str:
        """See `Thread.key`."""
        return self._target.key(name)

    def save_attachments(self, workspace: BlockingWorkspace) -> list[str]:
        """See `Thread.save_attachments`."""
        return self._wait(self._target.save_attachments(workspace._target))

    history = blocking(Thread.history)
    events = blocking(Thread.events)
    attachments = blocking(Thread.attachments)
    download = blocking(Thread.download)
    content_part = blocking(Thread.content_part)
    say = blocking(Thread.say)
    search = blocking(Thread.search)
    set_title = blocking(Thread.set_title)
    reset = blocking(Thread.reset)
    stop = blocking(Thread.stop)
    delete = blocking(Thread.delete)


class BlockingThreads(BlockingView[Threads]):
    """The blocking form of `Threads`."""

    def get(self, thread: str) -> BlockingThread:
        """See `Threads.get`."""
        return BlockingThread(self._target.get(thread), self._loop)

    list = blocking(Threads.list)
    search = blocking(Threads.search)
