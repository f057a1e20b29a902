"""Encode values as JSON, and decode them as their annotated types."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import json
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import lru_cache, partial
from types import FunctionType, SimpleNamespace
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

import pydantic
from pydantic_core import CoreConfig, SchemaValidator

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.blobs.reference import VALUE_BYTES_MAX, check_value_size
from coordinator.fleet.tasks.arguments import arguments_to_json
from coordinator.fleet.tasks.losses import report_losses
from coordinator.fleet.tasks.model_fields import is_model
from coordinator.fleet.tasks.payloads import is_pydantic_2_12, to_json, to_plain
from coordinator.fleet.tasks.unset_fields import find_unset
from worker_agent.runtime.values import shapes
from worker_agent.runtime.values.ambiguity import (
    CLASS_KINDS,
    field_paths,
    find_ambiguity,
    forbid_unknown_fields,
    has_classes,
    nodes,
)
from worker_agent.runtime.values.field_changes import RenamedField, UnreadableValue, find_leftovers
from worker_agent.runtime.values.sameness import is_equal, is_identical

LISTED_ERRORS_MAX = 10_000
Change = Callable[[dict[str, Any]], Any]

_marking_classes = threading.Lock()


def encode(
    value: object,
    what: str,
    bytes_max: int = VALUE_BYTES_MAX,
    *,
    converts_keys: bool = False,
    is_typed: bool = False,
) -> str:
    """Return a value as JSON; see `to_plain` for the rules.

    Args:
        is_typed: The reader may restore its types, and then takes it for the same value. See losses.py.

    Raises:
        InvalidRequest: The value has no JSON form, or exceeds `bytes_max`. The message refers to it as `what`.
    """
    try:
        text = to_json(value, converts_keys=converts_keys)
        if is_typed:
            report_losses(value)
    except ValueError as error:
        raise InvalidRequest(f"cannot encode {what} as JSON: {error}") from None
    check_value_size(len(text.encode()), what, bytes_max)
    return text


def refuse_stringified(value: object, what: str) -> None:
    """Refuse a part of plain containers, such as a Decimal, that would come back as a string.

    A dataclass or a model is exempt. It comes back as a dict unless its reader names the type, which nobody can miss.

    Args:
        value: What `encode` has accepted, so it has no cycle.

    Raises:
        InvalidRequest: There is such a part.
    """
    parts = [value]
    for part in parts:  # The list grows on the way.
        if part is None or isinstance(part, str | int | float):
            continue
        if isinstance(part, Mapping):
            parts += part.values()
        elif isinstance(part, list | tuple | set | frozenset):
            parts += part
        elif not is_model(part) and not dataclasses.is_dataclass(part) and isinstance(to_plain(part), str):
            raise InvalidRequest(
                f"the {type(part).__name__} in {what} would come back as a string; convert it to a string "
                "yourself, or keep it in a dataclass and read that with its type"
            )


def encode_arguments(
    name: str, arguments: Mapping[str, Any], bytes_max: int = VALUE_BYTES_MAX, *, is_strict: bool = True
) -> str:
    """Like `encode`, for the arguments of a task. See `arguments_to_json` for `is_strict`."""
    what = f"the arguments of {name!r}"
    try:
        text = arguments_to_json(arguments, is_strict=is_strict)
    except ValueError as error:
        raise InvalidRequest(f"cannot encode {what} as JSON: {error}") from None
    check_value_size(len(text.encode()), what, bytes_max)
    return text


@lru_cache(1024)
def _schema(hint: Any) -> Any:
    adapter = pydantic.TypeAdapter(hint)
    adapter.rebuild()
    return adapter.core_schema


@lru_cache(1024)
def _ambiguity(hint: Any) -> str:
    return find_ambiguity(_schema(hint))


def _keep_unknown_keys(node: dict[str, Any]) -> Any:
    """A TypedDict has room for the keys of a subclass."""
    is_unset = node["type"] == "typed-dict" and "extra_fields_behavior" not in node.get("config", {})
    return node | {"extra_behavior": "allow"} if is_unset and node.get("extra_behavior") == "ignore" else node


@lru_cache(1024)
def decoder(hint: Any, unknown_fields: Change = _keep_unknown_keys) -> Callable[[str], Any]:
    """Return a function that validates JSON as a type, and reads bytes as base64 at any depth."""
    schema = _rewrite(_schema(hint), lambda node: unknown_fields(_read_as_written(node)))
    return _build_validator(schema).validate_json


def _build_validator(schema: Any) -> SchemaValidator:
    """Return a validator that does not reuse those of the classes, which would take base64 text for the bytes."""
    config = CoreConfig(val_json_bytes="base64")
    if not is_pydantic_2_12():
        return SchemaValidator(schema, config, _use_prebuilt=False)
    # That version has no such option, but it does not reuse the validator of a class that is marked as incomplete.
    with _marking_classes:
        classes = {node["cls"] for node in nodes(schema) if node["type"] in ("model", "dataclass")}
        complete = [each for each in classes if vars(each).get("__pydantic_complete__")]
        try:
            for each in complete:
                each.__pydantic_complete__ = False
            return SchemaValidator(schema, config)
        finally:
            for each in complete:
                each.__pydantic_complete__ = True


@lru_cache(1024)
def _result_decoder(hint: Any) -> Callable[[str], Any]:
    """Like `decoder`, for JSON that another version may have written. A renamed field must not take its default."""
    decode = decoder(hint)
    has_defaults = any(each["type"] == "default" for each in nodes(_schema(hint)))

    def decode_checked(text: str) -> Any:
        try:
            value = decode(text)
        except ValueError as error:
            raise find_rename(hint, text) or error from None
        for leftover in find_leftovers(value, json.loads(text), may_ignore=False) if has_defaults else ():
            leftover.check()
        return value

    return decode_checked


@lru_cache(1024)
def reads_classes(hint: Any) -> bool:
    """Return whether a type has a model or a dataclass at any depth."""
    return has_classes(_schema(hint))


@lru_cache(1024)
def reads_typed_dicts(hint: Any) -> bool:
    """Return whether a type has a `TypedDict` at any depth."""
    return any(each["type"] == "typed-dict" for each in nodes(_schema(hint)))


def find_rename(hint: Any, text: str) -> RenamedField | None:
    """Return the rename of a required field that keeps some JSON from fitting a type, if there is one."""
    try:
        decoder(hint, forbid_unknown_fields)(text)
    except pydantic.ValidationError as error:
        classes = {node["cls"] for node in nodes(_schema(hint)) if node["type"] in CLASS_KINDS and "cls" in node}
        return RenamedField.among(error.errors(), classes) if error.error_count() <= LISTED_ERRORS_MAX else None
    return None


def _rewrite(schema: Any, change: Change) -> Any:
    """Return a copy of a core schema in which `change` has replaced each node, from the inside out."""
    if type(schema) in (list, tuple):
        return type(schema)(_rewrite(each, change) for each in schema)
    if type(schema) is not dict:
        return schema
    kind = schema.get("type")
    copy = {key: each if kind == key == "default" else _rewrite(each, change) for key, each in schema.items()}
    return change(copy) if isinstance(kind, str) else copy


def _read_as_written(node: dict[str, Any]) -> Any:
    """Undo what `to_plain` does where pydantic would not."""
    if node["type"] == "generator":  # An `Iterable` would be lazy, and in a union would take a string too.
        return node | {"type": "list"}
    if node["type"] == "model-fields":
        for name, paths in field_paths(node).items():
            if paths != [[name]]:
                node["fields"][name]["validation_alias"] = paths
    if node["type"] in CLASS_KINDS:
        node["config"] = node.get("config", {}) | {"val_json_bytes": "base64"}
    return node


class ResultType(NamedTuple):
    """How a step's result is stored and restored. By default it is converted to plain JSON."""

    decode: Callable[[str], Any] = json.loads
    is_annotated: bool = False
    keeps_types: bool = False
    """Whether a value comes back as it was. `decode` then also reads the text of shapes.py."""
    is_stored_as_given: bool = False
    """Whether the result is JSON text already, and is stored unchanged."""

    @classmethod
    def of(cls, function: Callable[..., Any]) -> ResultType:
        """Return how to keep the types of what a function returns."""
        is_global = isinstance(function, FunctionType) and "<" not in function.__qualname__ and not function.__closure__
        return _of_global(function) if is_global else cls.read(function)

    @classmethod
    def read(cls, function: Callable[..., Any]) -> ResultType:
        """Like `of`, without a cache."""
        try:
            hint = _return_hint(function)
        except NameError, AttributeError, TypeError, SyntaxError:
            hint = Any
        return cls.annotated(hint)

    @classmethod
    def annotated(cls, hint: Any) -> ResultType:
        """Return how to keep the types of a value that has this annotation."""
        try:
            hash(hint)  # Its decoder is cached.
        except TypeError:
            hint = Any
        return cls(partial(_decode_result, hint), is_annotated=hint is not Any, keeps_types=True)

    def store(self, value: object, what: str, bytes_max: int) -> tuple[str, Any]:
        """Return a value's JSON, and the value as a replay will see it.

        Raises:
            InvalidRequest: It cannot be stored, or exceeds `bytes_max`. The message refers to it as `what`.
        """
        if self.is_stored_as_given:
            text = str(value)
            check_value_size(len(text.encode()), what, bytes_max)
            return text, self.decode(text)
        if not self.keeps_types:
            text = encode(value, what, bytes_max)
            return text, self.decode(text)
        try:
            text, restored = self._store_with_types(value)
        except ValueError as error:
            raise InvalidRequest(f"cannot store {what}: {first_problem(error)}") from None
        check_value_size(len(text.encode()), what, bytes_max)
        return text, restored

    def _store_with_types(self, value: object) -> tuple[str, Any]:
        try:
            packed = shapes.Packed(value)
        except shapes.Unstorable:
            # Pydantic may know the type from the annotation.
            stored = self._store_by_annotation(value, is_equal)
            if stored:
                report_losses(value, of_hidden_values=True)
                return stored
            raise

        # An annotation survives the renaming of a class. But a provider's SDK, whose models allow extra fields, builds
        # them without validation, so they are restored in that way too.
        if packed.has_own_classes and not packed.has_open_models:
            stored = self._store_by_annotation(value, is_identical)
            if stored:
                return stored

        text = packed.text()
        if packed.shape is None and self.is_annotated:
            with contextlib.suppress(ValueError):
                restored = self.decode(text)
                if is_identical(restored, packed.plain):
                    return text, restored
            text = packed.text_with_shape()  # The annotation is wrong, and must not be applied to this text.
        return text, self.decode(text)

    def _store_by_annotation(self, value: object, is_same: Callable[[Any, Any], bool]) -> tuple[str, Any] | None:
        """Return what `store` does, or None unless the annotation restores the value from its plain JSON."""
        if self.is_annotated:
            with contextlib.suppress(ValueError, AttributeError):
                text = to_json(value, converts_keys=True)
                unset = find_unset(value)
                if unset:
                    text = shapes.annotated_text(text, to_json(unset))
                restored = self.decode(text)
                if is_same(restored, value):
                    return text, restored
        return None


_of_global = lru_cache(1024)(ResultType.read)


def _decode_result(hint: Any, text: str) -> Any:
    if text.startswith(shapes.PREFIX):
        return shapes.unpack(text, _step_decoder, hint)
    return _step_decoder(hint)(text)


ANY_TYPE = ResultType(partial(_decode_result, Any), keeps_types=True)
"""Keeps the types of a value that has no annotation."""
JSON_TEXT = ResultType(decode=str, is_stored_as_given=True)
"""Keeps JSON text as it is."""


@lru_cache(1024)
def _step_decoder(hint: Any) -> Callable[[str], Any]:
    """Like `_result_decoder`, but read plain JSON for a type that pydantic cannot use."""
    with contextlib.suppress(NameError, AttributeError, TypeError, pydantic.PydanticUserError):
        if hint not in (Any, object):
            return _result_decoder(hint)
    return json.loads


def task_result_decoder(name: str, hint: Any) -> Callable[[str], Any]:
    """Return a function that restores a task's result as its return type. Both raise InvalidRequest."""
    advice = "fix the annotation, or pass the task's name to get plain JSON"
    try:
        decode = json.loads if hint is Any else _result_decoder(hint)
    except (NameError, TypeError, pydantic.PydanticUserError) as error:
        reason = str(error).splitlines()[0].partition(". ")[0]
        raise InvalidRequest(f"cannot restore the return type of task {name!r} ({reason}); {advice}") from None
    problem = _ambiguity(hint)
    if problem:
        raise InvalidRequest(f"cannot restore the return type of task {name!r}: {problem}")

    def restore(text: str) -> Any:
        try:
            return decode(text)
        except RenamedField as error:
            subject = f"task {name!r} has succeeded, but its result does not fit the function's return type"
            raise UnreadableValue(subject, error.summary, error.advice) from None
        except ValueError as error:
            raise InvalidRequest(
                f"task {name!r} has succeeded, but its result does not fit the function's return type "
                f"({first_problem(error)}); {advice}"
            ) from None

    return restore


def first_problem(error: ValueError) -> str:
    """Describe why a value could not be decoded, without quoting it."""
    if not isinstance(error, pydantic.ValidationError):
        return str(error)
    count = error.error_count()
    return error.errors()[0]["msg"] if count <= LISTED_ERRORS_MAX else f"{count} items do not fit"


def _return_hint(function: Any) -> Any:
    while isinstance(function, partial):
        function = function.func
    if isinstance(function, type):
        return function
    function = inspect.unwrap(function if inspect.isroutine(function) else function.__call__)
    hint = getattr(function, "__annotations__", {}).get("return", Any)
    if isinstance(hint, type):
        return hint
    # The parameters' hints are left alone, because they may name types that only a type checker imports.
    holder = SimpleNamespace(__annotations__={"return": hint})
    names = getattr(function, "__globals__", {})
    hint = get_type_hints(holder, names, _closure(function), include_extras=True)["return"]
    return get_args(hint)[-1] if get_origin(hint) in (Awaitable, Coroutine) else hint


def _closure(function: Any) -> dict[str, Any]:
    names = {}
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with contextlib.suppress(ValueError):  # The variable is not assigned yet.
            names[function.__code__.co_freevars[index]] = cell.cell_contents
    return names
