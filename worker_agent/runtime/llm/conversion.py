"""Make images and text files readable for a model, whatever their format, size or encoding."""

from __future__ import annotations

import asyncio
import enum
import hashlib
import logging
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from typing import NamedTuple

from cachetools import TTLCache

from coordinator.common.model.extras import install_advice
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.llm.documents import CACHED_S
from worker_agent.runtime.parsing.process import in_turn, run_program

IMAGE_TYPES = ("image/png", "image/jpeg", "image/gif", "image/webp")
"""The image media types that model providers accept."""
IMAGE_BYTES_MAX = 3_750_000
"""The maximum size of an image sent to a model. In base64 it is 5 MB, which is Anthropic's limit."""
CACHED_BYTES_MAX = 32 << 20

_ENTRY_BYTES = 500
_log = logging.getLogger("task")


class Outcome(enum.Enum):
    """How a conversion has ended."""

    CONVERTED = enum.auto()
    UNCHANGED = enum.auto()
    """Providers take the file as it is."""
    UNREADABLE = enum.auto()
    INTERRUPTED = enum.auto()
    """The conversion timed out or was killed. The file may still be valid, so this outcome is not cached."""


class Conversion(NamedTuple):
    """The result of a conversion."""

    outcome: Outcome
    output: str = ""
    """If it is CONVERTED, an image's data URL or the name of a text's codec."""


class Conversions:
    """Converts images and detects text encodings in a resource-limited subprocess. Caches per handler process."""

    def __init__(self, settings: SdkSettings) -> None:
        self._results: TTLCache[object, Conversion] = TTLCache(CACHED_BYTES_MAX, CACHED_S, getsizeof=_entry_bytes)

    async def close(self) -> None:
        """Do nothing."""

    async def image(self, content: bytes, media_type: str) -> Conversion:
        """Convert an image to one that providers take."""
        return await self._run(_convert_image, content, media_type)

    async def likely_encoding(self, content: bytes) -> str | None:
        """Return the name of a codec, or None if the content is no text."""
        detection = await self._run(_detect_encoding, content)
        return detection.output or None

    async def _run(self, convert: Callable[..., Conversion], content: bytes, *arguments: str) -> Conversion:
        content_hash = await asyncio.to_thread(hashlib.sha256, content)
        key = (convert, content_hash.digest(), arguments)
        try:
            return self._results[key]
        except KeyError:
            pass
        result = await asyncio.wrap_future(in_turn(partial(convert, content, *arguments)))
        if result.outcome is Outcome.INTERRUPTED:
            _log.warning("an attachment is left out of this turn, because its conversion timed out or was killed")
        else:
            self._results[key] = result
        return result


def _convert_image(content: bytes, media_type: str) -> Conversion:
    if find_spec("PIL") is None:  # Only in AppTester, because a worker has it.
        if media_type in IMAGE_TYPES and len(content) <= IMAGE_BYTES_MAX:
            return Conversion(Outcome.UNCHANGED)
        _log.warning("an image is left out, because Pillow is missing; %s", install_advice("worker"))
        return Conversion(Outcome.UNREADABLE)
    output = run_program("image_program", content, [media_type, str(IMAGE_BYTES_MAX)])
    if output.was_interrupted:
        return Conversion(Outcome.INTERRUPTED)
    if output.has_succeeded:
        url = output.content.decode()
        return Conversion(Outcome.CONVERTED, url) if url else Conversion(Outcome.UNCHANGED)
    if find_spec("pillow_heif") is None:
        _log.warning("an attachment (%s) is no readable image; for HEIC photos, %s", media_type, install_advice("heic"))
    return Conversion(Outcome.UNREADABLE)


def _detect_encoding(content: bytes) -> Conversion:
    if find_spec("chardet") is None:  # Only in AppTester, because a worker has it.
        _log.warning("a text that is not UTF-8 is left out, because chardet is missing; %s", install_advice("worker"))
        return Conversion(Outcome.UNREADABLE)
    output = run_program("encoding_program", content, [])
    if output.was_interrupted:
        return Conversion(Outcome.INTERRUPTED)
    codec = output.content.decode()
    return Conversion(Outcome.CONVERTED, codec) if codec else Conversion(Outcome.UNREADABLE)


def _entry_bytes(result: Conversion) -> int:
    return _ENTRY_BYTES + len(result.output)
