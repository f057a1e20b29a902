"""Store a value as JSON together with its types, so that it comes back as it was. No I/O.

A value that JSON can hold is stored as just that. Any other is stored as `{"$models": shape, "value": JSON}`, where the
*shape* says which parts of the JSON stand for which types. It is apart from the data, so no data can pose as a type.

    Shape                           The JSON is
    null                            the value itself
    {key or index: shape}           a dictionary or a list, of which these items have shapes
    tag                             the parts of a type in standard_types.py
    [tag, shape]                    the same, where the parts have a shape
    [tag, class name, shape]        the parts of an object of a `ClassFamily`
    ["model", *ModelShape]          the fields of a pydantic model
    ["model_json", class name]      a model's own JSON, which has to be validated
    ["annotated", unset fields]     a whole value, to be validated by its annotation; see unset_fields.py

The first item of a list names its kind, so the tags of standard types and of families must differ.
A model's own JSON has every field. So a value with a "model_json" or a `ModelDict` also lists its unset fields, under a
third key.

For example, `{"total": Decimal("1.50")}` is `{"$models":{"total":"Decimal"},"value":{"total":"1.50"}}`.

The libraries for this either call whatever the stored text names, as pickle and jsonpickle do, or lose tuples and time
zones unless they have an annotation, as msgspec and cbor2 do.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from typing import Any

from pydantic import BaseModel

from coordinator.common.model.unset_lists import join_unset, split_unset
from coordinator.fleet.tasks.losses import report_losses
from coordinator.fleet.tasks.payloads import from_numpy, to_json
from coordinator.fleet.tasks.unset_fields import UNSET_FIELDS, ModelDict, find_unset, mark_unset
from worker_agent.runtime.values import stored_classes
from worker_agent.runtime.values.standard_types import BY_CLASS, BY_TAG, AttributeDict, StandardType
from worker_agent.runtime.values.stored_classes import FAMILIES, ModelShape

PREFIX = '{"$models":'
INT_BITS_MAX = 14_000
"""Python refuses to read or write more than 4,300 decimal digits, which are 14,284 bits."""
PLACE_CHARS_MAX = 200
_MODEL = "model"
_MODEL_JSON = "model_json"
_ANNOTATED = "annotated"
_ANNOTATED_START = f'{PREFIX}["{_ANNOTATED}",'
_ANNOTATED_MIDDLE = '],"value":'

Shape = Any
Decoders = Callable[[Any], Callable[[str], Any]]
"""Returns the function that validates JSON as a class."""

_encode = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode


class Unstorable(ValueError):
    """A part of a value cannot be stored. The message says where it is, and what to do."""

    def __init__(self, problem: str) -> None:
        self.problem = problem
        self.place = ""
        """The subscripts that lead to the part, such as "['rows'][3]"."""

    def __str__(self) -> str:
        subject = f"its item {self.place[:PLACE_CHARS_MAX]}" if self.place else "it"
        return f"{subject} {self.problem}"


class Packed:
    """A value as JSON types and a shape.

    Raises:
        Unstorable: It has a part of an unknown type, or contains itself.
    """

    def __init__(self, value: object) -> None:
        self.has_own_classes = False
        """Whether it has an object of another class than those of the standard library."""
        self.has_open_models = False
        """Whether it has a model that allows extra fields, as those of the providers' SDKs do."""
        self._has_model_json = False
        try:
            self.plain, self.shape = self._pack(value)
            self._unset = find_unset(value) if self._has_model_json else {}
        except RecursionError:
            raise Unstorable("contains itself, or is nested too deeply; use a flatter value") from None

    def text(self) -> str:
        """Return plain JSON if that is enough, and otherwise `text_with_shape`."""
        if self.shape is None and not self._unset:
            text = _encode(self.plain)
            if not text.startswith(PREFIX):
                return text
        return self.text_with_shape()

    def text_with_shape(self) -> str:
        """Return the text that begins with `PREFIX`."""
        stored = {"$models": self.shape, "value": self.plain}
        if self._unset:
            stored[UNSET_FIELDS] = self._unset
        return _encode(stored)

    def _pack(self, value: Any) -> tuple[Any, Shape]:
        kind = type(value)
        if kind is str:
            fits_json = value.isascii() or _is_unicode(value)
        elif kind is int:
            fits_json = value.bit_length() <= INT_BITS_MAX
        elif kind is float:
            fits_json = math.isfinite(value)
        elif kind is list:
            items, shapes = self._pack_items(dict(enumerate(value)))
            return list(items.values()), shapes
        elif kind is dict and _has_text_keys(value):
            return self._pack_items(value)
        elif kind is ModelDict:
            self._has_model_json = True
            return self._pack(dict(value))
        else:
            fits_json = value is None or kind is bool
        if fits_json:
            return value, None
        if kind in BY_CLASS:
            return self._pack_standard(BY_CLASS[kind], value)
        self.has_own_classes = True
        return self._pack_model(value) if isinstance(value, BaseModel) else self._pack_object(value)

    def _pack_items(self, items: dict[Any, Any]) -> tuple[dict[Any, Any], Shape]:
        plain = {}
        shapes = {}
        for key, item in items.items():
            try:
                plain[key], shape = self._pack(item)
            except Unstorable as error:
                error.place = f"[{key!r}]{error.place}"
                raise
            if shape:
                shapes[str(key)] = shape
        return plain, shapes or None

    def _pack_standard(self, standard: StandardType, value: object) -> tuple[Any, Shape]:
        plain, shape = self._pack(standard.to_parts(value))
        return plain, [standard.tag, shape] if shape else standard.tag

    def _pack_model(self, model: BaseModel) -> tuple[Any, Shape]:
        if model.model_extra is not None:
            self.has_open_models = True
        try:
            plain, field_shapes = self._pack(stored_classes.model_values(model))
        except Unstorable as error:
            # The model may have a serializer and a validator for that field.
            try:
                plain = json.loads(to_json(model))
            except ValueError:
                raise error from None
            report_losses(model, of_hidden_values=True)
            self._has_model_json = True
            return plain, [_MODEL_JSON, stored_classes.model_class_name(model)]
        return plain, [_MODEL, *ModelShape.of(model, field_shapes)]

    def _pack_object(self, value: object) -> tuple[Any, Shape]:
        kind = type(value)
        name = stored_classes.class_name(kind)
        family = next((each for each in FAMILIES.values() if each.includes(kind)), None)
        if family and stored_classes.look_up(name) is kind:
            plain, shape = self._pack(family.to_parts(value))
            return plain, [family.tag, name, shape]

        # The class itself cannot be rebuilt: its constructor is unknown, and its own attributes may hold an API key.
        if isinstance(value, dict) and hasattr(kind, "__getattr__"):
            return self._pack(AttributeDict(value.items()))
        # Libraries return subclasses of standard types, such as a database's rows. Those come back as the base class.
        for base in kind.__mro__:
            if base in BY_CLASS:
                standard = BY_CLASS[base]
                return self._pack(standard.from_parts(standard.to_parts(value)))
        if isinstance(value, Mapping):
            return self._pack(dict(value))
        if isinstance(value, list):
            return self._pack(list(value))
        number = from_numpy(value)
        if number is not None:
            return self._pack(number)

        if family:
            advice = "which a replay could not find; define that class at the top level of a module"
        else:
            advice = "which is not data; convert it to standard types, a dataclass or a pydantic model"
        raise Unstorable(f"has the type {kind.__qualname__}, {advice}")


def _is_unicode(text: str) -> bool:
    """Return whether a string has no lone surrogates."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def _has_text_keys(mapping: dict[Any, Any]) -> bool:
    return set(map(type, mapping)) <= {str} and _is_unicode("".join(mapping))


def annotated_text(plain_text: str, unset: str) -> str:
    """Return the text for a value that its annotation restores, but for the unset fields of its models."""
    return _ANNOTATED_START + unset + _ANNOTATED_MIDDLE + plain_text + "}"


def result_to_entry(joined: str) -> str:
    """Return a task's result, joined with its unset fields, as the JSON of a journal entry."""
    text, unset = split_unset(joined)
    return annotated_text(text, unset or "{}") if unset or text.startswith(_ANNOTATED_START) else text


def result_from_entry(entry: str) -> str:
    """Undo `result_to_entry`."""
    if not entry.startswith(_ANNOTATED_START):
        return entry
    _, end = json.JSONDecoder().raw_decode(entry, len(_ANNOTATED_START))
    return join_unset(entry[end + len(_ANNOTATED_MIDDLE) : -1], entry[len(_ANNOTATED_START) : end])


def unpack(text: str, decoders: Decoders, hint: Any) -> Any:
    """Undo `Packed.text_with_shape` or `annotated_text`. `hint` is the value's annotation.

    Raises:
        ValueError: A class is not loaded, or has changed too much.
    """
    stored = json.loads(text)
    match stored.get("$models"):
        case [kind, unset] if kind == _ANNOTATED:
            value = decoders(hint)(_encode(stored.get("value")))
            return mark_unset(value, unset)
    try:
        value = _restore(stored["value"], stored["$models"], decoders)
    except (ArithmeticError, AttributeError, LookupError, TypeError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from None
    return mark_unset(value, stored.get(UNSET_FIELDS))


def _restore(plain: Any, shape: Shape, decoders: Decoders) -> Any:
    match shape:
        case None:
            return plain
        case dict():
            for key, item_shape in shape.items():
                index = int(key) if isinstance(plain, list) else key
                plain[index] = _restore(plain[index], item_shape, decoders)
            return plain
        case str(tag):
            return BY_TAG[tag].from_parts(plain)
    kind, *details = shape
    if kind == _MODEL:
        model_shape = ModelShape(*details)
        return stored_classes.construct_model(model_shape, _restore(plain, model_shape.field_shapes, decoders))
    if kind == _MODEL_JSON:
        [class_name] = details
        return decoders(stored_classes.find_model_class(class_name))(to_json(plain))
    if kind in FAMILIES:
        class_name, parts_shape = details
        family = FAMILIES[kind]
        found = stored_classes.look_up(class_name)
        if not (found and family.includes(found)):
            raise stored_classes.not_loaded(class_name)
        return family.from_parts(found, _restore(plain, parts_shape, decoders))
    [parts_shape] = details
    return BY_TAG[kind].from_parts(_restore(plain, parts_shape, decoders))
