"""Store pydantic models with their classes, for a step whose annotation cannot restore its result.

The text is `{"$models": shape, "value": JSON}`. The shape says which parts of the value are models, so data cannot pose
as one. Only classes that are already loaded are used. A model's fields are put back without validation, because the
providers' SDKs build their replies that way, and a reply often does not fit its own class.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from enum import Enum
from typing import Any, NamedTuple

from pydantic import BaseModel

from coordinator.features.tasks.payloads import to_json

PREFIX = '{"$models":'
_SCALARS = frozenset({str, int, float, bool, type(None)})

Shape = Any
"""None for plain JSON. For a list or a dict, a dict of its items' shapes. For a model, a `_ModelShape` as a list,
or only its first item if the model has to be validated."""


class _ModelShape(NamedTuple):
    """What it takes to rebuild a model without validation."""

    class_name: str
    field_shapes: Shape
    given: list[str]
    """Its `model_fields_set`."""
    extra: list[str]
    absent: list[str]
    """The fields that were deleted from the object, as LiteLLM does with empty ones."""


def models_in(value: object) -> Iterator[BaseModel]:
    """Yield the value if it is a model, and otherwise the models in its lists, tuples and dicts."""
    if isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            if type(item) not in _SCALARS:
                yield from models_in(item)
    elif type(value) not in _SCALARS and isinstance(value, BaseModel):
        yield value


def pack(value: object) -> dict[str, Any]:
    """Return what to encode for a value."""
    plain, shape = _pack(value)
    return {"$models": shape, "value": plain}


def unpack(text: str, decoder: Callable[[Any], Callable[[str], Any]]) -> Any:
    """Restore a value. Raises ValueError if a class is not loaded, or has changed too much."""

    def restore(plain: Any, shape: Shape) -> Any:
        if isinstance(shape, dict):
            for key, inner in shape.items():
                index = int(key) if isinstance(plain, list) else key
                plain[index] = restore(plain[index], inner)
        elif shape and len(shape) == 1:
            (class_name,) = shape
            return decoder(_find_class(class_name))(to_json(plain))
        elif shape:
            model_shape = _ModelShape(*shape)
            return _construct(model_shape, restore(plain, model_shape.field_shapes))
        return plain

    stored = json.loads(text)
    return restore(stored["value"], stored["$models"])


def _pack(value: Any) -> tuple[Any, Shape]:
    if not any(True for _ in models_in(value)):
        return value, None
    if isinstance(value, BaseModel):
        return _pack_model(value)
    plain = {}
    shape = {}
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        plain[key], item_shape = _pack(item)
        if item_shape:
            shape[str(key)] = item_shape
    if isinstance(value, dict):
        return plain, shape
    return list(plain.values()), shape


def _pack_model(model: BaseModel) -> tuple[Any, Shape]:
    kind = type(model)
    name = _class_name(kind.__pydantic_generic_metadata__["origin"] or kind)  # A replay may lack `Reply[City]`.
    fields = kind.model_fields
    extra = model.__pydantic_extra__ or {}
    values = dict(extra)
    for key, value in vars(model).items():
        if key in fields:
            # An excluded field may be a secret. In an SDK's reply, which allows extra fields, it is the parsed answer.
            is_kept = not fields[key].exclude or model.model_extra is not None
        else:
            is_kept = type(value) in _SCALARS  # Such as `_request_id`.
        if is_kept:
            values[key] = value
    if not _is_exact(values):  # Only validation brings back a date or an enum.
        return model, [name]
    plain, field_shapes = _pack(values)
    shape = _ModelShape(
        class_name=name,
        field_shapes=field_shapes,
        given=sorted(model.model_fields_set),
        extra=list(extra),
        absent=[key for key in fields if key not in vars(model)],
    )
    return plain, list(shape)


def _is_exact(value: object) -> bool:
    """Return whether a value consists of JSON's own types and models."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and not isinstance(key, Enum) and _is_exact(value[key]) for key in value)
    if isinstance(value, list):
        return all(map(_is_exact, value))
    return type(value) in _SCALARS or isinstance(value, BaseModel)


def _construct(shape: _ModelShape, values: dict[str, Any]) -> BaseModel:
    kind = _find_class(shape.class_name)
    fields = kind.model_fields
    extra_values = {key: values.pop(key) for key in shape.extra}
    removed = {key for key in values if key not in fields and key in shape.given}
    for key, field in fields.items():
        is_new = key not in values and key not in shape.absent
        # If another field is gone, this one may be its new name, and must not take its default.
        if is_new and (field.is_required() or removed):
            raise ValueError(f"{kind.__name__} was stored without its field {key!r}")
    values = {key: value for key, value in values.items() if key not in removed}
    # The SDKs override this method with one that would convert the values again.
    construct = vars(BaseModel)["model_construct"].__func__
    model: BaseModel = construct(kind, set(shape.given) - removed, **values)
    vars(model).update(values)
    for key in shape.absent:
        vars(model).pop(key, None)
    if model.__pydantic_extra__ is not None:
        object.__setattr__(model, "__pydantic_extra__", extra_values)
    return model


def _find_class(name: str) -> type[BaseModel]:
    module, _, qualname = name.partition(":")
    kind = getattr(sys.modules.get(module), "__dict__", {}).get(qualname)
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return kind
    classes = [BaseModel]
    for each in classes:  # Also those that a function or another class defines.
        classes.extend(each.__subclasses__())
    found = [each for each in classes if _class_name(each) == name]
    if not found:
        raise ValueError(f"the class {name} is not loaded; import it at the top of the app's module")
    return found[-1]


def _class_name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"
