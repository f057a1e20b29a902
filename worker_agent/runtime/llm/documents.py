"""Extract the text of a Word file, an Excel file or a saved mail, or of a PDF for a model that takes no documents."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from functools import partial
from importlib.util import find_spec

from cachetools import TTLCache

from coordinator.common.model.extras import install_advice
from worker_agent.common.conversation.files import PDF_TYPE
from worker_agent.common.conversation.sizes import TEXT_FILE_CHARS_MAX
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.runtime.parsing.process import Output, in_turn, run_program

WORD_TYPE = "application/vnd.openxmlformats-officedocument.wordprocessingml.document"
EXCEL_TYPE = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet"
MAIL_TYPE = "message/rfc822"
CACHED_CHARS_MAX = 8 << 20
CACHED_S = 3600
"""How long the result of reading or converting a file is cached. Every turn sends its history's files again."""

NO_TEXT = "[This document has no text that can be read. It may be scanned, encrypted, damaged or too large.]"
NO_READER = "[The text of this PDF is left out, because this assistant is not set up to read PDFs.]"
REST_LEFT_OUT = "[The rest of this document is left out, because it is too long or cannot be read.]"
_PROGRAMS = {PDF_TYPE: "pdf_program", WORD_TYPE: "word_program", EXCEL_TYPE: "excel_program", MAIL_TYPE: "eml_program"}
_log = logging.getLogger("task")


class DocumentTexts:
    """Extracts and caches the text of documents for one handler process."""

    def __init__(self, settings: SdkSettings) -> None:
        self._texts: TTLCache[bytes, str] = TTLCache(CACHED_CHARS_MAX, CACHED_S, getsizeof=len)

    async def close(self) -> None:
        """Do nothing."""

    async def text_of(self, document: bytes, media_type: str = PDF_TYPE, *, user: str = "") -> str:
        """Return a document's text. If some or all of it is missing, a note in the text says so. See `in_turn`."""
        key = await asyncio.to_thread(lambda: media_type.encode() + hashlib.sha256(document).digest())
        text = self._texts.get(key)
        if text is not None:
            return text
        if media_type == PDF_TYPE and find_spec("pypdf") is None:
            # An error would fail every later turn of the thread too.
            _log.warning("the text of a PDF is left out, because pypdf is missing; %s", install_advice("llm"))
            return NO_READER
        if media_type in (WORD_TYPE, EXCEL_TYPE) and find_spec("anydoc") is None:  # Only in AppTester.
            _log.warning("the text of a file is left out, because anydoc is missing; %s", install_advice("worker"))
            return NO_TEXT
        extract = partial(run_program, _PROGRAMS[media_type], document, [str(TEXT_FILE_CHARS_MAX)])
        output = await asyncio.wrap_future(in_turn(extract, user=user))
        text = _text_with_note(output)
        if not output.was_interrupted:
            self._texts[key] = text
        return text


def _text_with_note(output: Output) -> str:
    text = output.content.decode(errors="replace").strip()
    if not text:
        return NO_TEXT
    return text if output.has_succeeded else f"{text}\n{REST_LEFT_OUT}"
