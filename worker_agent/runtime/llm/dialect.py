"""Measure, shorten and cut messages, whether they are those of `ctx.llm` or of a framework. Pure.

A message's *content* is a string, a list of parts, or any other JSON value that a tool has returned. The frameworks'
parts are alike enough for one set of functions.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Literal, TypeAlias

from worker_agent.common.conversation.budget import MESSAGE_TOKENS, fair_share, first_kept, shorten
from worker_agent.common.conversation.files import PDF_TYPE, inline_file
from worker_agent.common.conversation.history import LEFT_OUT, SUMMARY_OPENING
from worker_agent.runtime.llm.messages import estimate_tokens, shortened
from worker_agent.runtime.metering.message_text import is_file

Json: TypeAlias = dict[str, Any]
Role = Literal["system", "user", "assistant", "tool"]

FILE_LEFT_OUT = "[A file is left out here.]"
NO_MESSAGE = "(no message)"
"""The text of a placeholder message, inserted for models that require user and assistant messages to alternate."""


@dataclass(frozen=True, kw_only=True)
class Dialect[M]:
    """How to read and make the messages of one framework."""

    from_chat: Callable[[Sequence[Json]], list[M]]
    """Converts Chat Completions messages to the framework's. Only user messages have a list as their content."""
    text_part: Callable[[str], Any]
    role: Callable[[M], Role]
    contents: Callable[[M], list[Any]]
    """Returns all that the model reads of a message, including the arguments of its tool calls."""
    has_calls: Callable[[M], bool]
    results: Callable[[Sequence[M]], Json]
    """Returns the contents of the tools' results, by the ids of their calls."""
    edit_content: Callable[[M, Callable[[Any], Any]], M]
    """Returns a copy of a user's or a tool's message, whose content has passed through a function."""
    has_reasoning: Callable[[M], bool]
    """Returns whether an assistant's message has reasoning or a signature, which only its provider can verify."""
    without_reasoning: Callable[[M], M | None]
    """Returns only the text and the tool calls of an assistant's message, or None if it has neither. The provider's ids
    of its items go too, because OpenAI refuses one without the reasoning before it."""
    shorten_reply: Callable[[M, int], M] | None = None
    """Shortens each text of an assistant message to a number of tokens.

    It is None for frameworks, whose assistant messages must stay unchanged because the provider has signed them.
    """

    def message(self, role: Role, text: str) -> M:
        """Return a text as a message of the user or the assistant."""
        return self.from_chat([{"role": role, "content": text}])[0]

    def tokens(self, messages: Sequence[M]) -> int:
        """Estimate the tokens of some messages, excluding the content of system messages."""
        return MESSAGE_TOKENS * len(messages) + sum(self._sizes(messages))

    def _sizes(self, messages: Sequence[M]) -> list[int]:
        contents = [each for message in messages if self.role(message) != "system" for each in self.contents(message)]
        return [size for content in contents for size in _content_sizes(content)]

    def shortened(self, messages: Sequence[M], tokens_max: int) -> list[M]:
        """Return messages whose longest texts are shortened, so that together they fit `tokens_max`."""
        share = fair_share(self._sizes(messages), tokens_max)
        edited = self._edited(messages, lambda content: _shorten_content(content, share))
        if not self.shorten_reply:
            return edited
        return [self.shorten_reply(each, share) if self.role(each) == "assistant" else each for each in edited]

    def without_files(self, messages: Sequence[M], is_left_out: Callable[[Any], bool] = lambda _: True) -> list[M]:
        """Return messages in which a note replaces each file that `is_left_out` selects, by default every file."""

        def edit(part: Any) -> Any:
            return self.text_part(FILE_LEFT_OUT) if is_file(part) and is_left_out(part) else part

        return self._edited(messages, lambda content: _edit_parts(content, edit))

    def with_labels_only(self, messages: Sequence[M], labels: Sequence[str]) -> list[M]:
        """Return a turn's messages in which the user's attachments are only named, and all other files left out.

        Args:
            labels: The `file_label` of each attachment, in order. A framework's part has no name for an image.
        """
        pending = list(labels)

        def named(part: Any) -> Any:
            text = part["text"] if _is_text(part) else part
            is_attachment = pending and (is_file(part) or (isinstance(text, str) and text.startswith(pending[0])))
            return self.text_part(pending.pop(0)) if is_attachment else part

        def edit(content: Any) -> Any:
            return [*map(named, content)] if isinstance(content, list) else content

        edited = [self.edit_content(each, edit) if self.role(each) == "user" else each for each in messages]
        return self.without_files(edited)

    def files(self, messages: Sequence[M]) -> list[Any]:
        """Return the parts of the user's and the tools' messages that are files."""
        given = [each for each in messages if self.role(each) in ("user", "tool")]
        contents = [each for message in given for each in self.contents(message)]
        return [part for content in contents for part in _parts_of(content) if is_file(part)]

    def pdfs(self, messages: Sequence[M]) -> set[str]:
        """Return the PDFs among `files`, in base64."""
        return {_pdf_data(part) for part in self.files(messages)} - {""}

    def with_pdf_texts(self, messages: Sequence[M], texts: Mapping[str, str]) -> list[M]:
        """Return messages in which PDFs are replaced with their texts. The keys of `texts` come from `pdfs`."""

        def edit(part: Any) -> Any:
            file = inline_file(part)
            if not file or file.data not in texts:
                return part
            return self.text_part(f"[Attached file {file.name or 'without a name'} ({PDF_TYPE})]\n{texts[file.data]}")

        return self._edited(messages, lambda content: _edit_parts(content, edit))

    def is_blank_reply(self, message: M) -> bool:
        """Return whether a message is the assistant's, and has neither a text, a file nor a tool call."""
        if self.role(message) != "assistant" or self.has_calls(message):
            return False
        contents = [each if isinstance(each, list) else [each] for each in self.contents(message)]
        parts = [part["text"] if _is_text(part) else part for each in contents for part in each]
        return not any(part.strip() if isinstance(part, str) else is_file(part) for part in parts)

    def turn_starts(self, messages: Sequence[M]) -> list[int]:
        """Return the indexes at which turns start: 0, and that of each user message.

        A user message directly after a tool result starts no turn, because it may hold that tool's images.
        """
        roles = enumerate(pairwise(map(self.role, messages)), start=1)
        return [0, *(index for index, (previous, role) in roles if role == "user" and previous != "tool")]

    def within_budget(self, messages: Sequence[M], budget_tokens: int) -> list[M]:
        """Return a conversation of about `budget_tokens` at most.

        Old turns are left out in large blocks, and long texts are shortened. The system's messages, the summary and the
        last turn always stay.
        """
        if self.tokens(messages) <= budget_tokens:
            return list(messages)
        *starts, last_start = self.turn_starts(messages)
        opening_end = next((index for index in range(last_start) if not self._is_opening(messages[index])), last_start)
        opening = self.shortened(messages[:opening_end], budget_tokens // 4)
        last_turn = self.shortened(messages[last_start:], budget_tokens * 5 // 8)
        room = budget_tokens - self.tokens(opening + last_turn)

        bounds = sorted({opening_end, last_start, *(each for each in starts if each > opening_end)})
        turns = [self.shortened(messages[start:end], budget_tokens // 4) for start, end in pairwise(bounds)]
        first = first_kept(bounds[:-1], [self.tokens(turn) for turn in turns], room)
        if first:
            opening += [each for turn in turns[:first] for each in turn if self.role(each) == "system"]
            opening.append(self.message("user", LEFT_OUT))
        return [*opening, *(each for turn in turns[first:] for each in turn), *last_turn]

    def _is_opening(self, message: M) -> bool:
        texts = [each for each in self.contents(message) if isinstance(each, str)]
        return self.role(message) == "system" or any(each.startswith(SUMMARY_OPENING) for each in texts)

    def alternating(self, messages: Sequence[M]) -> list[M]:
        """Return a conversation that the user begins, and in which one reply follows each of their messages.

        The chat templates of some open models insist on that. A tool loop counts as part of the reply that ends it.
        """
        runs: list[list[M]] = []
        last: list[M] = []
        """The latest group in `runs` whose role is not "system"."""
        for message in messages:
            role = self.role(message)
            last_role = self.role(last[0]) if last else None
            if role == "user" and last_role == "user":
                last.append(message)
                continue
            if role == "user" and last_role == "tool":
                runs.append([self.message("assistant", NO_MESSAGE)])
            elif role == "assistant" and (not last or (self._is_text_reply(last[0]) and self._is_text_reply(message))):
                runs.append([self.message("user", NO_MESSAGE)])
            runs.append([message])
            if role != "system":
                last = runs[-1]
        return [run[0] if len(run) == 1 else self._joined(run) for run in runs]

    def _is_text_reply(self, message: M) -> bool:
        return self.role(message) == "assistant" and not self.has_calls(message) and any(self.contents(message))

    def _joined(self, run: Sequence[M]) -> M:
        contents = [each for message in run for each in self.contents(message) if each]
        if all(isinstance(each, str) for each in contents):
            return self.edit_content(run[-1], lambda _: "\n\n".join(contents))
        parts = [part for each in contents for part in ([self.text_part(each)] if isinstance(each, str) else each)]
        return self.edit_content(run[-1], lambda _: parts)

    def _edited(self, messages: Sequence[M], edit: Callable[[Any], Any]) -> list[M]:
        return [self.edit_content(each, edit) if self.role(each) in ("user", "tool") else each for each in messages]


def _chat_contents(message: Json) -> list[Any]:
    return [message.get("content"), *(message.get("tool_calls") or ())]


CHAT = Dialect[Json](
    from_chat=list,
    text_part=lambda text: {"type": "text", "text": text},
    role=lambda message: "system" if message["role"] == "developer" else message["role"],
    contents=_chat_contents,
    has_calls=lambda message: bool(message.get("tool_calls")),
    results=lambda messages: {each["tool_call_id"]: each["content"] for each in messages if each["role"] == "tool"},
    edit_content=lambda message, edit: message | {"content": edit(message.get("content"))},
    has_reasoning=lambda _: False,  # `ctx.llm` sends none from earlier turns.
    without_reasoning=lambda message: message,
    shorten_reply=shortened,
)
"""The format of Chat Completions, which `ctx.llm` takes."""


def _parts_of(content: Any) -> list[Any]:
    """Return the items of a list. A tool's result may also be a single file."""
    if isinstance(content, list):
        return content
    return [content] if inline_file(content) else []


def _edit_parts(content: Any, edit: Callable[[Any], Any]) -> Any:
    parts = _parts_of(content)
    edited = [edit(part) for part in parts]
    return content if edited == parts else edited


def _content_sizes(content: Any) -> list[int]:
    """Return the estimated tokens of each text and file."""
    if not content:
        return []
    if _has_parts(content):
        return [size for part in content for size in _content_sizes(part)]
    if _is_text(content):
        return [estimate_tokens(content["text"])]
    # A model reads a tool's data as text, even where that looks like a file.
    return [estimate_tokens(content if is_file(content) else _as_text(content))]


def _shorten_content(content: Any, tokens_max: int) -> Any:
    if is_file(content) or sum(_content_sizes(content)) <= tokens_max:
        return content
    if _is_text(content):
        return content | {"text": shorten(content["text"], tokens_max)}
    if _has_parts(content):
        return [_shorten_content(part, tokens_max) for part in content]
    return shorten(_as_text(content), tokens_max)


def _has_parts(content: Any) -> bool:
    return isinstance(content, list) and any(is_file(part) or _is_text(part) for part in content)


def _is_text(part: Any) -> bool:
    return isinstance(part, dict) and "type" in part and isinstance(part.get("text"), str)


def _as_text(content: Any) -> str:
    """Return a text as it is, and any other content as JSON."""
    return content if isinstance(content, str) else json.dumps(content, ensure_ascii=False, default=str, skipkeys=True)


def _pdf_data(part: Any) -> str:
    """Return the base64 of a part that is a PDF, or else ""."""
    file = inline_file(part)
    return file.data if file and file.media_type == PDF_TYPE else ""
