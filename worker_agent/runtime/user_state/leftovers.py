"""Put back the stored fields that a class lacks, when a value that was read with it is written. Pure.

Each JSON object of the value, as it was read, is an `Origin`. An object that is written gets the leftover fields of the
origin that it stands for. That is the first of these:

1. The same object, or a `model_copy` of it, wherever it is now.
2. An origin with equal fields, preferably at the same place.
3. The origin at the same place, for the whole value and for a dictionary such as that of `model_dump`. In a list they
   must also share a value that no other item had, such as an id. A dataclass, whose copy cannot be recognized, must
   share such a string.

Any other object is new. An origin that nothing stands for has been deleted or replaced, with all its fields. But if a
new object shares such a value with it, nobody can tell whether it was only rebuilt. Either guess could be wrong, so
`restore` raises.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

from coordinator.fleet.tasks.differences import Difference
from coordinator.fleet.tasks.model_fields import inner_values, is_model, is_root_model
from coordinator.fleet.tasks.unset_fields import ModelDict, find_unset
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.values.field_changes import Leftover, plain_form

Path = tuple[str | int, ...]
"""The keys and indexes that lead to a part of a JSON value."""
_COMMON_VALUES = frozenset(map(digest, [None, True, False, 0, "", [], {}]))
"""Values that identify nothing, even in a list of one item."""


class Origin(msgspec.Struct, eq=False):
    """A JSON object of a value that was read. The journal stores those of a step's read."""

    path: Path
    kind: str
    """The name of its class, or "" for a dictionary."""
    digests: dict[str, str]
    """Of the fields that its class has, by key."""
    leftovers: dict[str, Any] = msgspec.field(default_factory=dict)
    unset: dict[str, Any] = msgspec.field(default_factory=dict)
    """The unset fields among and inside `leftovers`."""


class UnclearOrigin(Exception):
    """It is unclear whether a new object should get the leftover fields of one that is gone."""

    def __init__(self, kind: str) -> None:
        self.difference = Difference(
            summary=f"the handler may have rebuilt a stored {kind}, which has fields that the code lacks",
            advice="change the object in place, declare those fields again, or name them in __removed_fields__",
        )


class _TaggedFields(set[str]):
    """A model's `model_fields_set`. Every copy of the model copies it, and no comparison or dump shows the tag."""

    origin: Origin


class _Node(NamedTuple):
    """An object of a value, with its JSON."""

    path: Path
    value: Any
    fields: dict[str, Any]

    @property
    def kind(self) -> str:
        return "" if isinstance(self.value, Mapping) else type(self.value).__name__

    def digests(self) -> dict[str, str]:
        return {key: digest(each) for key, each in self.fields.items()}


class TypedRead:
    """The origins of one value that was read with a type, and had leftover fields."""

    def __init__(self, origins: list[Origin]) -> None:
        self.origins = origins
        self._by_path = {each.path: each for each in origins}
        self._objects: dict[int, tuple[object, Origin]] = {}
        """By `id`. It holds each object, so that no other gets the same id."""

    @classmethod
    def of(cls, value: Any, leftovers: list[Leftover]) -> TypedRead:
        """Take note of a value that has just been read."""
        by_id = {id(each.owner): each for each in leftovers}
        nodes = list(_nodes(value, plain_form(value)))
        read = cls([_origin_of(node, by_id.get(id(node.value))) for node in nodes])
        for node, origin in zip(nodes, read.origins, strict=True):
            read._objects[id(node.value)] = node.value, origin
            if is_model(node.value):
                tagged = _TaggedFields(node.value.model_fields_set)
                tagged.origin = origin
                object.__setattr__(node.value, "__pydantic_fields_set__", tagged)
        return read

    def restore(self, value: Any, plain: Any, unset: dict[str, Any], *, fills_dicts: bool, is_strict: bool) -> None:
        """Add the leftover fields to `plain`, the JSON form of a value, and to its list `unset`.

        Args:
            fills_dicts: Whether a dictionary, as from `model_dump`, can stand for an object.
            is_strict: Whether to raise UnclearOrigin, instead of taking such an object for a new one.
        """
        for node, origin in self._pair(value, plain, fills_dicts=fills_dicts, is_strict=is_strict):
            for key, each in origin.leftovers.items():
                if key not in node.fields:
                    node.fields[key] = each
                    _add_unset(unset, (*node.path, key), origin.unset.get(key))

    def leftovers_by_id(self, value: Any, *, is_strict: bool) -> dict[int, dict[str, Any]]:
        """Like `restore`, for another format than JSON: return the fields to add to each object, by its `id`."""
        pairs = self._pair(value, plain_form(value), fills_dicts=False, is_strict=is_strict)
        return {id(node.value): origin.leftovers for node, origin in pairs if origin.leftovers}

    def _pair(self, value: Any, plain: Any, *, fills_dicts: bool, is_strict: bool) -> list[tuple[_Node, Origin]]:
        nodes = list(_nodes(value, plain))
        pairing = _Pairing(self._by_path, nodes, fills_dicts=fills_dicts)
        for node in nodes:
            origin = self._same_object(node.value)
            if origin:
                pairing.pair(node, origin)
        pairing.pair_equal()
        pairing.pair_by_place()
        if is_strict:
            pairing.check_unpaired()
        return [(node, pairing.origins[node.path]) for node in nodes if node.path in pairing.origins]

    def _same_object(self, value: Any) -> Origin | None:
        if id(value) in self._objects:
            _, known = self._objects[id(value)]
            return known
        origin = getattr(getattr(value, "__pydantic_fields_set__", None), "origin", None)
        return origin if origin and self._by_path.get(origin.path) is origin else None


class _Pairing:
    """Finds the origins of the objects that are not those of the read, by rules 2 and 3."""

    def __init__(self, by_path: Mapping[Path, Origin], nodes: list[_Node], *, fills_dicts: bool) -> None:
        self.origins: dict[Path, Origin] = {}
        """By the path of the object that is written."""
        self._by_path = by_path
        self._nodes = nodes
        self._fills_dicts = fills_dicts
        self._taken: set[Origin] = set()
        self._digests = {node.path: node.digests() for node in nodes}
        self._counts = Counter((each.kind, *field) for each in by_path.values() for field in each.digests.items())

    def pair(self, node: _Node, origin: Origin) -> None:
        self.origins[node.path] = origin
        self._taken.add(origin)

    def pair_equal(self) -> None:
        for node in self._unpaired():
            origin = self._by_path.get(node.path)
            if origin and self._is_free_for(node, origin) and origin.digests == self._digests[node.path]:
                self.pair(node, origin)
        by_content: defaultdict[str, list[Origin]] = defaultdict(list)
        for origin in reversed(self._free()):
            by_content[digest(origin.digests)].append(origin)
        for node in self._unpaired():
            equal = by_content[digest(self._digests[node.path])]
            if equal and self._is_free_for(node, equal[-1]):
                self.pair(node, equal.pop())

    def pair_by_place(self) -> None:
        for node in self._unpaired():  # Outer objects come first, and a place is relative to them.
            origin = self._at_place_of(node.path)
            if origin and self._is_free_for(node, origin) and self._stands_for(node, origin):
                self.pair(node, origin)

    def _stands_for(self, node: _Node, origin: Origin) -> bool:
        """Return whether an object that differs from the origin at its place is a new version of it."""
        if not node.path:
            return True
        if is_model(node.value):
            return False
        shared = self._identifying(origin).intersection(self._digests[node.path].items())
        if node.kind:  # An equal number may be only a quantity.
            return any(isinstance(node.fields[key], str) for key, _ in shared)
        return bool(shared) or not isinstance(node.path[-1], int)

    def check_unpaired(self) -> None:
        # The paths of the origins that would take leftover fields with them, their own or those of an inner one.
        losing = {each.path[:end] for each in self._free() if each.leftovers for end in range(len(each.path) + 1)}
        gone = {field: each for each in self._free() if each.path in losing for field in self._identifying(each)}
        for node in self._unpaired():
            for field in self._digests[node.path].items():
                if field in gone and self._is_free_for(node, gone[field]):
                    raise UnclearOrigin(gone[field].kind or "dictionary")

    def _unpaired(self) -> list[_Node]:
        return [node for node in self._nodes if node.path not in self.origins]

    def _free(self) -> list[Origin]:
        return [each for each in self._by_path.values() if each not in self._taken]

    def _is_free_for(self, node: _Node, origin: Origin) -> bool:
        if origin in self._taken:
            return False
        if node.kind or not origin.kind:
            return origin.kind == node.kind or origin.kind in [each.__name__ for each in type(node.value).__mro__]
        return self._fills_dicts and not origin.digests.keys().isdisjoint(node.fields)

    def _at_place_of(self, path: Path) -> Origin | None:
        for end in reversed(range(len(path))):
            if path[:end] in self._digests:  # The nearest object around it.
                outer = self.origins.get(path[:end])
                return self._by_path.get((*outer.path, *path[end:])) if outer else None
        return self._by_path.get(path)

    def _identifying(self, origin: Origin) -> set[tuple[str, str]]:
        """Return the fields whose values no other object of its class has had."""
        fields = origin.digests.items()
        return {each for each in fields if self._counts[origin.kind, *each] == 1 and each[1] not in _COMMON_VALUES}


def find_unwritten_keys(value: Any) -> Iterator[Leftover]:
    """Yield the undeclared keys of the `TypedDict`s inside models. A model reads them, but its JSON lacks them."""
    for node in _nodes(value, plain_form(value)):
        if isinstance(node.value, dict):
            keys = [key for key in node.value if isinstance(key, str) and key not in node.fields]
            if keys:
                yield Leftover(node.value, "dictionary", plain_form(node.value), keys, missing=[])


def _nodes(value: Any, plain: Any, path: Path = ()) -> Iterator[_Node]:
    """Yield the objects at any depth of a value, outer ones first."""
    if is_root_model(value):
        value = value.root
    if isinstance(plain, dict):
        yield _Node(path, value, plain)
        for key, part in inner_values(value).items():
            yield from _nodes(part, plain.get(key), (*path, key))
    elif isinstance(plain, list):
        for key, part in inner_values(value).items():
            if key.isdecimal() and int(key) < len(plain):
                yield from _nodes(part, plain[int(key)], (*path, int(key)))


def _origin_of(node: _Node, leftover: Leftover | None) -> Origin:
    origin = Origin(node.path, node.kind, node.digests())
    if leftover:
        origin.leftovers = {key: leftover.stored[key] for key in leftover.keys}
        origin.unset = find_unset(ModelDict(origin.leftovers, getattr(leftover.stored, "unset_keys", ())))
    return origin


def _add_unset(unset: dict[str, Any], path: Path, entry: object) -> None:
    if not entry:
        return
    for step in path[:-1]:
        inner = unset.setdefault(str(step), {})
        if inner is True:  # The whole object around it is listed.
            return
        unset = inner
    unset[str(path[-1])] = entry
