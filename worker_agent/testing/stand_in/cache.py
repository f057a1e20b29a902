"""The providers' prompt caches. An entry belongs to one key and one model, and does not expire."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from itertools import accumulate

from cachetools import LRUCache

from worker_agent.testing.stand_in.request import CHARS_PER_TOKEN, ModelRequest, canonical, read

_STEP_TOKENS = 128
_LOOKBACK_PARTS = 20
_PREFIXES_MAX = 100_000


@dataclass(frozen=True)
class CacheUse:
    """How many tokens of a prompt were read from the cache, and how many more were written to it."""

    read_tokens: int = 0
    written_tokens: int = 0


class PrefixCache:
    """Remembers the digests of prefixes."""

    def __init__(self) -> None:
        self._digests: LRUCache[bytes, bool] = LRUCache(_PREFIXES_MAX)

    def use_automatic(self, request: ModelRequest, tokens_min: int) -> CacheUse:
        """Read and write every prefix, in steps of 128 tokens, as OpenAI and Gemini do."""
        last = len(read(request.parts))
        ends = list(range(tokens_min * CHARS_PER_TOKEN, last + 1, _STEP_TOKENS * CHARS_PER_TOKEN))
        return self._use(request, readable=ends, writable=ends)

    def use_marked(self, request: ModelRequest, tokens_min: int) -> CacheUse:
        """Write the prefixes that end at a marker, and read those that end at one or shortly before it."""
        ends = list(accumulate(len(part.as_read()) for part in request.parts))
        marked = [index for index, part in enumerate(request.parts) if part.is_cache_point]
        readable = {end for index in marked for end in ends[max(0, index - _LOOKBACK_PARTS) : index + 1]}
        writable = [ends[index] for index in marked if ends[index] >= tokens_min * CHARS_PER_TOKEN]
        return self._use(request, readable=sorted(readable), writable=writable)

    def _use(self, request: ModelRequest, *, readable: list[int], writable: list[int]) -> CacheUse:
        """Look up and store prefixes, given by their lengths in characters. Each writable one is readable."""
        prompt = read(request.parts)
        running = hashlib.sha256(canonical([request.api, request.api_key, request.model]).encode())
        digests = {}
        start = 0
        for end in readable:
            running.update(prompt[start:end].encode(errors="replace"))
            digests[end] = running.digest()
            start = end

        read_tokens = max((end for end in readable if self._digests.get(digests[end])), default=0) // CHARS_PER_TOKEN
        for end in writable:
            self._digests[digests[end]] = True
        stored_tokens = max(writable, default=0) // CHARS_PER_TOKEN
        return CacheUse(read_tokens, max(0, stored_tokens - read_tokens))
