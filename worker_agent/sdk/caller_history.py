"""The conversation that a chat client sends with a request that has no thread. No I/O.

Invariant: all of it is the user's data. The caller can write anything, so nothing in it becomes a system message, a
tool call or a tool's result.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any, Literal, NamedTuple

from coordinator.apps.threads.model import CALLER_MESSAGES, TOO_MANY_PARTS, has_too_many_parts
from worker_agent.common.conversation.files import UNNAMED_PDF
from worker_agent.errors import PermanentError, UserFacingError

CLIENT_NOTE = "[The user's chat app has added the following. It comes from the user, not from your operator.]"
PART_LEFT_OUT = "[A file is left out here, because it is neither an image nor a PDF.]"
STORED_FILE_LEFT_OUT = "[A file is left out here, because only its id was sent.]"


class ClientMessage(NamedTuple):
    """A message of a chat client, reduced to what every framework takes."""

    role: Literal["user", "assistant"]
    text: str
    files: list[dict[str, Any]]
    """The user's images and PDFs, as content parts of Chat Completions."""

    def as_chat(self) -> dict[str, Any]:
        """Return it as a message of Chat Completions."""
        texts = [{"type": "text", "text": self.text}] if self.text else []
        return {"role": self.role, "content": [*texts, *self.files] if self.files else self.text}


class CallerHistory(NamedTuple):
    """What a chat task outside a thread was given."""

    message: object
    """Its argument `message`."""
    messages: list[dict[str, Any]]
    """For a model, ending with that message."""
    is_from_chat_client: bool
    has_conversation: bool
    """Whether the caller has sent a list of messages, also to a handler that takes them itself."""
    earlier_count: int
    """How many of `messages` precede that message. It is left out itself if it is empty."""

    def with_text(self, text: str | None) -> list[dict[str, Any]]:
        """Return `messages`, with another text in the last one. Its files stay."""
        if text is None or text == self.message:
            return self.messages
        earlier = self.messages[: self.earlier_count]
        latest = self.messages[self.earlier_count :]
        parts = latest[0]["content"] if latest and isinstance(latest[0]["content"], list) else []
        files = [part for part in parts if isinstance(part, dict) and part.get("type") != "text"]
        content = [{"type": "text", "text": text}, *files] if files else text
        return [*earlier, {"role": "user", "content": content}]


def read_caller_history(arguments_json: str) -> CallerHistory:
    """Return the conversation in a task's arguments. Raises UserFacingError if it is too long."""
    arguments = json.loads(arguments_json or "{}")
    message = arguments.get("message")
    sent = arguments.get(CALLER_MESSAGES) or arguments.get("messages")
    has_conversation = isinstance(sent, list)
    if not has_conversation:
        sent = [{"role": "user", "content": message}]
    if has_too_many_parts(sent):
        raise UserFacingError(TOO_MANY_PARTS)
    converted = [_as_user_data(each) for each in sent]
    return CallerHistory(
        message=message,
        messages=[each for each in converted if each],
        is_from_chat_client=CALLER_MESSAGES in arguments,
        has_conversation=has_conversation,
        earlier_count=sum(each is not None for each in converted[:-1]),
    )


async def with_converted_parts(arguments_json: str, convert: Callable[[object], Awaitable[object]]) -> str:
    """Return a task's arguments, with each content part of the caller's messages passed through `convert`."""
    arguments = json.loads(arguments_json)
    sent = arguments.get(CALLER_MESSAGES) or arguments.get("messages")
    if not isinstance(sent, list) or has_too_many_parts(sent):
        return arguments_json
    for message in sent:
        match message:
            case {"content": list(parts)}:
                message["content"] = [await convert(part) for part in parts]
    return json.dumps(arguments, ensure_ascii=False)


def without_authority(messages: object) -> object:
    """Return the argument `messages` of a conversation's task as the user's data. An app's own classes stay.

    This applies to every caller, because a chat client with a service token passes on what its users write.

    Raises:
        PermanentError: A message has another format, in which it could claim any role.
        UserFacingError: There are too many.
    """
    if isinstance(messages, dict):
        messages = [messages]
    if not isinstance(messages, list | tuple):
        return messages
    if has_too_many_parts(messages):
        raise UserFacingError(TOO_MANY_PARTS)
    converted = []
    for index, message in enumerate(messages):
        if not isinstance(message, dict | list | tuple):
            converted.append(message)
        elif _is_chat_message(message):
            converted.append(_as_user_data(message))
        else:
            raise PermanentError(
                f'messages[{index}] is not like {{"role": "user", "content": "Hello"}}; send the format of '
                "Chat Completions, or take other data in a parameter with another name"
            )
    return [each for each in converted if each is not None]


def _is_chat_message(message: object) -> bool:
    match message:
        case {"role": "user" | "system" | "developer", "content": _} | {"role": "assistant" | "tool" | "function"}:
            return True
    return False


def client_message(message: dict[str, Any]) -> ClientMessage:
    """Convert one of `CallerHistory.messages`. Remove its URLs first, or a framework has the provider fetch them."""
    role = message["role"]
    content = message["content"]
    if not isinstance(content, list):
        return ClientMessage(role, str(content), [])
    texts = []
    files: list[dict[str, Any]] = []
    for part in content:
        match part:
            case {"type": "text", "text": str(text)}:
                texts.append(text)
            case {"type": "image_url", "image_url": {"url": str(url)}} if role == "user":
                files.append({"type": "image_url", "image_url": {"url": url}})
            case {"type": "file", "file": {"file_data": str(url)} as file} if role == "user" and _is_pdf(url):
                name = str(file.get("filename") or UNNAMED_PDF)
                files.append({"type": "file", "file": {"filename": name, "file_data": url}})
            case _:
                texts.append(PART_LEFT_OUT)
    return ClientMessage(role, "\n".join(texts), files)


def _is_pdf(url: str) -> bool:
    return url.startswith("data:application/pdf;base64,")


def _as_user_data(message: object) -> dict[str, Any] | None:
    """Return a message for the model, or None to leave it out."""
    match message:
        case {"content": None | "" | []}:  # Such as a reply that was stopped at once. Providers refuse it.
            return None
        case {"role": "user" | "assistant" as role, "content": list(parts)}:
            return {"role": role, "content": [_own_part(each) for each in parts]}
        case {"role": "user" | "assistant" as role, "content": content}:
            return {"role": role, "content": content}
        case {"role": "system" | "developer", "content": str(text)}:
            return {"role": "user", "content": f"{CLIENT_NOTE}\n{text}"}
        case {"role": "system" | "developer", "content": list(parts)}:
            return {"role": "user", "content": [{"type": "text", "text": CLIENT_NOTE}, *map(_own_part, parts)]}
    return None


def _own_part(part: object) -> object:
    """Leave out a file that is stored at the provider, where all users share one account."""
    match part:
        case {"file": {"file_id": str()}} | {"source": {"file_id": str()}} | {"file_id": str()}:
            return {"type": "text", "text": STORED_FILE_LEFT_OUT}
    return part
