"""Extract the text of a Word file, or of a PDF for a model that takes no documents.

Any user can send a file that makes a parser loop or fill the memory. So the parser runs in a process of its own, with
limits on both, and without the worker's keys.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

from cachetools import TTLCache

from coordinator.common.model.extras import install_advice
from coordinator.features.threads.history import TEXT_FILE_CHARS_MAX
from worker_agent.process.exec_limited import command_line
from worker_agent.protocol.settings import SdkSettings

PDF_TYPE = "application/pdf"
WORD_TYPE = "application/vnd.openxmlformats-officedocument.wordprocessingml.document"
CPU_S_MAX = 10
ELAPSED_S_MAX = 60
MEMORY_BYTES_MAX = 512 << 20
PROCESSES_MAX = 2
CACHED_CHARS_MAX = 8 << 20
CACHED_S = 3600
"""Every turn sends the files of its history again."""

NO_TEXT = "[This document has no text that can be read. It may be scanned, encrypted or damaged.]"
NO_READER = "[The text of this PDF is left out, because this assistant is not set up to read PDFs.]"
REST_LEFT_OUT = "[The rest of this document is left out, because it is too long or cannot be read.]"
_PROGRAMS = {PDF_TYPE: "pdf_program.py", WORD_TYPE: "word_program.py"}
_log = logging.getLogger("task")


class DocumentTexts:
    """Extracts and caches the texts for one handler process."""

    def __init__(self, settings: SdkSettings) -> None:
        self._texts: TTLCache[bytes, str] = TTLCache(CACHED_CHARS_MAX, CACHED_S, getsizeof=len)
        self._slots = asyncio.Semaphore(PROCESSES_MAX)

    async def close(self) -> None:
        """Do nothing."""

    async def text_of(self, document: bytes, media_type: str = PDF_TYPE) -> str:
        """Return a document's text. If some or all of it is missing, a note in the text says so."""
        key = await asyncio.to_thread(lambda: media_type.encode() + hashlib.sha256(document).digest())
        text = self._texts.get(key)
        if text is None:
            async with self._slots:
                text = await asyncio.to_thread(_extract, document, media_type)
            self._texts[key] = text
        return text


def _extract(document: bytes, media_type: str) -> str:
    environment = {name: os.environ[name] for name in ("SYSTEMROOT", "LD_LIBRARY_PATH") if name in os.environ}
    if media_type == PDF_TYPE:
        library = find_spec("pypdf")
        if library is None or library.origin is None:
            # An error would fail every later turn of the thread too.
            _log.warning("the text of a PDF is left out, because pypdf is missing; %s", install_advice("llm"))
            return NO_READER
        environment["PYTHONPATH"] = str(Path(library.origin).parents[1])

    limits = ["--memory", str(MEMORY_BYTES_MAX), "--cpu", str(CPU_S_MAX)]
    # Without -P, the modules beside the program would hide those of the standard library.
    program = [sys.executable, "-P", str(Path(__file__).with_name(_PROGRAMS[media_type])), str(TEXT_FILE_CHARS_MAX)]
    try:
        ended = subprocess.run(
            command_line(limits, program),
            input=document,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=environment,
            timeout=ELAPSED_S_MAX,
            check=False,
        )
        output = ended.stdout
        is_whole = ended.returncode == 0
    except subprocess.TimeoutExpired as expired:
        output = expired.stdout or b""
        is_whole = False

    text = output.decode(errors="replace").strip()
    if not text:
        return NO_TEXT
    return text if is_whole else f"{text}\n{REST_LEFT_OUT}"
