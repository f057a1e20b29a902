"""Compare the fields that were stored for a model or a dataclass with those that its class has now. Pure.

    A stored field is left over   A declared one is missing   The class has
    no                            yes                         gained a field, which takes its default
    yes                           no                          lost one, perhaps by a rollback, so the value must be kept
    yes                           yes                         perhaps renamed one, and only its author knows

A class settles the question with an alias, with `__removed_fields__`, or with its own setting for `extra`.
"""

from __future__ import annotations

import dataclasses
import json
import re
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Mapping
from copy import copy
from functools import lru_cache
from inspect import getattr_static
from typing import Annotated, Any, NamedTuple, NotRequired, ReadOnly, Required, get_args, get_origin, get_type_hints

import pydantic
from pydantic.fields import FieldInfo

from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.differences import Difference
from coordinator.fleet.tasks.model_fields import (
    SCALARS,
    field_keys,
    field_values,
    is_model,
    is_root_model,
    item_key,
)
from coordinator.fleet.tasks.payloads import to_json, to_plain
from worker_agent.errors import NonDeterministic

NAMES_MAX = 3
UNKNOWN_FIELD_ERRORS = ("extra_forbidden", "unexpected_keyword_argument")
_FIELD_NAME = re.compile(r"[^\W\d][\w-]{0,63}")
_COLLECTIONS = (list, tuple, deque, set, frozenset)


class RenamedField(ValueError):
    """A stored object has fields that its class lacks, and lacks some that it has. The message quotes no value."""

    def __init__(
        self, class_name: str, *, leftover: Collection[str], missing: Collection[str], removal: str = ""
    ) -> None:
        old = _public_names(leftover)
        new = sorted(missing)
        # Among several, the advice must not guess which belong together.
        old_name = old[0] if len(old) == 1 else "OLD"
        new_name = new[0] if len(new) == 1 else "NEW"
        alias = f'Field(validation_alias=AliasChoices("{new_name}", "{old_name}"))'
        removal = removal or f'add __removed_fields__ = ("{old_name}",) to the class'
        self.summary = f"a stored {class_name} has the field {_listed(old)}, but the code has {_listed(new)} instead"
        self.advice = f"if it was renamed, give the new field pydantic's {alias}; if it was removed, {removal}"
        super().__init__(f"{self.summary}; {self.advice}")

    @classmethod
    def among(cls, errors: list[Any], classes: Collection[type]) -> RenamedField | None:
        """Find a rename in the errors of a validation that forbids unknown fields, given the classes that it uses."""
        removed = {name for each in classes for name in removed_fields(each)}
        leftover: defaultdict[Any, list[str]] = defaultdict(list)
        missing: defaultdict[Any, list[str]] = defaultdict(list)
        for error in errors:
            *place, key = error["loc"] or [""]
            if error["type"] in UNKNOWN_FIELD_ERRORS and key not in removed:
                leftover[*place,].append(str(key))
            elif error["type"] == "missing":
                missing[*place,].append(str(key))
        for where, keys in missing.items():
            if where in leftover:
                owners = [each.__name__ for each in classes if keys[0] in getattr(each, "__annotations__", ())]
                return cls(owners[0] if len(owners) == 1 else "object", leftover=leftover[where], missing=keys)
        return None

    @property
    def difference(self) -> Difference:
        """The reason for which a task is paused."""
        return Difference(summary=self.summary, advice=self.advice)


class UnknownFields(ValueError):
    """The cause of an `InvalidArguments`: a task's arguments have fields that the code does not declare."""

    ADVICE = 'give a renamed field both names with AliasChoices, or its model extra="ignore" to drop it'

    def __init__(self, keys: Collection[str]) -> None:
        super().__init__(f"the arguments have the field {_listed(_public_names(keys))}, which the code lacks")

    @classmethod
    def difference_of(cls, error: Exception) -> Difference | None:
        """Return the reason for a pause, if unknown fields have caused an error."""
        cause = error.__cause__
        return Difference(summary=str(cause), advice=cls.ADVICE) if isinstance(cause, cls) else None


class UnreadableValue(InvalidRequest):
    """A rename keeps a state value or a task's result from being read. Unless it is caught, it pauses the task."""

    def __init__(self, subject: str, summary: str, advice: str) -> None:
        super().__init__(subject, summary, advice)  # Only strings, so that a step's failure can be stored.

    def __str__(self) -> str:
        return "{}: {}; {}".format(*self.args)

    def as_pause(self) -> NonDeterministic:
        """Return the error that pauses the task."""
        subject, summary, advice = self.args
        return NonDeterministic(Difference(summary=summary, advice=advice), detail=subject)


def _public_names(keys: Collection[str]) -> list[str]:
    """Hide the keys that are no names, since a dictionary that is read as a class may have user data for keys."""
    return sorted(key if _FIELD_NAME.fullmatch(key) else "?" for key in keys)


def _listed(names: list[str]) -> str:
    return " and ".join(map(repr, names[:NAMES_MAX])) + (" and others" if len(names) > NAMES_MAX else "")


class _Declared(NamedTuple):
    """What a class says about its fields."""

    keys: dict[str, list[str]]
    """By name, the stored keys from which each field is read."""
    expected: frozenset[str]
    """The names of the fields that it writes and reads back."""
    known_keys: frozenset[str]
    extra: str | None
    """Its own setting for `extra`."""
    converts_input: bool
    """Whether its own code sees the stored keys before pydantic does, and so may migrate them."""


def removed_fields(kind: type) -> frozenset[str]:
    """Return the fields that a class or its bases declare as removed."""
    declared = [vars(each).get("__removed_fields__", ()) for each in kind.__mro__]
    return frozenset(name for names in declared for name in ([names] if isinstance(names, str) else names))


@lru_cache(1024)
def _declared(kind: Any) -> _Declared:
    fields = _field_infos(kind)
    keys = {name: _keys_of(name, field) for name, field in fields.items()}
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", None) or {}
    decorators = getattr(kind, "__pydantic_decorators__", None)
    validators = [*decorators.model_validators.values(), *decorators.field_validators.values()] if decorators else []
    infos = [each.info for each in validators]
    # A standard dataclass keeps its validators as they were defined.
    # Statically, because pydantic builds a deferred class when its placeholders are asked for any attribute.
    members = [each for base in kind.__mro__ for each in vars(base).values()]
    infos += [getattr_static(each, "decorator_info", None) for each in members]
    has_converter = any(getattr(each, "mode", "") in ("before", "wrap") for each in infos) or any(
        isinstance(each, pydantic.BeforeValidator | pydantic.WrapValidator)
        for field in fields.values()
        for each in field.metadata
    )
    return _Declared(
        keys=keys,
        expected=frozenset(name for name, field in fields.items() if not field.exclude and field.init is not False),
        known_keys=removed_fields(kind).union(*keys.values()),
        extra=config.get("extra"),
        converts_input=has_converter or getattr(kind, "__pydantic_custom_init__", False),
    )


def _field_infos(kind: Any) -> dict[str, Any]:
    if hasattr(kind, "__pydantic_fields__"):
        return dict(kind.__pydantic_fields__)
    # Other classes can have pydantic's `Field` in an annotation, and a dataclass also as a default.
    try:
        hints = get_type_hints(kind, include_extras=True)
    except NameError, TypeError:
        hints = {}
    if not dataclasses.is_dataclass(kind):
        return {name: _field_info(hints.get(name, Any)) for name in getattr(kind, "_fields", hints)}
    infos = {}
    for field in dataclasses.fields(kind):
        info = copy(field.default) if isinstance(field.default, FieldInfo) else _field_info(hints.get(field.name, Any))
        info.init = field.init
        infos[field.name] = info
    return infos


def _field_info(hint: Any) -> FieldInfo:
    while get_origin(hint) in (Required, NotRequired, ReadOnly):
        [hint] = get_args(hint)
    metadata = get_args(hint)[1:] if get_origin(hint) is Annotated else ()
    if not metadata:
        return FieldInfo()
    untyped: Any = Annotated[Any, *metadata]
    return FieldInfo.from_annotation(untyped)


def _keys_of(name: str, field: Any) -> list[str]:
    alias = field.validation_alias
    choices = [getattr(each, "path", [each])[0] for each in getattr(alias, "choices", [alias])]
    return [key for key in (field.serialization_alias, name, *choices) if isinstance(key, str)]


def follow_renames(kind: type, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored fields under the names that a class has for them now, without those that it has removed."""
    declared = _declared(kind)
    if stored.keys() <= declared.keys.keys():
        return dict(stored)
    followed = {key: each for key, each in stored.items() if key in declared.keys or key not in declared.known_keys}
    for old, new in former_names(kind).items():
        if old in stored:
            followed.setdefault(new, stored[old])
    return followed


def ignores_extra(kind: type) -> bool:
    """Return whether a class asks for its unknown fields to be dropped."""
    return _declared(kind).extra == "ignore"


def former_names(kind: type) -> dict[str, str]:
    """Return the names of a class's fields by their aliases."""
    declared = _declared(kind).keys
    return {key: name for name, keys in declared.items() for key in keys if key not in declared}


def split_arguments(kind: type, stored: Mapping[str, Any]) -> tuple[dict[str, Any], list[str], list[str]]:
    """Return a dataclass's or a named tuple's arguments among its stored fields, the leftover keys, and the missing."""
    declared = _declared(kind)
    fields = follow_renames(kind, stored)
    arguments = {name: each for name, each in fields.items() if name in declared.expected}
    leftover = [key for key in fields if key not in declared.keys]
    missing = [name for name in declared.expected if name not in fields]
    return arguments, leftover, missing


class Leftover(NamedTuple):
    """The stored fields that an object has not taken."""

    owner: Any
    class_name: str
    stored: dict[str, Any]
    """Its whole JSON object."""
    keys: list[str]
    missing: list[str]
    """The fields that were not stored, and have got their defaults."""

    def check(self) -> None:
        """Raise RenamedField if a field is missing too."""
        if self.missing:
            raise RenamedField(self.class_name, leftover=self.keys, missing=self.missing)


def find_leftovers(
    value: Any, stored: Any, *, may_ignore: bool = True, is_converted: bool = False
) -> Iterator[Leftover]:
    """Yield the leftover fields at any depth of a value that pydantic has read from the JSON value `stored`.

    Args:
        may_ignore: Whether a class with `extra="ignore"` has no leftover fields.
        is_converted: A validator of a class around it has seen its JSON first.
    """
    if is_root_model(value):
        value = value.root
    parts: list[tuple[Any, Any]] = []
    if isinstance(stored, list) and isinstance(value, _COLLECTIONS):
        parts = _paired_items(value, stored)
    elif isinstance(stored, dict) and isinstance(value, Mapping):
        parts = [(each, stored.get(item_key(key))) for key, each in value.items() if type(each) not in SCALARS]
    elif isinstance(stored, dict) and (is_model(value) or dataclasses.is_dataclass(value)):
        kind: type = type(value)
        declared = _declared(kind)
        is_converted = is_converted or declared.converts_input
        has_own_rule = declared.extra == "allow" or (declared.extra == "ignore" and may_ignore)
        if not has_own_rule and not declared.known_keys.issuperset(stored):
            leftover = _leftover_of(value, stored, is_converted=is_converted)
            if leftover.keys:
                yield leftover
        for name, each in field_values(value).items():
            parts.append((each, next((stored[key] for key in declared.keys[name] if key in stored), None)))
    for part, stored_part in parts:
        if isinstance(stored_part, dict | list):
            yield from find_leftovers(part, stored_part, may_ignore=may_ignore, is_converted=is_converted)


def _leftover_of(value: Any, stored: dict[str, Any], *, is_converted: bool) -> Leftover:
    kind: type = type(value)
    declared = _declared(kind)
    written = plain_form(value)  # A serializer or a computed field adds keys, and may leave out others.
    if not isinstance(written, dict):
        written = {}
    keys = [key for key in stored if key not in declared.known_keys and key not in written]
    absent = [name for name in declared.expected if stored.keys().isdisjoint(declared.keys[name])]
    if keys and is_converted:
        is_migrated = not getattr(value, "model_fields_set", set()).isdisjoint(absent)
        # Kept, the old field would be migrated again at each read, and undo every later change.
        keys = [] if is_migrated else _not_taken(kind, stored, keys)
    # One that the class leaves out of its JSON is not missing.
    missing = [
        name for name in absent if not hasattr(value, name) or not written.keys().isdisjoint(declared.keys[name])
    ]
    return Leftover(value, kind.__name__, stored, keys, missing)


def _not_taken(kind: type, stored: dict[str, Any], keys: list[str]) -> list[str]:
    """Return the keys that a class's own validators leave in its input."""
    try:
        pydantic.TypeAdapter(kind).validate_json(to_json(plain_form(stored)), extra="forbid")
    except pydantic.ValidationError as error:
        unknown = {each["loc"] for each in error.errors() if each["type"] in UNKNOWN_FIELD_ERRORS}
        return [key for key in keys if (key,) in unknown] if unknown else keys
    return keys if getattr(kind, "__pydantic_custom_init__", False) else []


def _paired_items(items: Collection[Any], stored: list[Any]) -> list[tuple[Any, Any]]:
    """Pair a collection's items with their JSON. A set has another order, and a validator may sort or filter a list."""
    if not any(isinstance(each, dict | list) for each in stored):
        return []
    is_ordered = len(items) == len(stored) and not isinstance(items, set | frozenset)
    if is_ordered and all(map(_may_be_read_from, items, stored, strict=True)):
        return list(zip(items, stored, strict=True))

    written = [plain_form(each) for each in items]
    objects = [each for each in (*written, *stored) if isinstance(each, dict)]
    shared_keys = [key for key in next(iter(objects), ()) if all(_has_scalar(each, key) for each in objects)]

    def content(plain: Any) -> str:
        return json.dumps([plain[key] for key in shared_keys] if isinstance(plain, dict) else None)

    unpaired: defaultdict[str, deque[int]] = defaultdict(deque)
    for index, each in enumerate(stored):
        unpaired[content(each)].append(index)
    indexes = [unpaired[content(each)].popleft() if unpaired[content(each)] else None for each in written]
    # A validator has changed the others, and has probably kept their order.
    others = iter(sorted(index for each in unpaired.values() for index in each))
    indexes = [next(others, None) if index is None else index for index in indexes]
    return [(item, stored[index]) for item, index in zip(items, indexes, strict=True) if index is not None]


def _may_be_read_from(item: Any, stored: Any) -> bool:
    if not isinstance(stored, dict):
        return True
    fields = field_values(item).items()
    return all(stored.get(field_keys(item, name)[0], each) == each for name, each in fields if type(each) in SCALARS)


def _has_scalar(fields: dict[str, Any], key: str) -> bool:
    return key in fields and type(fields[key]) in SCALARS


def plain_form(value: Any) -> Any:
    """Return the JSON form of a value, with None for each part that has none."""
    return to_plain(value, converts_keys=True, unknown=lambda _: None)
