"""Record the reply to a model call inside a step, for the attempt that starts the step again."""

from __future__ import annotations

import base64
import hashlib
import zlib
from typing import Any

from worker_agent.runtime.llm.metered_http.libraries import make_response
from worker_agent.runtime.replay.calls import Replay

STORED_CHARS_MAX = 512 << 10
"""The maximum length of a recorded reply, compressed and in base64. A longer reply is not recorded.

A record must fit one row. A stream shrinks to about a twentieth, but images and many embeddings do not fit.
"""


class Recording:
    """Looks up and stores the reply to one HTTP request, so that a retried step does not pay for it again.

    Call `find` and `save` on the attempt's event loop, with the caller's context variables.

    A record is the content type, a newline, and the compressed body in base64.
    """

    def __init__(self, replay: Replay, request: Any, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._replay = replay
        self._request = request
        self._slot = ""
        self._found: str | None = None

    async def find(self) -> bool:
        """Return whether an earlier attempt has recorded a reply to the same address and body."""
        if self._slot:  # The request is being sent again, and must not count as another occurrence.
            return False
        request = self._request
        is_upload = "json" not in request.headers.get("content-type", "json")
        if is_upload or not self._is_enabled or not self._replay.step_name:
            return False
        body = request.content.encode() if isinstance(request.content, str) else request.content
        digest = hashlib.blake2b(f"{request.url.netloc!r}{request.url.path} ".encode(), digest_size=16)
        digest.update(body)
        self._slot, self._found = await self._replay.cached_call(digest.hexdigest())
        return self._found is not None

    def save(self, content_type: str, chunks: list[bytes]) -> None:
        """Record a whole reply, from its decoded body."""
        if not self._slot:
            return
        compressed = zlib.compress(b"".join(chunks), level=1)
        text = f"{content_type}\n{base64.b64encode(compressed).decode()}"
        if len(text) <= STORED_CHARS_MAX:
            self._replay.cache_call(self._slot, text)

    def response(self) -> Any:
        """Return what `find` has found, as a response of the request's library."""
        assert self._found is not None
        content_type, _, encoded = self._found.partition("\n")
        body = zlib.decompress(base64.b64decode(encoded))
        return make_response(self._request, status=200, content_type=content_type, body=body)
