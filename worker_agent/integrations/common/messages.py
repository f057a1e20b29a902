"""Measure, shorten and cut the messages of any framework. Pure.

A message's *content* is a string, a list of parts, or any other JSON value that a tool has returned. The frameworks'
parts are alike enough for one set of functions.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Generic, Literal, TypeVar

from coordinator.features.threads.budget import FILE_TOKENS, MESSAGE_TOKENS, first_kept, shorten, text_tokens
from coordinator.features.threads.history import LEFT_OUT
from worker_agent.sdk.adapter import ClientMessage

M = TypeVar("M")
Role = Literal["system", "user", "assistant", "tool"]

FILE_CHARS_PER_TOKEN = 400
"""Providers also limit a request's bytes. At this rate, a history of 64,000 tokens has at most 20 MB of files."""
FILE_LEFT_OUT = "[A file is left out here.]"
_FILE_TYPES = ("image", "image_url", "input_image", "file", "input_file", "audio", "input_audio", "video")
_PDF_URL = "data:application/pdf;base64,"


@dataclass(frozen=True)
class Dialect(Generic[M]):
    """How to read and make the messages of one framework."""

    user_message: Callable[[str], M]
    assistant_message: Callable[[str], M]
    from_client: Callable[[ClientMessage], M]
    role: Callable[[M], Role]
    contents: Callable[[M], list[Any]]
    """Returns all that the model reads of a message, including the arguments of its tool calls."""
    edit_content: Callable[[M, Callable[[Any], Any]], M]
    """Returns a copy of a user's or a tool's message, whose content has passed through a function."""
    without_text: Callable[[M], M | None]
    """Returns an assistant's message without what it says to the user, or None if that is all of it."""
    has_reasoning: Callable[[M], bool]
    """Returns whether an assistant's message has reasoning or a signature, which only its provider can verify."""
    without_reasoning: Callable[[M], M | None]
    """Returns only the text and the tool calls of an assistant's message, or None if it has neither. The provider's ids
    of its items go too, because OpenAI refuses one without the reasoning before it."""

    def as_heard(self, messages: Sequence[M], heard: str) -> list[M]:
        """Return a turn's messages with `heard` as its only reply. Its tool calls stay, because they ran."""
        kept = list(messages)
        while kept and self.role(kept[-1]) == "assistant":  # The last reply goes whole, with its signed reasoning.
            kept.pop()
        # What precedes the user's message was said before this turn.
        start = next((index for index, each in enumerate(kept) if self.role(each) == "user"), 0)
        edited = [self.without_text(each) if self.role(each) == "assistant" else each for each in kept[start:]]
        reply = [self.assistant_message(heard)] if heard.strip() else []
        return [*kept[:start], *(each for each in edited if each is not None), *reply]

    def tokens(self, messages: Sequence[M]) -> int:
        """Estimate the size of some messages."""
        tokens = MESSAGE_TOKENS * len(messages)
        for message in messages:
            tokens += sum(map(_content_tokens, self.contents(message)))
        return tokens

    def shortened(self, messages: Sequence[M], tokens_max: int) -> list[M]:
        """Return messages in which no text of the user or a tool exceeds `tokens_max`."""
        return self._edited(messages, lambda content: _shorten_content(content, tokens_max))

    def without_files(self, messages: Sequence[M], is_left_out: Callable[[Any], bool] = lambda _: True) -> list[M]:
        """Return messages in which a note replaces each file, or those of `files` that a function selects."""

        def edit(content: Any) -> Any:
            if not isinstance(content, list):
                return content
            return [
                _text_part(FILE_LEFT_OUT, like=part) if _is_file(part) and is_left_out(part) else part
                for part in content
            ]

        return self._edited(messages, edit)

    def files(self, messages: Sequence[M]) -> list[Any]:
        """Return the parts of the user's and the tools' messages that are files."""
        given = [each for each in messages if self.role(each) in ("user", "tool")]
        lists = [each for message in given for each in self.contents(message) if isinstance(each, list)]
        return [part for parts in lists for part in parts if _is_file(part)]

    def pdfs(self, messages: Sequence[M]) -> set[str]:
        """Return the PDFs among `files`, in base64."""
        return {_pdf_data(part) for part in self.files(messages)} - {""}

    def with_pdf_texts(self, messages: Sequence[M], texts: Mapping[str, str]) -> list[M]:
        """Return messages in which PDFs are replaced with their texts. The keys of `texts` come from `pdfs`."""

        def edit(content: Any) -> Any:
            if not isinstance(content, list):
                return content
            return [
                _text_part(texts[_pdf_data(part)], like=part) if _pdf_data(part) in texts else part for part in content
            ]

        return self._edited(messages, edit)

    def with_fewer_turns(self, messages: Sequence[M], opening: Collection[str]) -> list[M] | None:
        """Return a prompt without a block of its oldest turns, or None if it has only the last one.

        A hook may have edited the prompt, so here a turn is whatever begins with a user's message.

        Args:
            opening: The texts of the user's messages that must stay, as the system's do.
        """
        standing: list[M] = []
        rest: list[M] = []
        for message in messages:
            role = self.role(message)
            text = self.contents(message)[0] if role == "user" else None
            if text == LEFT_OUT:
                continue
            if not rest and (role == "system" or text in list(opening)):
                standing.append(message)
            else:
                rest.append(message)

        # A user's message directly after a result may hold that tool's images.
        roles = enumerate(pairwise(map(self.role, rest)), start=1)
        starts = [0, *(index for index, (previous, role) in roles if role == "user" and previous != "tool")]
        if len(starts) == 1:
            return None
        sizes = [self.tokens(rest[start:end]) for start, end in pairwise(starts)]
        # A power of two stays the same while turns are added, and so does the beginning of the prompt.
        room = 1 << (sum(sizes) - 1).bit_length() - 1
        first = first_kept(starts[:-1], sizes, room)
        return [*standing, self.user_message(LEFT_OUT), *rest[starts[first] :]]

    def _edited(self, messages: Sequence[M], edit: Callable[[Any], Any]) -> list[M]:
        # Providers sign the model's own messages, so those must stay as they are.
        return [self.edit_content(each, edit) if self.role(each) in ("user", "tool") else each for each in messages]


def decode_pdf(data: str) -> bytes:
    """Return a PDF from `Dialect.pdfs`. Pydantic uses the URL-safe alphabet."""
    return base64.urlsafe_b64decode(data.replace("+", "-").replace("/", "_"))


def _content_tokens(content: Any) -> int:
    if isinstance(content, str):
        return text_tokens(content)
    if isinstance(content, list):
        return sum(map(_content_tokens, content))
    if not content:
        return 0
    if _is_file(content):
        return FILE_TOKENS + _chars(content) // FILE_CHARS_PER_TOKEN
    return text_tokens(content["text"] if _is_text(content) else _as_json(content))


def _shorten_content(content: Any, tokens_max: int) -> Any:
    if _is_file(content) or _content_tokens(content) <= tokens_max:
        return content
    if _is_text(content):
        return content | {"text": shorten(content["text"], tokens_max)}
    if isinstance(content, list) and any(_is_file(part) or _is_text(part) for part in content):
        return [_shorten_content(part, tokens_max) for part in content]
    return shorten(content if isinstance(content, str) else _as_json(content), tokens_max)


def _is_file(part: Any) -> bool:
    return isinstance(part, dict) and (part.get("type") in _FILE_TYPES or part.get("kind") == "binary")


def _is_text(part: Any) -> bool:
    return isinstance(part, dict) and "type" in part and isinstance(part.get("text"), str)


def _chars(value: Any) -> int:
    """Return the length of the strings in a part, without copying a file."""
    if isinstance(value, dict):
        return sum(map(_chars, value.values()))
    return len(value) if isinstance(value, str) else 0


def _as_json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=str, skipkeys=True)


def _pdf_data(part: Any) -> str:
    """Return the base64 of a part that is a PDF, or else ""."""
    match part:
        case {"kind": "binary", "media_type": "application/pdf", "data": str(data)}:  # Pydantic AI
            return data
        case {"type": "file", "mime_type": "application/pdf", "base64": str(data)}:  # LangChain
            return data
        case {"type": "input_file", "file_data": str(url)} if url.startswith(_PDF_URL):  # The OpenAI Agents SDK
            return url.removeprefix(_PDF_URL)
    return ""


def _text_part(text: str, *, like: dict[str, Any]) -> Any:
    """Return a text as a part of the same framework as a file."""
    if like.get("kind") == "binary":
        return text
    return {"type": "input_text" if like["type"] in ("input_file", "input_image") else "text", "text": text}
