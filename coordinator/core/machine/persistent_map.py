"""The immutable map of the replicated state. It iterates in key order, which is the same on every master.

The rows are in a hash trie of `rpds`, so a change takes O(log n) and shares the rest with the old map. Each trie seeds
its hashes at random, so its order must never reach a caller. It also needs 2 us for each step of an iteration.

Iteration therefore uses a sorted dict, which is built on first use. A changed map inherits that dict and the list of
keys that have changed since, so its own dict costs only a copy. A map that is never iterated builds none.
"""

from __future__ import annotations

from collections.abc import Callable, ItemsView, Iterable, Iterator, KeysView, Mapping, ValuesView
from typing import Any, overload

import rpds

type _Cache = tuple[dict[Any, Any], rpds.List[Any] | None]
"""The rows of this map or an earlier one, and the keys that have changed since. The dict is never modified.

None in place of the keys means that the dict is both current and sorted.
"""

_NO_KEYS: rpds.List[Any] = rpds.List()
_ABSENT = object()
_STALE_SHARE_MAX = 0.25
"""A cache is dropped once its changes number this share of its rows, because it keeps replaced rows alive."""


class Map[Key, Value](Mapping[Key, Value]):
    """An immutable mapping whose keys can be sorted. Any thread may read it.

    The garbage collector cannot see into the trie, so a value must not refer to a map that contains it.
    """

    __slots__ = ("_cache", "_trie")
    _cache: _Cache | None
    _trie: rpds.HashTrieMap[Key, Value]

    @overload
    def __init__(self, /) -> None: ...
    @overload
    def __init__(self, rows: Mapping[Key, Value], /) -> None: ...
    @overload
    def __init__(self, rows: Iterable[tuple[Key, Value]], /) -> None: ...
    def __init__(self, rows: Any = (), /) -> None:
        copied = dict(rows)
        # A generator lets other threads run. Given the dict, rpds would hold the GIL for 0.15 s for each 100,000 rows.
        self._trie = rpds.HashTrieMap(row for row in copied.items())
        self._cache = (copied, _NO_KEYS)

    def __getitem__(self, key: Key) -> Value:
        return self._trie[key]

    @overload
    def get(self, key: Key, /) -> Value | None: ...
    @overload
    def get(self, key: Key, default: Value, /) -> Value: ...
    @overload
    def get[Default](self, key: Key, default: Default, /) -> Value | Default: ...
    def get(self, key: Key, default: Any = None, /) -> Any:
        """Return a key's value, or `default`."""
        return self._trie.get(key, default)

    def __contains__(self, key: object) -> bool:
        return key in self._trie

    def __len__(self) -> int:
        return len(self._trie)

    def __iter__(self) -> Iterator[Key]:
        return iter(self._sorted())

    def keys(self) -> KeysView[Key]:
        """Return the keys in ascending order."""
        return self._sorted().keys()

    def values(self) -> ValuesView[Value]:
        """Return the values in key order."""
        return self._sorted().values()

    def items(self) -> ItemsView[Key, Value]:
        """Return the keys and values in key order."""
        return self._sorted().items()

    def all_values(self, predicate: Callable[[Value], bool]) -> bool:
        """Return whether a pure predicate holds for every value. Unlike `values`, this is cheap if it stops early."""
        return all(map(predicate, self._trie.values()))

    def set(self, key: Key, value: Value) -> Map[Key, Value]:
        """Return a map with the row added or replaced, or this map if it has that very value."""
        if self._trie.get(key, _ABSENT) is value:
            return self  # Readers compare maps by identity to skip work.
        return self._changed(self._trie.insert(key, value), key)

    def delete(self, key: Key) -> Map[Key, Value]:
        """Return a map without the key. Raises KeyError if it is absent."""
        return self._changed(self._trie.remove(key), key)

    def update(self, rows: Mapping[Key, Value]) -> Map[Key, Value]:
        """Return a map with the rows added or replaced."""
        updated = self
        for key, value in rows.items():
            updated = updated.set(key, value)
        return updated

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Map):
            return NotImplemented
        return self._trie == other._trie

    def __hash__(self) -> int:
        return hash(self._trie)  # It does not depend on the trie's order.

    def __reduce__(self) -> tuple[Any, ...]:
        return Map, (self._sorted(),)

    def __repr__(self) -> str:
        return f"Map({self._sorted()!r})"

    def _changed(self, trie: rpds.HashTrieMap[Key, Value], key: Key) -> Map[Key, Value]:
        """Return the map of a trie that differs from this map's in one key."""
        changed: Map[Key, Value] = object.__new__(Map)
        changed._trie = trie
        changed._cache = None
        if self._cache is not None:
            rows, stale_keys = self._cache
            stale_keys = stale_keys or _NO_KEYS
            if len(stale_keys) <= len(rows) * _STALE_SHARE_MAX:
                changed._cache = (rows, stale_keys.push_front(key))
        return changed

    def _sorted(self) -> dict[Key, Value]:
        """Return the rows in key order. The caller must not modify them."""
        if self._cache is None:
            rows: dict[Any, Value] = dict(row for row in self._trie.items())  # A generator, as in `__init__`.
        else:
            rows, stale_keys = self._cache
            if stale_keys is None:
                return rows
            rows = rows.copy()
            for key in stale_keys:
                if key in self._trie:
                    rows[key] = self._trie[key]
                else:
                    rows.pop(key, None)
        keys = sorted(rows)  # This takes linear time if only a few are out of place.
        if keys != list(rows):
            rows = {key: rows[key] for key in keys}
        self._cache = (rows, None)
        return rows
