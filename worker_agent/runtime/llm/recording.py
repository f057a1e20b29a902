"""Record the reply to a model call inside a step, for the attempt that starts the step again."""

from __future__ import annotations

import base64
import hashlib
import sys
import zlib
from datetime import timedelta
from typing import Any

from worker_agent.runtime.llm import requests_adapter
from worker_agent.runtime.replay.calls import Replay

STORED_CHARS_MAX = 512 << 10
"""A record is one row. A stream shrinks to about a twentieth, but images and many embeddings do not fit."""


class Recording:
    """The record of one HTTP request. Call `find` and `save` on the attempt's loop, in the caller's context."""

    def __init__(self, replay: Replay, request: Any) -> None:
        self._replay = replay
        self._request = request
        self._slot = ""
        self._found: str | None = None
        self.content_type = ""
        self.chunks: list[bytes] = []
        """The decoded body so far."""

    async def find(self) -> bool:
        """Return whether an earlier attempt has recorded a reply to the same address and body."""
        request = self._request
        if not self._replay.step_name or "json" not in request.headers.get("content-type", "json"):  # No uploads.
            return False
        digest = hashlib.blake2b(f"{request.url.netloc!r}{request.url.path} ".encode(), digest_size=16)
        digest.update(request.content.encode() if isinstance(request.content, str) else request.content)
        self._slot, self._found = await self._replay.cached_call(digest.hexdigest())
        return self._found is not None

    def save(self) -> None:
        """Record the reply, which is complete."""
        if self._slot:
            text = f"{self.content_type}\n{base64.b64encode(zlib.compress(b''.join(self.chunks), 1)).decode()}"
            if len(text) <= STORED_CHARS_MAX:
                self._replay.cache_call(self._slot, text)

    def response(self) -> Any:
        """Return what `find` has found, as a response of the request's library."""
        content_type, _, data = (self._found or "").partition("\n")
        headers, body = {"content-type": content_type}, zlib.decompress(base64.b64decode(data))
        if isinstance(self._request, requests_adapter.Request):
            return self._request.respond(headers, body)
        library = sys.modules[type(self._request).__module__.partition(".")[0]]
        response = library.Response(200, headers=headers, content=body, request=self._request)
        response.elapsed = timedelta()
        return response
