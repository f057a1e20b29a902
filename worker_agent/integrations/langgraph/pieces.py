"""Store serialized values so that similar ones share their bytes. No I/O.

A graph saves its whole state again and again: in each checkpoint, in each `Send`, and in many stream events. Each value
is cut where its content has a certain pattern, so an edit changes only the pieces around it. The list of the pieces'
hashes is cut in the same way, until it is short. A new version thus costs its new bytes and one path through that tree,
whatever the type of the value.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Container, Iterable, Iterator
from typing import NamedTuple

HASH_BYTES = 12
INLINE_BYTES_MAX = 192
_BITS = bytes(hashlib.sha256(bytes([byte])).digest()[0] & 1 for byte in range(256))
_PIECE = re.compile(rb"..{63,4095}?\x00\x01\x01\x00\x01\x00\x00|.{1,4096}", re.DOTALL)
"""Matches one piece of content-defined chunking, in data whose bytes `_BITS` has each mapped to 0 or 1.

The seven-bit boundary pattern occurs every 128 bytes on average, so a piece has about 200 bytes.
"""


class Ref(NamedTuple):
    """A reference to a serialized value in `Pieces`. A small value is held inline."""

    type: str
    """The name of the value's format, such as "msgpack", from LangGraph's serializer."""
    depth: int
    data: bytes
    """At depth 0, the value. Otherwise the hashes of the pieces that make up the data of the next lower depth."""


class Pieces:
    """An in-memory, content-addressed store of the byte strings (pieces) into which serialized values are split."""

    def __init__(self) -> None:
        self.known: dict[bytes, bytes] = {}

    def add(self, typed: tuple[str, bytes]) -> Ref:
        """Store a serialized value."""
        type_name, serialized = typed
        data = bytes(serialized)
        depth = 0
        while len(data) > INLINE_BYTES_MAX:
            hashes = []
            for piece in _cut_hashes(data) if depth else _cut(data):
                key = hashlib.blake2b(piece, digest_size=HASH_BYTES, salt=bytes([depth])).digest()
                hashes.append(key)
                self.known.setdefault(key, piece)
            data = b"".join(hashes)
            depth += 1
        return Ref(type_name, depth, data)

    def get(self, ref: Ref) -> tuple[str, bytes]:
        """Return a serialized value. Raises KeyError if a piece is missing."""
        data = ref.data
        for _ in range(ref.depth):
            data = b"".join(self.known[key] for key in _hashes(data))
        return ref.type, data

    def needed_by(self, refs: Iterable[Ref], stored: Container[bytes]) -> dict[bytes, bytes]:
        """Return the pieces that `refs` need, by hash. Skip each one whose hash is in `stored`, and its subtree."""
        found: dict[bytes, bytes] = {}
        unvisited = [(ref.depth, ref.data) for ref in refs]
        while unvisited:
            depth, data = unvisited.pop()
            for key in _hashes(data) if depth else ():
                if key not in stored and key not in found:
                    found[key] = self.known[key]
                    unvisited.append((depth - 1, found[key]))
        return found


def _hashes(data: bytes) -> Iterator[bytes]:
    return (data[start : start + HASH_BYTES] for start in range(0, len(data), HASH_BYTES))


def _cut(data: bytes) -> Iterator[bytes]:
    return (data[match.start() : match.end()] for match in _PIECE.finditer(data.translate(_BITS)))


def _cut_hashes(data: bytes) -> Iterator[bytes]:
    """Yield groups of 2 to 32 hashes, about 8 on average."""
    start = 0
    for end in range(HASH_BYTES, len(data) + 1, HASH_BYTES):
        count = (end - start) // HASH_BYTES
        if end == len(data) or count == 32 or (count > 1 and data[end - 1] % 8 == 0):
            yield data[start:end]
            start = end
