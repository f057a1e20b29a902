"""The vote file: the current term and vote, with a checksum.

Both are durable before any message reveals them. The file also stores `log_end`, the log's high-water mark (log.py,
rule 6). It is replaced atomically, so an unreadable file means corruption and never a torn write.
"""

from __future__ import annotations

import json
import zlib
from pathlib import Path
from typing import Any

from coordinator.common.model.errors import CorruptData
from coordinator.common.runtime.files import write_durably
from coordinator.core.raft.storage.files import ADVICE, has_snapshot

VOTE_NAME = "vote.json"


def owner_of(directory: Path) -> str:
    """Return a data directory's owner as "<cluster name>/<master id>". Raises CorruptData or OSError."""
    path = directory / VOTE_NAME
    try:
        return str(json.loads(path.read_bytes())["owner"])
    except ValueError, KeyError, TypeError:
        raise CorruptData(f"{path}, offset 0: corrupt vote file", ADVICE) from None


class VoteFile:
    """A master's persistent term, vote and log high-water mark, tagged with their owner."""

    def __init__(self, path: Path, owner: str) -> None:
        self._path = path
        self._owner = owner
        self.term = 0
        self.voted_for: str | None = None
        self.log_end = 0
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            if any(path.parent.glob("journal-*.log")) or has_snapshot(path.parent):
                raise CorruptData(f"{path}, offset 0: missing although a log or snapshot exists", ADVICE) from None
            self.store(0, None, 0)
            return
        try:
            body = json.loads(content)
            checksum = body.pop("crc32")
            self.term, self.voted_for, stored_owner = body["term"], body["voted_for"], body["owner"]
            self.log_end = body["log_end"]
        except ValueError, KeyError, TypeError, AttributeError:
            raise CorruptData(f"{path}, offset 0: corrupt vote file", ADVICE) from None
        if checksum != self._checksum(body):
            raise CorruptData(f"{path}, offset 0: checksum mismatch", ADVICE)
        if stored_owner != owner:
            raise CorruptData(
                f"{path}: this directory belongs to {stored_owner}, not to {owner}; give each master its own"
            )

    def store(self, term: int, voted_for: str | None, log_end: int) -> None:
        """Durably replace the file's contents."""
        body: dict[str, Any] = {"owner": self._owner, "term": term, "voted_for": voted_for, "log_end": log_end}
        body["crc32"] = self._checksum(body)
        write_durably(self._path, json.dumps(body).encode())
        self.term = term
        self.voted_for = voted_for
        self.log_end = log_end

    @staticmethod
    def _checksum(body: dict[str, Any]) -> int:
        return zlib.crc32(json.dumps(body, sort_keys=True).encode())
