"""Read the requests of the AI SDK's `useChat`, and render a thread as its messages and their chunks. No I/O.

A turn's whole reply is one message, with the turn's id. Each of its assistant events is a step. The protocol knows
approvals only for tool calls, so any other wait is a call of the tool QUESTION_TOOL.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any, Literal

import msgspec
from pydantic import BaseModel, Field

from coordinator.api.v1.thread_pb2 import Thread, ThreadEvent, ToolCall
from coordinator.apps.threads.drafts import Addition, Drafts
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN
from worker_agent.tasks.gateway.bodies import FileSource, join_texts
from worker_agent.tasks.gateway.front_ends import pages
from worker_agent.tasks.gateway.front_ends.intents import Action, Copy, Message
from worker_agent.tasks.gateway.threads import attachment_url

Json = dict[str, Any]

HEADERS = {"X-Vercel-AI-UI-Message-Stream": "v1"}
POSITION_HEADER = "X-Thread-Position"
"""The response header with the last thread position that the client has. A client may send it back as `seen`."""
_NOTICE_METADATA = {"fleet": {"isNotice": True}}
"""Marks a text that is not part of the reply. The client sends it back with that text."""
QUESTION_TOOL = "ask_user"
REPLY_CHANGED = "This reply has changed. Reload the conversation to see it."
WITHDRAWN = "Withdrawn by a later message."


class _Approval(BaseModel):
    id: str
    approved: bool | None = None
    reason: str | None = None


class _Part(BaseModel):
    type: str
    text: str = ""
    url: str = ""
    media_type: str = Field("", alias="mediaType")
    filename: str | None = None
    tool_call_id: str = Field("", alias="toolCallId")
    state: str = ""
    approval: _Approval | None = None
    provider_executed: bool | None = Field(None, alias="providerExecuted")
    provider_metadata: Any = Field(None, alias="providerMetadata")
    input: Any = None
    output: Any = None
    error_text: str | None = Field(None, alias="errorText")

    @property
    def is_page_result(self) -> bool:
        """Whether it is a call that the page has run itself."""
        return self.state in ("output-available", "output-error") and not self.provider_executed


class UIMessage(BaseModel):
    """A message, as far as the gateway reads it."""

    id: str
    role: str
    parts: list[_Part]

    def posted(self) -> Message:
        """Return what to post for a user's message."""
        files = [
            FileSource(each.url, each.media_type, each.filename or "") for each in self.parts if each.type == "file"
        ]
        return Message(self.id, join_texts([each.text for each in self.parts if each.type == "text"]), files)

    def answers(self) -> dict[str, object]:
        """Return the answers to a reply's approvals, by their ids."""
        given = [each.approval for each in self.parts if each.state == "approval-responded"]
        return {each.id: {"approved": each.approved, "reason": each.reason} for each in given if each}

    def tool_results(self) -> dict[str, str]:
        """Return the results of the calls that the page has run, by their ids."""
        finished = [each for each in self.parts if each.is_page_result]
        return {each.tool_call_id: pages.tool_result(each.output, each.error_text) for each in finished}


class ChatBody(BaseModel):
    """What `DefaultChatTransport` sends."""

    id: str
    messages: list[UIMessage] = Field(min_length=1)
    trigger: Literal["submit-message", "regenerate-message"] = "submit-message"
    message_id: str | None = Field(None, alias="messageId")
    seen: int | None = None
    # The transport's `body` adds these. assistant-ui sends the last two.
    context: Any = None
    system: Any = None
    tools: Any = None

    def subject(self) -> UIMessage:
        """Return the user's message to post, or the assistant's message to continue."""
        named = (each for each in self.messages if each.id == self.message_id)
        return next(named, self.messages[-1])

    def read_copy(self) -> Copy:
        """Return the client's copy of the thread. The subject must be the user's."""
        subject = self.subject()
        earlier = takewhile(lambda each: each is not subject, self.messages)
        action: Action
        if self.trigger == "regenerate-message":
            action = "regenerate" if self.message_id else "regenerate last"
        else:
            action = "edit" if self.message_id == subject.id else "send"
        earlier_ids = [each.id for each in earlier if each.role == "user"]
        return Copy(message=subject.posted(), earlier_ids=earlier_ids, seen=self.seen, action=action)

    def page(self) -> Json:
        """Return the task's `front_end` argument: the web page's context and tools. Raises InvalidRequest."""
        context = list(self.context) if isinstance(self.context, list) else [self.context]
        texts = [each.posted().text for each in self.messages if each.role == "system"]
        context += [pages.instructions(text) for text in (self.system, *texts) if text]
        offered = self.tools or {}
        if not isinstance(offered, dict) or not all(isinstance(each, dict) for each in offered.values()):
            raise InvalidRequest("invalid tools; send an object that maps each name to {description, parameters}")
        tools = [
            pages.tool_definition(name, each.get("description"), each.get("parameters"))
            for name, each in offered.items()
        ]
        return pages.page_argument(context=[each for each in context if each is not None], state=None, tools=tools)


def error_chunk(message: str, code: str = "") -> Json:
    """Return the chunk that ends a stream with an error. The protocol has no place for a code."""
    return {"type": "error", "errorText": message}


def ui_messages(thread: Thread, events: Sequence[ThreadEvent]) -> list[Json]:
    """Return some events as messages, turn by turn. A message that a turn has taken comes before that turn's reply."""
    takers = {each.id: each.taker for each in thread.turns} | {each.turn: each.taker for each in events if each.taker}
    turns: dict[str, list[ThreadEvent]] = {}
    for event in events:
        turns.setdefault(takers.get(event.turn) or event.turn, []).append(event)
    messages: list[Json] = []
    for turn, own in turns.items():
        messages += [_user_message(thread.id, each) for each in own if each.type == "user"]
        reply = ReplyRenderer(turn)
        chunks = reply.render(own)
        if chunks:
            messages.append(reply.message)
    return messages


def _user_message(thread: str, event: ThreadEvent) -> Json:
    parts = []
    for index, attachment in enumerate(event.attachments):
        part = {"type": "file", "mediaType": attachment.media_type, "url": attachment_url(thread, event, index)}
        if attachment.filename:
            part["filename"] = attachment.filename
        parts.append(part)
    if event.text:
        parts.append({"type": "text", "text": event.text})
    return {"id": event.id, "role": "user", "parts": parts}


class ReplyRenderer:
    """Converts one turn's events, from its beginning, to the AI SDK's stream chunks.

    `shown` has the parts of the reply that the client already has, which are not sent again.
    """

    def __init__(self, turn: str, shown: Sequence[_Part] = ()) -> None:
        self.turn = turn
        self.message: Json = {"id": turn, "role": "assistant", "parts": []}
        """The reply so far as one `UIMessage`, equal to what a client assembles from the chunks of stored events."""
        self._out: list[Json] = []
        self._is_started = False
        self._drafts = Drafts()
        self._step: str | None = None
        self._open: dict[str, str] = {}
        """The kind of the unfinished part of each assistant event, by its id."""
        self._calls: dict[str, Json] = {}
        self._unanswered: set[str] = set()
        self._about_calls: set[str] = set()
        """The ids of the approval events that ask for permission to run tool calls.

        Only the answer True approves these. Any other approval event is approved by every answer except False.
        """
        self._front_end_calls: dict[str, str] = {}
        """The ids of the calls that the page is to run, by those of their approvals."""
        self._shown_calls: dict[str, list[_Part]] = {}
        """The tool call parts that the client already has, by call id, latest first. Some models reuse an id."""
        for part in reversed(shown):
            if part.tool_call_id:
                self._shown_calls.setdefault(part.tool_call_id, []).append(part)
        self._shown_steps = _step_texts(shown)
        self._continued: set[str] = set()

    def render(self, events: Iterable[ThreadEvent]) -> list[Json]:
        """Return the chunks for the thread's next events. Raises Refused if the client must reload."""
        for event in events:
            if event.turn != self.turn or event.taker:
                continue
            has_text = event.type in ("draft", "assistant", "notice")
            if self._shown_steps and event.id not in self._continued and has_text:
                self._skip_shown(event)
            for addition in self._drafts.add(event):
                self._add(addition)
            if event.type in ("assistant", "notice"):
                self._on_message(event)
            elif event.type == "tool":
                self._on_result(event.tool_call_id, event.text, event.is_error)
            elif event.type == "approval":
                self._on_approval(event)
            elif event.type == "answer":
                self._on_answer(event)
            elif event.type == "end":
                self._on_end(event)
            elif event.type == "waiting":
                self._on_notice(event)
        return self._take()

    def finish(self, approvals: Sequence[ThreadEvent], end: ThreadEvent | None) -> list[Json]:
        """Return the last chunks, given the approvals that the turn waits for, or else its end."""
        for message_id in list(self._open):
            self._close(message_id)
        # Only now is it certain that a call has no result. Earlier, a replay would make the page run it again.
        for approval in approvals:
            if approval.is_front_end_call:
                self._offer(approval.tool_calls[0], is_provider_executed=False)
                # By this key a page runs the call only once. Some models use the same call id again.
                self._out[-1]["providerMetadata"] = {"fleet": {"callKey": approval.id}}
        if approvals:
            end = None
        out = self._take()
        if self._step is not None:
            out.append({"type": "finish-step"})
        if end is None or end.state == "succeeded":
            return [*out, {"type": "finish", "finishReason": "stop" if end else "tool-calls"}]
        return [*out, {"type": "abort"} if end.state == "cancelled" else error_chunk(end.text)]

    def _take(self) -> list[Json]:
        out = self._out
        self._out = []
        if out and not self._is_started:  # Not earlier, because another turn may take the message, and reply.
            self._is_started = True
            out.insert(0, {"type": "start", "messageId": self.turn})
        return out

    def _skip_shown(self, event: ThreadEvent) -> None:
        if event.text or event.reasoning:
            self._continued.add(event.id)
            self._drafts.add(ThreadEvent(type="draft", id=event.id, turn=self.turn, **self._shown_steps.pop(0)))
            self._drafts.add(ThreadEvent(type="draft", id=event.id, turn=self.turn, is_reset=True))

    def _enter(self, step: str) -> None:
        if step != self._step:
            if self._step is not None:
                self._out.append({"type": "finish-step"})
            self._out.append({"type": "start-step"})
            self.message["parts"].append({"type": "step-start"})
            self._step = step

    def _add(self, addition: Addition) -> None:
        message_id = addition.id
        if addition.is_replacement:
            if message_id != self._step or message_id in self._continued or self._open.keys() - {message_id}:
                raise Refused(RefusalReason.PRECONDITION, REPLY_CHANGED)
            self._open.clear()
            self._out.append({"type": "reset-step"})
        for kind, delta in ("reasoning", addition.reasoning), ("text", addition.text):
            if delta:
                if self._open.get(message_id) != kind:
                    self._close(message_id)
                    self._enter(message_id)
                    self._open[message_id] = kind
                    self._out.append({"type": f"{kind}-start", "id": message_id})
                self._out.append({"type": f"{kind}-delta", "id": message_id, "delta": delta})

    def _close(self, message_id: str) -> None:
        kind = self._open.pop(message_id, "")
        if kind:
            self._out.append({"type": f"{kind}-end", "id": message_id})

    def _on_notice(self, event: ThreadEvent) -> None:
        """Add a text that says that the turn waits. A stock page shows no data part."""
        part_id = f"notice/{event.turn}"
        self._out += [
            {"type": "text-start", "id": part_id, "providerMetadata": _NOTICE_METADATA},
            {"type": "text-delta", "id": part_id, "delta": f"{event.text}\n\n"},
            {"type": "text-end", "id": part_id},
        ]

    def _on_message(self, event: ThreadEvent) -> None:
        self._close(event.id)
        if event.reasoning:
            self.message["parts"].append(
                {"type": "reasoning", "id": event.id, "text": event.reasoning, "state": "done"}
            )
        if event.text:
            self.message["parts"].append({"type": "text", "text": event.text, "state": "done"})
        for call in event.tool_calls:
            self._add_call(event.id, call)

    def _add_call(self, step: str, call: ToolCall) -> None:
        if self._shown_calls.get(call.id):  # The client has it already, so it gets no chunk.
            shown = self._shown_calls[call.id].pop()
            self._calls[call.id] = shown.model_dump(by_alias=True, exclude_none=True)
            if shown.is_page_result:  # The client would send it for ever, unless `_settle` confirms or replaces it.
                self._calls[call.id]["state"] = "input-available"
            return
        self._enter(step)
        fields = self._offer(call, is_provider_executed=True)
        part = {"type": f"tool-{call.name}", "state": "input-available", **fields}
        self._calls[call.id] = part
        self.message["parts"].append(part)

    def _offer(self, call: ToolCall, *, is_provider_executed: bool) -> Json:
        """Add the chunk with a call's input, and return its fields. The page runs a call that is not the provider's."""
        arguments = _decode(call.arguments or "{}")
        fields = {"toolCallId": call.id, "input": arguments, "providerExecuted": is_provider_executed}
        self._out.append({"type": "tool-input-available", "toolName": call.name, **fields})
        return fields

    def _settle(self, part: Json, state: str, **fields: object) -> None:
        if not part["state"].startswith("output-"):
            part.update(state=state, **fields)
            self._out.append({"type": f"tool-{state}", "toolCallId": part["toolCallId"], **fields})

    def _on_result(self, call_id: str, text: str, is_error: bool) -> None:
        part = self._calls.get(call_id)
        if part is None:
            return
        if is_error:
            self._settle(part, "output-error", errorText=text, providerExecuted=True)
        else:
            output = _decode(text) if text.startswith(("{", "[")) else text
            self._settle(part, "output-available", output=output, providerExecuted=True)

    def _on_approval(self, event: ThreadEvent) -> None:
        if event.is_front_end_call:
            if event.tool_calls[0].id not in self._calls:
                self._add_call("", event.tool_calls[0])
            self._front_end_calls[event.id] = event.tool_calls[0].id
            return
        self._unanswered.add(event.id)
        if event.tool_calls:
            self._about_calls.add(event.id)
        if len(event.tool_calls) == 1:
            call = event.tool_calls[0]
        else:  # On one of several calls, the user would approve the others without knowing.
            question = msgspec.json.encode({"prompt": event.text, "signal": event.signal}).decode()
            call = ToolCall(id=event.id, name=QUESTION_TOOL, arguments=question)
        if call.id not in self._calls:
            self._add_call("", call)  # The client sends its answers once the last step has no unfinished call.
        part = self._calls[call.id]
        if _approval_id(part) != event.id:
            # The user must see the approval's copy of the call, in which invisible characters are marked.
            if part.get("input") != _decode(call.arguments or "{}"):
                part.update(self._offer(call, is_provider_executed=True))
            part.update(state="approval-requested", approval={"id": event.id})
            self._out.append({"type": "tool-approval-request", "approvalId": event.id, "toolCallId": call.id})

    def _on_answer(self, event: ThreadEvent) -> None:
        self._unanswered.discard(event.approval_id)
        if event.approval_id in self._front_end_calls and event.value:
            self._on_result(self._front_end_calls[event.approval_id], str(_decode(event.value)), is_error=False)
        for part in self._calls.values():
            if _approval_id(part) != event.approval_id:
                continue
            value = _decode(event.value or "false")
            if event.is_withdrawn:
                self._respond(part, is_approved=False, reason=WITHDRAWN)
            elif event.approval_id in self._about_calls:
                self._respond(part, is_approved=value is True)
            else:
                self._respond(part, is_approved=value is not False)
            is_question = part["toolCallId"] == event.approval_id
            if is_question:  # The answer is the result of QUESTION_TOOL.
                self._settle(part, "output-available", output=value)

    def _respond(self, part: Json, *, is_approved: bool, reason: str = "") -> None:
        approval = part["approval"]
        response = {"approved": is_approved, "reason": reason} if reason else {"approved": is_approved}
        if not response.items() <= approval.items():
            part["state"] = "approval-responded"
            approval.update(response)
            self._out.append({"type": "tool-approval-response", "approvalId": approval["id"], **response})
        if not is_approved:
            self._settle(part, "output-denied")

    def _on_end(self, event: ThreadEvent) -> None:
        for part in self._calls.values():  # The client would send the answer of an unfinished call for ever.
            if _approval_id(part) in self._unanswered:
                self._respond(part, is_approved=False)
            self._settle(part, "output-error", errorText=OUTCOME_UNKNOWN, providerExecuted=True)
        if event.state != "succeeded":
            self.message["metadata"] = {"state": event.state, "errorCode": event.error_code, "errorText": event.text}
            self._out.append({"type": "message-metadata", "messageMetadata": self.message["metadata"]})


def _approval_id(part: Json) -> str | None:
    approval: dict[str, str] = part.get("approval", {})
    return approval.get("id")


def _step_texts(parts: Sequence[_Part]) -> list[Json]:
    """Return the text and the reasoning of each step that has any."""
    steps: list[Json] = []
    for part in parts:
        if part.type == "step-start" or not steps:
            steps.append({"text": [], "reasoning": []})
        if part.type in steps[-1] and part.provider_metadata != _NOTICE_METADATA:
            steps[-1][part.type].append(part.text)
    joined = [{kind: "".join(pieces) for kind, pieces in step.items()} for step in steps]
    return [each for each in joined if any(each.values())]


def _decode(text: str) -> object:
    try:
        return msgspec.json.decode(text)
    except msgspec.DecodeError, RecursionError:
        return text
