"""Read AG-UI's requests, and render a thread as its events and messages. Pure.

Requests are the types of `ag-ui-protocol`. Events are dictionaries, which cost a tenth as much to encode; the tests
validate them against that package.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal

from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.threads.drafts import Drafts
from worker_agent.tasks.gateway.bodies import FileSource
from worker_agent.tasks.gateway.front_ends.runs import Message
from worker_agent.tasks.gateway.threads import attachment_url

if TYPE_CHECKING:
    from ag_ui.core import RunAgentInput

Json = dict[str, Any]

_APPROVAL_SCHEMA = {
    "type": "object",
    "properties": {"approved": {"type": "boolean"}, "reason": {"type": "string"}},
    "required": ["approved"],
}


def last_message(body: RunAgentInput) -> Message | None:
    """Return the message that ends the conversation, if it is the user's. Raises InvalidRequest."""
    last = next((each for each in reversed(body.messages) if each.role in ("user", "assistant", "tool")), None)
    if last is None or last.role != "user":
        return None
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
    return Message(last.id, "\n".join(part.text for part in last.content if part.type == "text"), files)


def answers(body: RunAgentInput) -> dict[str, object]:
    """Return the answers to interrupts, by their ids."""
    return {
        each.interrupt_id: each.status == "resolved" and (True if each.payload is None else each.payload)
        for each in body.resume or ()
    }


def error_event(message: str, code: str) -> Json:
    """Return the event that ends a run with an error."""
    return {"type": "RUN_ERROR", "message": message, "code": code}


class Renderer:
    """Renders one run. A change that no incremental event can express sets `is_stale`, and a `snapshot` must follow."""

    def __init__(self, body: RunAgentInput) -> None:
        self.is_stale = False
        self._run = {"threadId": body.thread_id, "runId": body.run_id}
        own = [each for each in body.messages if each.role not in ("system", "developer", "activity")]
        self._copy = [(each.id, "" if each.role == "user" else each.content or "") for each in own]
        """The client's messages at the start."""
        self._reasoning_id = next((each.id for each in reversed(own) if each.role == "reasoning"), "")
        """The client's last reasoning message."""
        self._drafts = Drafts()
        self._open: dict[str, Literal["text", "reasoning"]] = {}
        """The kind of each unfinished message, by its id."""

    def start(self) -> Json:
        """Return the first event."""
        return {"type": "RUN_STARTED", **self._run, "protocolVersion": "1.0"}

    def has(self, events: Sequence[ThreadEvent]) -> bool:
        """Return whether the client's messages end with those of a thread's last events."""
        stored = [(e["id"], "" if e["role"] == "user" else e.get("content", "")) for e in self._messages(events)]
        return bool(stored) and stored == (self._copy if events[0].position == 1 else self._copy[-len(stored) :])

    def snapshot(self, events: Sequence[ThreadEvent]) -> list[Json]:
        """Replace the client's messages with those of some events. Drafts start again."""
        messages = self._messages(events)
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
        """Return what the next events and drafts add, up to one that makes the renderer stale."""
        out: list[Json] = []
        for event in events:
            additions = self._drafts.add(event)
            if event.type == "user" or any(each.is_replacement for each in additions):
                self.is_stale = True
                break
            for message_id, text, reasoning, _ in additions:
                if reasoning:
                    self._add_reasoning(out, _reasoning_id(message_id), reasoning)
                if text:
                    self._add_text(out, message_id, text)
            if event.type == "assistant":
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
        if approvals:
            outcome = {"type": "interrupt", "interrupts": list(map(_interrupt, approvals))}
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
            elif event.type == "assistant" and (event.text or event.tool_calls):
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
    marked = _present(metadata=_present(isError=event.is_error))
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
    if approval.tool_calls:
        fields["responseSchema"] = _APPROVAL_SCHEMA
    if len(approval.tool_calls) == 1:  # On one of several calls, the user would approve the others without knowing.
        call = approval.tool_calls[0]
        fields |= {"reason": "tool_call", "toolCallId": call.id}
        fields["metadata"] |= {"tool": call.name, "arguments": call.arguments}
    return fields
