"""Make a thread's conversation acceptable to a model that has refused it.

A thread sends the same messages again in every turn, so one refusal would otherwise be the end of it. A refused request
costs nothing, which makes it cheap to find out what the model takes. Each remedy is tried only if it changes something:

    The provider says       Remedies, in this order
    too long                PDFs as text; half as many tokens, again and again
    any other bad request   PDFs as text; no files from earlier turns; no two messages of one role in a row

All this happens inside the call's step, so a replay does not depend on it. Later turns go without the files that a bad
request has cost (../refused.py).
"""

from __future__ import annotations

import base64
import binascii
import json
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import pairwise
from typing import Any, TypeAlias

from coordinator.features.threads.budget import FILE_TOKENS, MESSAGE_TOKENS, fair_share, first_kept, text_tokens
from coordinator.features.threads.history import LEFT_OUT, SUMMARY_OPENING
from worker_agent.runtime.llm.documents import PDF_TYPE, DocumentTexts
from worker_agent.runtime.llm.errors import ModelRefusal
from worker_agent.runtime.llm.messages import Reply, shortened
from worker_agent.runtime.llm.refused import RefusedParts, file_digest

Json: TypeAlias = dict[str, Any]

BUDGET_TOKENS_MIN = 256
FILE_LEFT_OUT = "[A file is left out here, because the model does not take it.]"
_FILE_PARTS = ("image_url", "file", "input_audio")
_INSTRUCTIONS = ("system", "developer")
_PDF_URL = f"data:{PDF_TYPE};base64,"
_log = logging.getLogger("task")


class Fitting:
    """What one attempt has learned about one model. The later calls of a tool loop start from there.

    Args:
        takes_documents: False if the model is known to take no PDFs.
        budget_tokens: The room for the messages other than instructions, or 0 if it is unknown.
        on_too_long: Is told the estimated tokens of each conversation that was too long.
        known_refusals: What earlier attempts have learned.
        on_refused: Is told what this one has learned.
    """

    def __init__(
        self,
        pdf_texts: DocumentTexts,
        *,
        takes_documents: bool,
        budget_tokens: int,
        on_too_long: Callable[[int], None],
        known_refusals: RefusedParts,
        on_refused: Callable[[RefusedParts], None],
    ) -> None:
        self._known_refusals = known_refusals
        self._on_refused = on_refused
        self._pdf_texts = pdf_texts
        self._on_too_long = on_too_long
        self._budget_tokens = budget_tokens
        self._takes_documents = takes_documents
        self._takes_earlier_files = True
        self._takes_repeated_roles = True

    async def ask(self, messages: list[Json], send: Callable[[list[Json]], Awaitable[Reply]]) -> Reply:
        """Return the reply to as much of a conversation as the model accepts. Raises what `send` raises."""
        fitted = await self._fit(messages)
        bad_request: list[Json] = []
        while True:
            try:
                reply = await send(fitted)
            except ModelRefusal as refusal:
                refused = fitted
                if not refusal.is_too_long:
                    bad_request = bad_request or refused
                for remedy in self._remedies(refusal, refused):
                    fitted = await self._fit(messages)
                    if fitted != refused:
                        _log.warning("%s; trying again %s", refusal, remedy)
                        break
                else:
                    raise
            else:
                self._on_refused(self._changed_files(bad_request))
                return reply

    def _changed_files(self, refused: list[Json]) -> RefusedParts:
        """Return the files of a refused request that the remedies have replaced."""
        changed = RefusedParts()
        last_start = _start_of_last_turn(refused)
        for index, message in enumerate(refused):
            for file in filter(_is_file, _parts(message)):
                if _pdf_of(file) and not self._takes_documents:
                    changed.pdfs_as_text.add(file_digest(file))
                elif index < last_start and not self._takes_earlier_files:
                    changed.files_left_out.add(file_digest(file))
        return changed

    def _remedies(self, refusal: ModelRefusal, refused: list[Json]) -> Iterator[str]:
        """Apply one more remedy for each item that is taken, and describe it."""
        if not refusal.is_too_long and not refusal.is_bad_request:
            return
        if any(_pdf_of(part) for message in refused for part in _parts(message)):
            self._takes_documents = False
            yield "with the text of its PDFs"
        if refusal.is_too_long:
            tokens = sum(_tokens(each) for each in refused if each["role"] not in _INSTRUCTIONS)
            self._on_too_long(tokens)
            # With a power of two, the next turn arrives at the same budget, and so at the same cut.
            budget_tokens = 1 << (tokens * 3 // 4).bit_length() >> 1
            if self._budget_tokens:
                budget_tokens = min(budget_tokens, self._budget_tokens // 2)
            if budget_tokens >= BUDGET_TOKENS_MIN:
                self._budget_tokens = budget_tokens
                yield f"with about {budget_tokens:,} tokens of the conversation"
            return
        self._takes_earlier_files = False
        yield "without the files of earlier turns"
        self._takes_repeated_roles = False
        yield "with consecutive messages of one role joined"

    async def _fit(self, messages: list[Json]) -> list[Json]:
        if not self._takes_documents or self._known_refusals.pdfs_as_text:
            messages = [await self._with_pdf_texts(each) if _parts(each) else each for each in messages]
        if not self._takes_earlier_files or self._known_refusals.files_left_out:
            start = _start_of_last_turn(messages)
            messages = [*map(self._without_files, messages[:start]), *messages[start:]]
        if self._budget_tokens:
            messages = within_budget(messages, self._budget_tokens)
        if not self._takes_repeated_roles:
            messages = _with_alternating_roles(messages)
        return messages

    async def _with_pdf_texts(self, message: Json) -> Json:
        parts = []
        for part in _parts(message):
            encoded = _pdf_of(part)
            needs_text = encoded and (
                not self._takes_documents or file_digest(part) in self._known_refusals.pdfs_as_text
            )
            if not needs_text:
                parts.append(part)
                continue
            try:
                pdf = base64.b64decode(encoded)
            except binascii.Error:
                pdf = b""
            label = f"[Attached file {part['file'].get('filename') or 'without a name'} ({PDF_TYPE})]"
            parts.append({"type": "text", "text": f"{label}\n{await self._pdf_texts.text_of(pdf)}"})
        return message | {"content": parts}

    def _without_files(self, message: Json) -> Json:
        def is_left_out(file: Json) -> bool:
            return not self._takes_earlier_files or file_digest(file) in self._known_refusals.files_left_out

        if not _parts(message):
            return message
        note = {"type": "text", "text": FILE_LEFT_OUT}
        return message | {
            "content": [note if _is_file(each) and is_left_out(each) else each for each in _parts(message)]
        }


def within_budget(messages: list[Json], budget_tokens: int) -> list[Json]:
    """Return a conversation whose messages other than instructions have about `budget_tokens` at most. Pure.

    Old turns are left out in large blocks, and long texts are shortened. The instructions, the summary and the last
    turn always stay.
    """
    if sum(_tokens(each) for each in messages if each["role"] not in _INSTRUCTIONS) <= budget_tokens:
        return messages
    opening_end = next(index for index, each in enumerate(messages) if each["role"] not in _INSTRUCTIONS)
    content = messages[opening_end].get("content")
    has_summary = isinstance(content, str) and content.startswith(SUMMARY_OPENING)
    last_start = _start_of_last_turn(messages)
    if has_summary and opening_end < last_start:
        opening_end += 1

    opening = _shortened_to(messages[:opening_end], budget_tokens // 4)
    last_turn = _shortened_to(messages[max(opening_end, last_start) :], budget_tokens * 5 // 8)
    room = budget_tokens - sum(_tokens(each) for each in opening + last_turn if each["role"] not in _INSTRUCTIONS)

    earlier = range(opening_end, last_start)
    starts = [index for index in earlier if index == opening_end or _begins_turn(messages, index)]
    turns = [_shortened_to(messages[start:end], budget_tokens // 4) for start, end in pairwise([*starts, last_start])]
    first = first_kept(starts, [sum(map(_tokens, turn)) for turn in turns], room)
    if first:
        opening += [each for turn in turns[:first] for each in turn if each["role"] in _INSTRUCTIONS]
        opening.append({"role": "user", "content": LEFT_OUT})
    return [*opening, *(each for turn in turns[first:] for each in turn), *last_turn]


def _shortened_to(messages: Sequence[Json], tokens_max: int) -> list[Json]:
    """Return messages whose longest texts are shortened, so that all but the instructions fit `tokens_max`."""
    sizes = [size for each in messages if each["role"] not in _INSTRUCTIONS for size in _sizes(each)]
    share = fair_share(sizes, tokens_max)
    return [each if each["role"] in _INSTRUCTIONS else shortened(each, share) for each in messages]


def _begins_turn(messages: Sequence[Json], index: int) -> bool:
    return bool(messages[index]["role"] == "user")


def _start_of_last_turn(messages: Sequence[Json]) -> int:
    return next((index for index in reversed(range(len(messages))) if _begins_turn(messages, index)), 0)


def _tokens(message: Json) -> int:
    return MESSAGE_TOKENS + sum(_sizes(message))


def _sizes(message: Json) -> list[int]:
    """Return the estimated tokens of each text and file of a message."""
    items = [*(_parts(message) or [message.get("content") or ""]), *(message.get("tool_calls") or ())]
    return [_item_tokens(each) for each in items]


def _item_tokens(item: Any) -> int:
    match item:
        case str(text) | {"text": str(text)} | {"function": {"arguments": str(text)}}:
            return text_tokens(text)
        case {"type": kind} if kind in _FILE_PARTS:
            return FILE_TOKENS
    return text_tokens(json.dumps(item))


def _parts(message: Json) -> list[Any]:
    content = message.get("content")
    return content if isinstance(content, list) else []


def _pdf_of(part: Any) -> str:
    """Return the base64 of the PDF that a part holds, or ""."""
    match part:
        case {"type": "file", "file": {"file_data": str(url)}} if url.startswith(_PDF_URL):
            return url.removeprefix(_PDF_URL)
    return ""


def _is_file(part: Any) -> bool:
    return isinstance(part, dict) and part.get("type") in _FILE_PARTS


def _with_alternating_roles(messages: Sequence[Json]) -> list[Json]:
    """Join consecutive messages of the user, and of the assistant. The chat templates of some open models insist."""
    runs: list[list[Json]] = []
    previous: Json = {}
    for message in messages:
        is_repeated = previous.get("role") == message["role"] and not previous.get("tool_calls")
        if is_repeated and message["role"] in ("user", "assistant"):
            runs[-1].append(message)
        else:
            runs.append([message])
        previous = message
    return [run[0] if len(run) == 1 else run[-1] | {"content": _joined_content(*run)} for run in runs]


def _joined_content(*messages: Json) -> str | list[Any]:
    if not any(map(_parts, messages)):
        return "\n\n".join(str(each.get("content") or "") for each in messages)
    return [part for each in messages for part in _parts(each) or [{"type": "text", "text": each.get("content") or ""}]]
