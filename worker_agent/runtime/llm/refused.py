"""Remember which parts of a user's conversations a model has refused, so that later requests go without them.

A provider does not say which part it refuses. So a part counts as refused only once a request has succeeded without it.

This is a cache: another process, or a reloaded one, pays one refused request to learn the same.
"""

from __future__ import annotations

import hashlib
import threading
from dataclasses import dataclass, field
from typing import Any

from cachetools import LRUCache

from coordinator.fleet.tasks.entry_details import compact_json
from worker_agent.common.protocol.settings import SdkSettings

ENTRIES_MAX = 10_000


@dataclass
class RefusedParts:
    """What to change in a conversation for one model. Files are named by `file_digest`."""

    pdfs_as_text: set[bytes] = field(default_factory=set)
    files_left_out: set[bytes] = field(default_factory=set)
    has_earlier_reasoning: bool = False
    """Whether the model has refused the reasoning of earlier turns, which is signed for one key and one model."""
    has_repeated_roles: bool = False
    """Whether the model has refused a conversation in which user and assistant messages do not alternate."""

    def __bool__(self) -> bool:
        return bool(self.pdfs_as_text or self.files_left_out or self.has_earlier_reasoning or self.has_repeated_roles)


class Refusals:
    """One handler process's cache of the conversation parts that models have refused, by user and model."""

    def __init__(self, settings: SdkSettings) -> None:
        self._parts: LRUCache[tuple[str, str], RefusedParts] = LRUCache(ENTRIES_MAX)
        self._lock = threading.RLock()  # A graph's plain nodes call models from threads.

    async def close(self) -> None:
        """Do nothing."""

    def get(self, *, user: str, model: str) -> RefusedParts:
        """Return what a model is known to refuse."""
        with self._lock:
            return self._parts.get((user, model)) or RefusedParts()

    def add(self, parts: RefusedParts, *, user: str, model: str) -> None:
        """Add `parts` to those that a model is known to refuse for a user, after a request succeeded without them."""
        with self._lock:
            known = self.get(user=user, model=model)
            self._parts[user, model] = RefusedParts(
                pdfs_as_text=known.pdfs_as_text | parts.pdfs_as_text,
                files_left_out=known.files_left_out | parts.files_left_out,
                has_earlier_reasoning=known.has_earlier_reasoning or parts.has_earlier_reasoning,
                has_repeated_roles=known.has_repeated_roles or parts.has_repeated_roles,
            )


def file_digest(file: Any) -> bytes:
    """Return the SHA-256 digest that identifies a file, given as any JSON value that holds it."""
    return hashlib.sha256(compact_json(file).encode()).digest()
