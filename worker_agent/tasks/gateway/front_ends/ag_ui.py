"""Read AG-UI's requests, and render a thread as its events and messages. No I/O.

Requests are the types of `ag-ui-protocol`. Events are dictionaries, which cost a tenth as much to encode; the tests
validate them against that package.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal

from coordinator.api.v1.thread_pb2 import Thread, ThreadEvent
from coordinator.apps.threads.drafts import Drafts
from coordinator.apps.threads.spans import REWIND_TYPES
from coordinator.common.model.errors import InvalidRequest
from worker_agent.tasks.gateway.bodies import FileSource, join_texts
from worker_agent.tasks.gateway.front_ends import pages
from worker_agent.tasks.gateway.front_ends.intents import Copy, Message
from worker_agent.tasks.gateway.threads import attachment_url

if TYPE_CHECKING:
    from ag_ui.core import RunAgentInput, UserMessage

Json = dict[str, Any]

POSITION_KEY = "threadPosition"
"""The key in the client's AG-UI `state` that holds the thread's identity and the last position that it has seen."""
_NOTICE_PREFIX = "notice/"
"""Begins the id of a message that says that a turn waits. It is no reply, and the next snapshot removes it."""
_APPROVAL_SCHEMA = {
    "type": "object",
    "properties": {"approved": {"type": "boolean"}, "reason": {"type": "string"}},
    "required": ["approved"],
}


def read_copy(body: RunAgentInput, thread: Thread) -> Copy | None:
    """Return the client's copy of a thread, unless it has no message of the user. Raises InvalidRequest."""
    asked: list[UserMessage] = []
    reply_ids: list[str] = []
    for each in body.messages:
        if each.role == "user":
            asked.append(each)
            reply_ids = []
        elif each.role in ("assistant", "tool") and not each.id.startswith(_NOTICE_PREFIX):
            reply_ids.append(each.id)
    if not asked:
        return None
    return Copy(
        message=_message(asked[-1]),
        earlier_ids=[each.id for each in asked[:-1]],
        reply_ids=reply_ids,
        seen=_seen(body.state, thread),
        action="send" if body.resume else None,
    )


def _seen(state: object, thread: Thread) -> int | None:
    """Return the position in a client's state. A client may keep its state when it changes to another thread."""
    mark = state.get(POSITION_KEY) if isinstance(state, dict) else None
    if not isinstance(mark, dict) or mark.get("thread") != _identity(thread):
        return None
    position = mark.get("position")
    return position if isinstance(position, int) else None


def _identity(thread: Thread) -> str:
    """Return what tells a thread from all others, including a deleted one with its id."""
    return f"{thread.id}/{thread.created_unix_ms}"


def _message(last: UserMessage) -> Message:
    if isinstance(last.content, str):
        return Message(last.id, last.content, [])
    files = []
    for part in last.content:
        if part.type == "text":
            continue
        if part.source.type == "file":
            raise InvalidRequest("a provider's file cannot be attached; send its data or its URL")
        is_untyped = part.type != "document" and not part.source.value.startswith("data:")
        media_type = part.source.mime_type or (f"{part.type}/unknown" if is_untyped else "")
        filename = part.metadata.get("filename", "") if isinstance(part.metadata, dict) else ""
        files.append(FileSource(part.source.value, media_type, str(filename)))
    return Message(last.id, join_texts([part.text for part in last.content if part.type == "text"]), files)


def answers(body: RunAgentInput, *, has_new_message: bool = False) -> dict[str, object]:
    """Return the answers to interrupts, by their ids.

    A client must cancel its interrupts to send a message. That is no answer, because the message withdraws them.
    """
    given: dict[str, object] = {}
    for each in body.resume or ():
        if each.status == "resolved":
            given[each.interrupt_id] = True if each.payload is None else each.payload
        elif not has_new_message:
            given[each.interrupt_id] = False
    return given


def tool_results(body: RunAgentInput) -> dict[str, str]:
    """Return the results that the client has for the assistant's last message, by their calls' ids."""
    results: dict[str, str] = {}
    for each in reversed(body.messages):
        if each.role == "assistant" and each.tool_calls:
            break
        if each.role == "tool":
            content = each.content
            text = content if isinstance(content, str) else join_texts([p.text for p in content if p.type == "text"])
            results[each.tool_call_id] = pages.tool_result(text, each.error)
    return results


def page(body: RunAgentInput) -> Json:
    """Return the task's `front_end` argument: the web page's context, state and tools. Raises PayloadTooLarge."""
    context = [{"description": each.description, "value": each.value} for each in body.context or ()]
    texts = [each.content for each in body.messages if each.role == "system" or each.role == "developer"]
    context += map(pages.instructions, texts)
    state = body.state
    if isinstance(state, dict):
        state = {key: value for key, value in state.items() if key != POSITION_KEY}
    tools = [pages.tool_definition(each.name, each.description, each.parameters) for each in body.tools or ()]
    return pages.page_argument(context=context, state=state, tools=tools)


def start_event(thread_id: str, run_id: str) -> Json:
    """Return the event that begins a run."""
    return {"type": "RUN_STARTED", "threadId": thread_id, "runId": run_id, "protocolVersion": "1.0"}


def error_event(message: str, code: str) -> Json:
    """Return the event that ends a run with an error."""
    return {"type": "RUN_ERROR", "message": message, "code": code}


class Renderer:
    """Renders one run. A change that no incremental event can express sets `is_stale`, and a `snapshot` must follow."""

    def __init__(self, body: RunAgentInput) -> None:
        self.is_stale = False
        self.position = 0
        """The position of the last thread event that the client has received."""
        self._state = body.state
        self._last_asked = next((each for each in reversed(body.messages) if each.role == "user"), None)
        self._run = {"threadId": body.thread_id, "runId": body.run_id}
        own = [each for each in body.messages if each.role not in ("system", "developer", "activity")]
        self._copy = [(each.id, "" if each.role == "user" else each.content or "") for each in own]
        """The id and content of each message in the request, with "" for a user's content. A snapshot clears it."""
        self._reasoning_id = next((each.id for each in reversed(own) if each.role == "reasoning"), "")
        """The client's last reasoning message."""
        self._drafts = Drafts()
        self._notice_count = 0
        self._open: dict[str, Literal["text", "reasoning"]] = {}
        """The kind of each unfinished message, by its id."""

    def start(self) -> Json:
        """Return the first event."""
        return start_event(self._run["threadId"], self._run["runId"])

    def has(self, events: Sequence[ThreadEvent], *, has_earlier: bool) -> bool:
        """Return whether the client's messages end with those of a thread's last events."""
        stored = [(e["id"], "" if e["role"] == "user" else e.get("content", "")) for e in self._messages(events)]
        return bool(stored) and stored == (self._copy[-len(stored) :] if has_earlier else self._copy)

    def mark(self, thread: Thread) -> list[Json]:
        """Return the events that store `position` in the client's state. They leave the page's own state as it is."""
        if not thread.id:
            return []
        value = {"thread": _identity(thread), "position": self.position}
        if self._state is None:
            self._state = {}
            return [{"type": "STATE_SNAPSHOT", "snapshot": {POSITION_KEY: value}}]
        if isinstance(self._state, dict):
            return [{"type": "STATE_DELTA", "delta": [{"op": "add", "path": f"/{POSITION_KEY}", "value": value}]}]
        return []

    def snapshot(self, events: Sequence[ThreadEvent], *, keeps_unsent: bool = False) -> list[Json]:
        """Replace the client's messages with those of some events. Drafts start again.

        With `keeps_unsent`, the user's last message stays at the end, so that they can send it again.
        """
        messages = self._messages(events)
        unsent = self._last_asked
        if keeps_unsent and unsent and all(each["id"] != unsent.id for each in messages):
            messages.append(unsent.model_dump(mode="json", by_alias=True, exclude_none=True))
        if self._reasoning_id and not any(each["role"] == "reasoning" for each in messages):
            # The client keeps its reasoning messages unless a snapshot has one.
            messages.append({"id": self._reasoning_id, "role": "reasoning", "content": ""})
        # It also appends the messages that it lacks, so first remove those that belong after them.
        known = {message_id for message_id, _ in self._copy}
        gap = next((index for index, each in enumerate(messages) if each["id"] not in known), len(messages))
        versions = [messages[:gap], messages] if any(each["id"] in known for each in messages[gap:]) else [messages]
        self.is_stale = False
        self._drafts = Drafts()
        self._copy = []
        return self._close(*self._open) + [{"type": "MESSAGES_SNAPSHOT", "messages": each} for each in versions]

    def render(self, events: Iterable[ThreadEvent]) -> list[Json]:
        """Convert thread events and drafts to AG-UI events. Stop and set `is_stale` at one that needs a snapshot."""
        out: list[Json] = []
        for event in events:
            if event.superseded_by:
                continue
            additions = self._drafts.add(event)
            if event.type in ("user", *REWIND_TYPES) or any(each.is_replacement for each in additions):
                self.is_stale = True
                break
            self.position = max(self.position, event.position)
            for message_id, text, reasoning, _ in additions:
                if reasoning:
                    self._add_reasoning(out, _reasoning_id(message_id), reasoning)
                if text:
                    self._add_text(out, message_id, text)
            if event.type == "waiting":  # Stock clients show no custom event, so it is a message.
                self._notice_count += 1
                notice_id = f"{_NOTICE_PREFIX}{event.turn}/{self._notice_count}"
                self._add_text(out, notice_id, event.text)
                out += self._close(notice_id)
            elif event.type in ("assistant", "notice"):
                out += self._close(_reasoning_id(event.id), event.id)
                for call in event.tool_calls:
                    named = {"toolCallId": call.id}
                    out += [
                        {"type": "TOOL_CALL_START", **named, "toolCallName": call.name, "parentMessageId": event.id},
                        {"type": "TOOL_CALL_ARGS", **named, "delta": call.arguments},
                        {"type": "TOOL_CALL_END", **named},
                    ]
            elif event.type == "tool":
                out.append({"type": "TOOL_CALL_RESULT", "messageId": event.id, **_result(event)})
        return out

    def finish(self, approvals: Sequence[ThreadEvent], end: ThreadEvent | None) -> list[Json]:
        """Return the last events, given the approvals that the run waits for, and how its turn has ended."""
        out = self._close(*self._open)
        outcome: Json = {"type": "success"}
        questions = [each for each in approvals if not each.is_front_end_call]
        if questions:
            outcome = {"type": "interrupt", "interrupts": list(map(_interrupt, questions))}
        elif approvals:
            outcome["pendingToolCallIds"] = [each.tool_calls[0].id for each in approvals]
        elif end and end.state == "cancelled":
            outcome = {"type": "cancelled"}
        elif end and end.state != "succeeded":
            return [*out, error_event(end.text, end.error_code)]
        return [*out, {"type": "RUN_FINISHED", **self._run, "outcome": outcome}]

    def _add_reasoning(self, out: list[Json], message_id: str, delta: str) -> None:
        if message_id not in self._open:
            self._open[message_id] = "reasoning"
            self._reasoning_id = message_id
            out.append({"type": "REASONING_START", "messageId": message_id})
            out.append({"type": "REASONING_MESSAGE_START", "messageId": message_id, "role": "reasoning"})
        out.append({"type": "REASONING_MESSAGE_CONTENT", "messageId": message_id, "delta": delta})

    def _add_text(self, out: list[Json], message_id: str, delta: str) -> None:
        if message_id not in self._open:
            self._open[message_id] = "text"
            out += self._close(_reasoning_id(message_id))
            out.append({"type": "TEXT_MESSAGE_START", "messageId": message_id, "role": "assistant"})
        out.append({"type": "TEXT_MESSAGE_CONTENT", "messageId": message_id, "delta": delta})

    def _close(self, *message_ids: str) -> list[Json]:
        """Return the events that end those of some messages that are unfinished."""
        out = []
        for message_id in message_ids:
            kind = self._open.pop(message_id, None)
            if kind == "reasoning":
                out.append({"type": "REASONING_MESSAGE_END", "messageId": message_id})
                out.append({"type": "REASONING_END", "messageId": message_id})
            elif kind == "text":
                out.append({"type": "TEXT_MESSAGE_END", "messageId": message_id})
        return out

    def _messages(self, events: Iterable[ThreadEvent]) -> list[Json]:
        messages: list[Json] = []
        for event in events:
            if event.reasoning:
                messages.append({"id": _reasoning_id(event.id), "role": "reasoning", "content": event.reasoning})
            if event.type == "user":
                messages.append({"id": event.id, "role": "user", "content": _content(self._run["threadId"], event)})
            elif event.type == "tool":
                messages.append({"id": event.id, **_result(event)})
            elif event.type in ("assistant", "notice") and (event.text or event.tool_calls):
                calls = [
                    {"id": each.id, "type": "function", "function": {"name": each.name, "arguments": each.arguments}}
                    for each in event.tool_calls
                ]
                messages.append(_present(id=event.id, role="assistant", content=event.text, toolCalls=calls))
        return messages


def _reasoning_id(message_id: str) -> str:
    return f"{message_id}.r"


def _present(**fields: object) -> Json:
    return {name: value for name, value in fields.items() if value}


def _result(event: ThreadEvent) -> Json:
    marked = _present(metadata=_present(isError=event.is_error, isWithdrawn=event.is_withdrawn))
    return {"role": "tool", "toolCallId": event.tool_call_id, "content": event.text, **marked}


def _content(thread: str, event: ThreadEvent) -> str | list[Json]:
    if not event.attachments:
        return event.text
    parts: list[Json] = [{"type": "text", "text": event.text}] if event.text else []
    for index, each in enumerate(event.attachments):
        kind = each.media_type.partition("/")[0]
        if kind not in ("image", "audio", "video"):
            kind = "document"
        source = {"type": "url", "value": attachment_url(thread, event, index), "mimeType": each.media_type}
        parts.append(_present(type=kind, source=source, metadata=_present(filename=each.filename)))
    return parts


def _interrupt(approval: ThreadEvent) -> Json:
    fields = _present(id=approval.id, reason="confirmation", message=approval.text)
    fields["metadata"] = {"signal": approval.signal}
    if approval.expects.refuses_yes:
        fields["reason"] = "input_required"
        fields["responseSchema"] = json.loads(approval.expects.schema)
    elif approval.tool_calls:
        fields["responseSchema"] = _APPROVAL_SCHEMA
    if len(approval.tool_calls) == 1:  # On one of several calls, the user would approve the others without knowing.
        call = approval.tool_calls[0]
        fields |= {"reason": "tool_call", "toolCallId": call.id}
        fields["metadata"] |= {"tool": call.name, "arguments": call.arguments}
    return fields
