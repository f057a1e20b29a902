"""Tell the files in a message or a tool's result from its text, in the format of any provider or framework. Pure.

Invariant: a file's bytes never become text. Where only text fits, a *mark* has the file's name, type and size.

A file is known by the shape of its part, and never by searching a text. Only a part that holds its bytes counts here.
"""

from __future__ import annotations

import base64
import json
import mimetypes
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

from coordinator.common.console.formatting import size

PDF_TYPE = "application/pdf"
UNNAMED_PDF = "document.pdf"
"""Stands in for a missing name, because OpenAI requires one."""
UNKNOWN_TYPE = "application/octet-stream"
NAME_CHARS_MAX = 120

_URL_KINDS = ("image-url", "audio-url", "video-url", "document-url")
_BLOCK_TYPES = ("image", "audio", "video", "file", "document", "text-plain", "media")
_PART_KINDS = frozenset(
    {*_URL_KINDS, *_BLOCK_TYPES, "binary", "image_url", "input_image", "input_file", "input_audio", "resource"}
)
_MEDIA_TYPE = re.compile(r"[\w.+-]{1,100}/[\w.+-]{1,100}", re.ASCII)
_DATA_URL_HEADER = re.compile(r"data:([^,]{0,300});base64,", re.IGNORECASE)
_GENERATED_IDENTIFIER = re.compile(r"[0-9a-f]{6}")
"""What Pydantic AI calls a file that has no name."""
_MARK = re.compile(r"\[File [^\[\]\n]{1,120} \([\w.+/-]+, [\d.]+ \w+\)\]")


class InlineFile(NamedTuple):
    """A file whose bytes are in a part of a message."""

    data: str
    """Base64, in either alphabet. Pydantic uses the URL-safe one."""
    media_type: str
    name: str

    @property
    def size_bytes(self) -> int:
        """The size of its content."""
        return len(self.data) * 3 // 4 - self.data[-2:].count("=")

    @property
    def mark(self) -> str:
        """The text that stands for it, such as "[File bill.pdf (application/pdf, 12 KiB)]"."""
        name = " ".join(self.name.replace("[", "(").replace("]", ")").split())
        return f"[File {name or 'without a name'} ({self.media_type}, {size(self.size_bytes)})]"

    def content(self) -> bytes:
        """Return its bytes, or none if `data` is invalid."""
        try:
            return base64.b64decode(self.data.replace("-", "+").replace("_", "/"))  # Frameworks use both alphabets.
        except ValueError:
            return b""


type FileOf = Callable[[dict[str, Any]], InlineFile | None]
"""Returns the file that a dict holds, if any."""


def inline_file(part: object) -> InlineFile | None:
    """Return the file that a part holds, or None if the part is anything else, such as a link."""
    if not isinstance(part, dict):
        return None
    kind = part.get("type") or part.get("kind")
    if not isinstance(kind, str) or kind not in _PART_KINDS:
        return None
    match part:
        # Pydantic AI
        case {"kind": "binary", "data": str(data), "media_type": media_type}:
            return _file(data, media_type, name_of_identifier(part.get("identifier")))
        case {"url": str(url)} if kind in _URL_KINDS:
            return _from_url(url, name_of_identifier(part.get("identifier")))
        # OpenAI's Chat Completions and Responses
        case {"image_url": str(url)} | {"image_url": {"url": str(url)}} | {"file_url": str(url)}:
            return _from_url(url, _name_of(part))
        case {"file_data": str()}:
            return _from_file_data(part)
        case {"file": {"file_data": str()} as file}:
            return _from_file_data(file)
        case {"input_audio": {"data": str(data), "format": str(extension)}}:
            return _file(data, f"audio/{extension}", "")
        # MCP
        case {"data": str(data), "mimeType": media_type}:
            return _file(data, media_type, "")
        case {"resource": {"blob": str(data)} as resource}:
            name = unquote(str(resource.get("uri", "")).partition("?")[0].rpartition("/")[2])
            return _file(data, resource.get("mimeType") or resource.get("mime_type"), name)
        # LangChain, in its current and its older form
        case {"base64": str(data)}:
            return _file(data, part.get("mime_type"), _name_of(part))
        case {"data": str(data), "source_type": "base64"} | {"data": str(data), "type": "media" | "image" | "audio"}:
            return _file(data, part.get("mime_type"), _name_of(part))
        case {"url": str(url)}:
            return _from_url(url, _name_of(part))
        # Anthropic
        case {"source": {"type": "base64", "data": str(data), "media_type": media_type}}:
            return _file(data, media_type, _name_of(part))
    return None


def pdf_filename(name: str) -> str:
    """Return a PDF's name with its extension, from which OpenAI reads the type."""
    return name if name.lower().endswith(".pdf") else f"{name}.pdf"


def name_of_identifier(identifier: object) -> str:
    """Return the name of a file of Pydantic AI, or "" if it has none."""
    if not isinstance(identifier, str) or _GENERATED_IDENTIFIER.fullmatch(identifier):
        return ""
    return identifier


def split_result(result: object) -> list[str | InlineFile]:
    """Return a tool's result as texts and files, or nothing unless it is a file or a list that has one."""
    parts = result if isinstance(result, list) else [result]
    files = [inline_file(part) for part in parts]
    if not any(files):
        return []
    return [file or _text_of(part) for part, file in zip(parts, files, strict=True)]


def result_text(result: object) -> str:
    """Return a tool's result, which is text or a JSON value, as a text with a mark in place of each file."""
    pieces = split_result(result)
    if not pieces:
        return _as_json(result)
    return "\n".join(each if isinstance(each, str) else each.mark for each in pieces)


def take_files(value: object, file_of: FileOf = inline_file) -> tuple[Any, list[InlineFile]]:
    """Return a JSON value with a mark in place of each file at any depth, and those files.

    Args:
        file_of: Returns the file that a dict holds. By default, the parts of all frameworks count.
    """
    files: list[InlineFile] = []

    def marked(part: object) -> object:
        if isinstance(part, list | tuple):
            return [marked(each) for each in part]
        if not isinstance(part, dict):
            return part
        file = file_of(part)
        if not file:
            return {key: marked(each) for key, each in part.items()}
        files.append(file)
        return file.mark

    return marked(value), files


def take_nested_files(result: object, file_of: FileOf = inline_file) -> tuple[list[Any], list[InlineFile]]:
    """Return the items of a result with a mark in place of each file inside them, and those files.

    An item that is itself a file stays. A result that is not a list is its only item.
    """
    items: list[Any] = []
    nested: list[InlineFile] = []
    for item in result if isinstance(result, list) else [result]:
        if isinstance(item, dict) and file_of(item):
            items.append(item)
            continue
        marked, files = take_files(item, file_of)
        items.append(marked)
        nested += files
    return items, nested


def has_files(value: object) -> bool:
    """Return whether a JSON value has a file at any depth."""
    if isinstance(value, Mapping):
        return bool(inline_file(value)) or any(map(has_files, value.values()))
    return isinstance(value, list | tuple) and any(map(has_files, value))


def texts_between_marks(text: str) -> Sequence[str]:
    """Return the pieces of a `result_text` that the tool has written."""
    return _MARK.split(text)


def as_text(value: object) -> str:
    """Return a text as it is, and a value without files as JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str, skipkeys=True)


def _text_of(part: object) -> str:
    match part:
        case {"type": "text" | "input_text", "text": str(text)}:
            return text
    return _as_json(part)


def _as_json(value: object) -> str:
    marked, _ = take_files(value)
    return as_text(marked)


def _name_of(part: Mapping[str, Any]) -> str:
    # LangChain moves the `metadata` of its older form into `extras`.
    for fields in (part, part.get("extras")):
        match fields:
            case {"filename": str(name)} | {"title": str(name)}:
                return name
            case {"metadata": {"filename": str(name)} | {"title": str(name)}}:
                return name
    return ""


def _from_file_data(fields: Mapping[str, Any]) -> InlineFile:
    """Read one of OpenAI's files, whose data is a URL or plain base64."""
    name = _name_of(fields)
    data = fields["file_data"]
    return _from_url(data, name) or _file(data, mimetypes.guess_file_type(name)[0], name)


def _from_url(url: str, name: str) -> InlineFile | None:
    header = _DATA_URL_HEADER.match(url)
    return _file(url[header.end() :], header[1], name) if header else None


def _file(data: str, declared_type: object, name: str) -> InlineFile:
    media_type = str(declared_type).partition(";")[0].strip().lower()
    if not _MEDIA_TYPE.fullmatch(media_type):
        media_type = UNKNOWN_TYPE
    return InlineFile(data=data, media_type=media_type, name=name[-NAME_CHARS_MAX:])
