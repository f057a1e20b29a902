"""Look up the shard that holds a key.

The hash space is divided into equal slots, at least four per shard. A slot that lies within one shard points to it, so
most lookups take one hash and one index. Slots that contain a shard boundary fall back to binary search. A new cluster
with 2^n shards has no such slots, and splits add few.

Invariant: the ranges cover [0, 2^64) exactly once, or the map is empty.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from xxhash import xxh3_64_intdigest

from coordinator.common.model import HASH_SPACE, KEY_BYTES_MAX, Shard, check_key
from coordinator.common.model.errors import RefusalReason, Refused

SLOTS_PER_SHARD = 4
SLOT_BITS_MAX = 20
"""The base-2 logarithm of the maximum number of slots in the lookup table.

A million slots take 8 MB. A larger table would not fit in the CPU cache.
"""
CHUNK_KEYS = 1_024
"""Keys encoded per chunk. Staying in the CPU cache is about 20% faster than encoding all keys at once."""


class ShardMap:
    """An immutable map from keys to shards.

    Raises ValueError when the ranges have a gap or an overlap. Lookups in an empty map raise Refused
    (NOT_FOUND).
    """

    def __init__(self, shards: Iterable[Shard]) -> None:
        self._shards = sorted(shards, key=lambda shard: shard.lo)
        expected = 0
        for shard in self._shards:
            if shard.lo != expected:
                raise ValueError(f"shard {shard.id} begins at {shard.lo:#x}, the range before it ends at {expected:#x}")
            expected = shard.hi
        if self._shards and expected != HASH_SPACE:
            raise ValueError(f"the last shard ends at {expected:#x} instead of 2^64")
        self._lows = [shard.lo for shard in self._shards]
        bits = min(SLOT_BITS_MAX, (len(self._shards) * SLOTS_PER_SHARD).bit_length())
        self._shift = 64 - bits
        self._slots = self._fill_slots(1 << bits)

    def _fill_slots(self, count: int) -> list[Shard | None]:
        slots: list[Shard | None] = [None] * count
        width = 1 << self._shift
        for shard in self._shards:
            first = -(-shard.lo // width)
            end = shard.hi // width
            if first < end:
                slots[first:end] = [shard] * (end - first)
        return slots

    def __len__(self) -> int:
        return len(self._shards)

    def locate(self, key_hash: int) -> Shard:
        """Return the shard that contains `key_hash`. Raises ValueError unless it is an unsigned 64-bit integer."""
        self._require_shards()
        if not 0 <= key_hash < HASH_SPACE:
            raise ValueError(f"a key hash must be 0 to 2^64 - 1, not {key_hash}")
        return self._slots[key_hash >> self._shift] or self._search(key_hash)

    def locate_key(self, key: str) -> Shard:
        """Return the shard that holds `key`. Raises InvalidRequest for an invalid key."""
        return self.locate(xxh3_64_intdigest(check_key(key)))

    def locate_many(self, keys: Sequence[str]) -> list[Shard]:
        """Return the shard of each key, in order. Raises InvalidRequest for the first invalid key.

        This is faster than `locate_key` in a loop because it avoids a Python call per key.
        """
        self._require_shards()
        slots, shift, digest, search = self._slots, self._shift, xxh3_64_intdigest, self._search
        found: list[Shard] = []
        for start in range(0, len(keys), CHUNK_KEYS):
            encoded = self._encode(keys[start : start + CHUNK_KEYS])
            found += [slots[(key_hash := digest(key)) >> shift] or search(key_hash) for key in encoded]
        return found

    @staticmethod
    def _encode(keys: Sequence[str]) -> list[bytes]:
        try:
            encoded = list(map(str.encode, keys))
        except UnicodeEncodeError:
            return [check_key(key) for key in keys]
        lengths = set(map(len, encoded))
        if lengths and (min(lengths) < 1 or max(lengths) > KEY_BYTES_MAX):
            return [check_key(key) for key in keys]
        return encoded

    def _search(self, key_hash: int) -> Shard:
        return self._shards[bisect_right(self._lows, key_hash) - 1]

    def _require_shards(self) -> None:
        if not self._shards:
            raise Refused(
                RefusalReason.NOT_FOUND, "the cluster has no shards yet; wait until a leader has created them"
            )
