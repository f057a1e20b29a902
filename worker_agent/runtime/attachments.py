"""Convert the events of a thread with their attachments, or a chat client's images, to what a model gets."""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Sequence
from functools import partial
from itertools import zip_longest
from pathlib import PurePath
from typing import Any, TypeAlias

from coordinator.api import records
from coordinator.api.v1.thread_pb2 import Attachment, ThreadEvent
from coordinator.apps.threads.model import ATTACHMENT_BYTES_MAX
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused
from coordinator.features.blobs.reference import parse_reference
from coordinator.features.blobs.transfer import download_value, load_value, upload
from worker_agent.common.conversation.files import PDF_TYPE, UNNAMED_PDF
from worker_agent.common.conversation.history import EMPTY, TOOL_FILES, Turn, files_start, quote_notice
from worker_agent.common.conversation.sizes import TEXT_FILE_CHARS_MAX, is_text_file
from worker_agent.common.conversation.valid_calls import repair_calls
from worker_agent.common.protocol.requests import Runtime
from worker_agent.runtime.history import ThreadHistory
from worker_agent.runtime.llm.conversion import Conversions, Outcome
from worker_agent.runtime.llm.documents import EXCEL_TYPE, MAIL_TYPE, WORD_TYPE, DocumentTexts
from worker_agent.runtime.llm.messages import shortened
from worker_agent.runtime.parsing.charsets import decode, decode_unicode
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.resources import Resources
from worker_agent.runtime.values.blobs import TaskBlobs

AnyAttachment: TypeAlias = records.Attachment | Attachment
Json: TypeAlias = dict[str, Any]

# The model tells the user, because only it knows whether a tool or a transcript has given it the content.
UNREADABLE = "[You cannot read this file here. Unless you get its content in another way, tell the user so.]"
UNREADABLE_IMAGE = (
    "[You cannot see this image, because it could not be opened. "
    "Tell the user so, and ask for it again, as a JPEG or a screenshot.]"
)
_RECORDED_UNCHANGED = ""
"""What a journal has in place of a reference, if an image needed no conversion."""
_UNCERTAIN_TYPES = ("application/octet-stream", "application/vnd.ms-excel")
"""The media types that do not tell whether a file is an image or text, so that it is tried as both.

Browsers on Windows declare a HEIC photo as the first, and a CSV file as the second.
"""
_DOCUMENT_TYPES = {".docx": WORD_TYPE, ".xlsx": EXCEL_TYPE, ".eml": MAIL_TYPE}
"""The types that a model always gets as extracted text, by the ending of a file's name."""
_XML_OR_YAML = re.compile(r"application/(x-|.+\+)?(xml|yaml)")
_MARKED_UTF_32 = "UTF-32"
"""The detector gives this only for a byte order mark, so it is no guess. Browsers do not know that mark."""
_RECORDED_UNICODE = ""
"""What a journal has in place of an encoding, if a damaged text is read by its byte order mark, or as UTF-8."""
_TEXT_BYTES_MAX = 4 * (TEXT_FILE_CHARS_MAX + 2)
"""The maximum number of bytes of a text attachment that are decoded.

In any encoding, it is enough for a byte order mark and one character more than `TEXT_FILE_CHARS_MAX`.
"""
_FILE_NAME_CHARS_MAX = 60
"""The maximum length of an attachment's file name in the workspace.

A character takes up to four bytes, and file systems allow 255 bytes.
"""


class ChatMessages:
    """Converts thread histories and attachments to chat messages for a model, for one attempt."""

    def __init__(self, runtime: Runtime, replay: Replay, resources: Resources, *, cluster_version: int) -> None:
        """`cluster_version` is that at which the task was accepted. Its recorded model calls need the same prompt."""
        self._cluster_version = cluster_version
        self._replay = replay
        self._runtime = runtime
        self._resources = resources
        self.file_texts: dict[str, str] = {}
        """The text that a history has had in place of each attachment, by its reference. An image or a PDF has none."""

    async def of_history(self, history: ThreadHistory, *, pdf_as_text: bool) -> list[Json]:
        """Return a history as messages that every provider accepts."""
        messages: list[Json] = [{"role": "user", "content": text} for text in history.opening]
        for of_turn in await self.of_turns(history, history.turns, pdf_as_text=pdf_as_text):
            messages += of_turn
        repair_calls(messages, used_ids=set())
        return messages

    async def of_turns(self, history: ThreadHistory, turns: Sequence[Turn], *, pdf_as_text: bool) -> list[list[Json]]:
        """Return the messages of each of some turns of a history. Their tool calls still need `repair_calls`."""
        with_content = positions_with_content(history)
        by_turn = []
        for turn in turns:
            messages = []
            tool_files: list[Json] = []
            tokens_max = history.tokens_max(turn)
            text_tokens_max = turn.text_tokens_max(tokens_max) if turn.tokens > tokens_max else None
            for event, following in zip_longest(turn.events, turn.events[1:]):
                message = text_message(event)
                has_content = event.position in with_content
                if event.type == "tool":  # Its text names its files.
                    if has_content:
                        tool_files += await self._tool_files(event, pdf_as_text=pdf_as_text)
                elif event.attachments and not event.is_notice:
                    message["content"] = await self._parts(event, has_content=has_content, pdf_as_text=pdf_as_text)
                messages.append(message if text_tokens_max is None else shortened(message, text_tokens_max))

                # Nothing may come between the results of one reply's calls.
                if tool_files and (following is None or following.type != "tool"):
                    files = {"role": "user", "content": [{"type": "text", "text": TOOL_FILES}, *tool_files]}
                    messages.append(files if text_tokens_max is None else shortened(files, text_tokens_max))
                    tool_files = []
            if turn.note:
                messages.append({"role": "user", "content": turn.note})
            by_turn.append(messages)
        return by_turn

    async def download(self, attachment: AnyAttachment) -> bytes:
        """Return the content of a stored attachment. Raises InvalidRequest if the attachment is only a URL."""
        reference = parse_reference(attachment.reference)
        if reference is None:
            raise InvalidRequest(f"the attachment is not stored; fetch {attachment.url[:200]!r} yourself")
        return await download_value(TaskBlobs(self._runtime), reference)

    async def content_part(self, attachment: AnyAttachment, *, pdf_as_text: bool) -> Json:
        """Convert an attachment to a content part of a chat message: an image, a PDF file, text, or only its name.

        This implements `Thread.content_part`.
        """
        kind = self._kind_of(attachment)
        if attachment.url:
            return _image_part(attachment.url) if kind.startswith("image/") else name_part(attachment)
        is_document = kind == PDF_TYPE or kind in _DOCUMENT_TYPES.values()
        if not (is_document or is_text_file(kind) or kind.startswith("image/") or kind in _UNCERTAIN_TYPES):
            return _text_part(attachment, UNREADABLE)
        try:
            content = await self.download(attachment)
        except Refused as error:  # It is one of the user's blobs, which they may delete.
            if error.reason is not RefusalReason.NOT_FOUND:
                raise
            return name_part(attachment)

        if not content:
            return name_part(attachment)
        if kind == PDF_TYPE and not pdf_as_text:
            file = {"filename": attachment.filename or UNNAMED_PDF, "file_data": _data_url(kind, content)}
            return {"type": "file", "file": file}
        if is_document:
            return _text_part(attachment, await self._recorded_text(attachment, content, kind))
        return await self._converted_part(attachment, content, kind)

    def _kind_of(self, attachment: AnyAttachment) -> str:
        """Return the media type as which a file is read, or "" if it is not."""
        kind = attachment.media_type.lower()
        if self._cluster_version < 3:
            return "" if kind in (EXCEL_TYPE, MAIL_TYPE) else kind
        if kind in _UNCERTAIN_TYPES:
            return _DOCUMENT_TYPES.get(PurePath(attachment.filename).suffix.lower(), kind)
        return "text/plain" if _XML_OR_YAML.fullmatch(kind) else kind

    async def _converted_part(self, attachment: AnyAttachment, content: bytes, kind: str) -> Json:
        """Convert a file to an image part or a text part of a message. One of `_UNCERTAIN_TYPES` is tried as both."""
        if not is_text_file(kind):
            url = await self._recorded_image_url(content, kind, identity=attachment.reference)
            if url:
                return _image_part(url)
        if kind.startswith("image/"):
            return _text_part(attachment, UNREADABLE_IMAGE)
        return _text_part(attachment, await self._decoded_text(attachment, content[:_TEXT_BYTES_MAX]))

    async def inline_part(self, part: object) -> object:
        """Return a content part that a chat client has sent. An inline image is converted as an attachment is."""
        match part:
            case {"type": "image_url", "image_url": {"url": str(url)} as image}:
                options = dict(image)
            case {"type": "file", "file": {"file_data": str(url)}}:
                options = {}
            case _:
                return part
        header, _, data = url.partition(",")
        scheme, _, kind = header.lower().partition(";")[0].partition(":")
        is_image = kind.startswith("image/")
        if scheme != "data" or not (is_image or kind in _UNCERTAIN_TYPES):
            return part
        if_unreadable = {"type": "text", "text": UNREADABLE_IMAGE} if is_image else part
        try:
            content = base64.b64decode(data)
        except ValueError:
            return if_unreadable
        identity = hashlib.sha256(content).hexdigest()
        # Version 0.1.0 converted none, and its recorded model calls must get the same prompt again.
        may_convert = not self._replay.order.is_replaying
        converted = await self._recorded_image_url(content, kind, identity=identity, may_convert=may_convert)
        if converted is None:
            return if_unreadable
        if converted == url:
            return part
        return {"type": "image_url", "image_url": {**options, "url": converted}}

    async def _recorded_image_url(
        self, content: bytes, kind: str, *, identity: str, may_convert: bool = True
    ) -> str | None:
        """Return a data URL, or None if it is no readable image. A replay gets the same bytes from any machine."""
        blobs = TaskBlobs(self._runtime)

        async def convert() -> str | None:
            if not may_convert:
                return _RECORDED_UNCHANGED
            image = await self._resources.get(Conversions).image(content, kind)
            if image.outcome is Outcome.CONVERTED:
                # Every turn records the images of its history. As blobs, they are stored only once.
                return str(await upload(blobs, image.output.encode()))
            return _RECORDED_UNCHANGED if image.outcome is Outcome.UNCHANGED else None

        recorded = await self._replay.read("a converted image", convert, [identity, kind])
        if recorded is None:
            return None
        if recorded == _RECORDED_UNCHANGED:
            return _data_url(kind, content)
        return await load_value(blobs, recorded)

    async def _decoded_text(self, attachment: AnyAttachment, content: bytes) -> str:
        """Return a file's text, or a note that it has none."""
        text = decode_unicode(content, is_cut=len(content) == _TEXT_BYTES_MAX)
        if text is not None:
            return _within_limit(text)
        # Version 0.2.0 recorded the encoding of every file that it did not read as Unicode.
        was_unicode = self._cluster_version < 3 and self._replay.order.is_replaying

        async def detect() -> str | None:
            encoding = await self._resources.get(Conversions).likely_encoding(content)
            is_unicode = encoding == "utf-8" or (was_unicode and encoding != _MARKED_UTF_32)
            return _RECORDED_UNICODE if is_unicode else encoding

        encoding = await self._replay.read("the encoding of a file", detect, attachment.reference)
        if encoding is None:
            return UNREADABLE
        if encoding == _RECORDED_UNICODE:
            return _within_limit(decode(content, "utf-8"))
        text = _within_limit(content.decode(encoding, errors="replace"))
        if encoding == _MARKED_UTF_32:
            return text
        note = f"[Its encoding seems to be {encoding}. If letters look wrong, tell the user, and ask for UTF-8.]"
        return f"{note}\n{text}"

    async def _recorded_text(self, attachment: AnyAttachment, content: bytes, kind: str) -> str:
        """Extract a document's text, and record it in the journal.

        Otherwise another version of the parser, or a busier machine, could change the text in a replay.
        """
        extract = partial(self._resources.get(DocumentTexts).text_of, content, kind)
        return await self._replay.read("the text of a document", extract, attachment.reference) or ""

    async def _tool_files(self, event: ThreadEvent, *, pdf_as_text: bool) -> list[Json]:
        """Return the parts for the files of a tool's result, without the images that cannot be opened."""
        parts = []
        for attachment in event.attachments:
            part = await self.content_part(attachment, pdf_as_text=pdf_as_text)
            if part["type"] != "text" or attachment.media_type == PDF_TYPE:
                parts.append(part)
        return parts

    async def _parts(self, event: ThreadEvent, *, has_content: bool, pdf_as_text: bool) -> list[Json]:
        parts: list[Json] = [{"type": "text", "text": event.text}] if event.text.strip() else []
        for attachment in event.attachments:
            if has_content:
                part = await self.content_part(attachment, pdf_as_text=pdf_as_text)
                self.file_texts[attachment.reference] = part.get("text", "")
                parts.append(part)
            else:
                parts.append(name_part(attachment))
        return parts


def name_part(attachment: AnyAttachment) -> Json:
    """Return the part of a message that only names an attachment."""
    return {"type": "text", "text": file_label(attachment)}


def workspace_path(attachment: AnyAttachment) -> str:
    """Return the relative path at which an attachment is saved in the workspace.

    The user chooses the file name, which may be a path or a duplicate, so it is sanitized and gets its own directory.
    """
    last_part = re.split(r"[/\\]", attachment.filename)[-1]
    name = re.sub(r"[^\w.-]", "_", last_part)[-_FILE_NAME_CHARS_MAX:].strip(".-")
    return f"attachments/{digest(attachment.reference)[:8]}/{name or 'file'}"


def text_message(event: ThreadEvent) -> Json:
    """Return an event as a message, without its attachments."""
    if event.is_notice:
        return {"role": "user", "content": quote_notice(event.text)}
    role = event.type
    message: Json = {"role": role, "content": event.text}
    if role == "tool":
        message["tool_call_id"] = event.tool_call_id
        if not event.text.strip():
            message["content"] = EMPTY
    elif event.tool_calls:
        message["tool_calls"] = [
            {"id": each.id, "type": "function", "function": {"name": each.name, "arguments": each.arguments}}
            for each in event.tool_calls
        ]
    return message


def positions_with_content(history: ThreadHistory) -> set[int]:
    """Return the positions of the messages whose files a model gets: the latest that fit one request."""
    turns = history.turns[files_start(history.turns) :]
    # Providers take no file from the assistant.
    messages = [each for turn in turns for each in turn.events if each.attachments and each.type in ("user", "tool")]
    positions = set()
    size_bytes = 0
    for message in reversed(messages):
        references = [parse_reference(each.reference) for each in message.attachments]
        size_bytes += sum(each.size_bytes for each in references if each)
        if size_bytes > ATTACHMENT_BYTES_MAX:
            break
        positions.add(message.position)
    return positions


def file_label(attachment: AnyAttachment) -> str:
    """Return the label "[Attached file NAME (TYPE)]", with which every text part for an attachment begins."""
    return f"[Attached file {attachment.filename or attachment.url or 'without a name'} ({attachment.media_type})]"


def _within_limit(text: str) -> str:
    if len(text) <= TEXT_FILE_CHARS_MAX:
        return text
    return text[:TEXT_FILE_CHARS_MAX] + "\n[The rest of this file is left out, because it is too long.]"


def _text_part(attachment: AnyAttachment, text: str) -> Json:
    return {"type": "text", "text": f"{file_label(attachment)}\n{text}"}


def _image_part(url: str) -> Json:
    return {"type": "image_url", "image_url": {"url": url}}


def _data_url(media_type: str, content: bytes) -> str:
    return f"data:{media_type};base64,{base64.b64encode(content).decode()}"
