"""Take apart the objects of an app's or a library's own classes, and put them together again.

The invariant: a stored name finds only a data class that is already loaded, or one of our public API. It never chooses
what is imported, because stored text can come from a user's imported file.

Fields are put back without validation or `__init__`, so that they stay as they were. Besides, the providers' SDKs build
their replies that way, and a reply often does not fit its own class.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Collection
from enum import Enum, Flag
from importlib import import_module
from typing import Any, NamedTuple, NoReturn

from pydantic import AnyUrl, BaseModel

from coordinator.common.feature_list import resolve
from coordinator.fleet.tasks.losses import excluded_values, lost_objects, private_data, private_objects, refuses_losses
from coordinator.fleet.tasks.model_fields import SCALARS
from worker_agent.runtime.values.field_changes import RenamedField, follow_renames

_STORED_PACKAGES = {"coordinator.fleet": "coordinator.features"}
"""The stored name of each of our packages or modules that has moved, by its present name.

A class keeps the name under which it was first stored, wherever it lives. So every release finds it, also the
previous one during a rolling upgrade. tests/data/frozen/ lists the names.
"""


def class_name(kind: type) -> str:
    """Return the name under which a class is stored."""
    module = kind.__module__
    for present, stored in _STORED_PACKAGES.items():
        module = _rename(module, old=present, new=stored)
    return f"{module}:{kind.__qualname__}"


def look_up(name: str) -> type | None:
    """Return the class that a loaded module has under a name. One that a function defines has no such name."""
    found = _look_up_loaded(name)
    if found is None and name.startswith(("coordinator.", "worker_agent.")):
        _load_public_api()
        found = _look_up_loaded(name)
    return found


def _load_public_api() -> None:
    """Import all of the SDK and the client. They load a feature on first use, but a replay skips the step that did."""
    from coordinator.client.client import NAMESPACES

    for package in map(import_module, ("coordinator.client", "worker_agent")):
        for name in package.__all__:
            getattr(package, name)
    for target in NAMESPACES:
        resolve(target)


def _look_up_loaded(name: str) -> type | None:
    stored_module, _, qualified_name = name.partition(":")
    moved = [_rename(stored_module, old=stored, new=present) for present, stored in _STORED_PACKAGES.items()]
    loaded = (sys.modules[each] for each in (stored_module, *moved) if each in sys.modules)
    found: object = next(loaded, None)
    for part in qualified_name.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # A module's own `__getattr__` may import.
    return found if isinstance(found, type) else None


def _rename(module: str, *, old: str, new: str) -> str:
    is_inside = module == old or module.startswith(f"{old}.")
    return new + module.removeprefix(old) if is_inside else module


def not_loaded(name: str) -> ValueError:
    """Return the error for a stored class that cannot be found."""
    return ValueError(f"the class {name} is not loaded; import it at the top of the app's module")


def _check_fields(kind: type, *, missing: dict[str, bool], removed: Collection[str]) -> None:
    """Raise ValueError unless the fields that a class has gained can take their defaults.

    Args:
        missing: For each field without a stored value, whether it has a default.
        removed: The stored fields that the class has lost.
    """
    if missing and removed:  # One may be the other's new name, and must not take its default.
        raise RenamedField(kind.__name__, leftover=removed, missing=missing)
    for name, has_default in missing.items():
        if not has_default:
            raise ValueError(f"{kind.__name__} was stored without its field {name!r}")


# Enums, named tuples, dataclasses and URLs


class ClassFamily(NamedTuple):
    """How the objects of similar classes are stored. Tags and parts are in journals, so never change them."""

    tag: str
    includes: Callable[[type], bool]
    to_parts: Callable[[Any], Any]
    from_parts: Callable[[Any, Any], Any]
    """Takes the class and the parts."""


def _enum_to_parts(member: Enum) -> Any:
    # A name survives the renumbering of `auto()` values. A combination of flags has none.
    return member.value if isinstance(member, Flag) else member.name


def _enum_from_parts(kind: type[Enum], stored: Any) -> Enum:
    if issubclass(kind, Flag):
        return kind(stored)
    if stored not in kind.__members__:
        raise ValueError(f"{kind.__name__} has no member {stored!r}")
    return kind[stored]


def _named_tuple_from_parts(kind: Any, values: dict[str, Any]) -> Any:
    values = follow_renames(kind, values)
    missing = {name: name in kind._field_defaults for name in kind._fields if name not in values}
    _check_fields(kind, missing=missing, removed=values.keys() - set(kind._fields))
    with_defaults = kind._field_defaults | values
    return kind._make(with_defaults[name] for name in kind._fields)


def _dataclass_to_parts(value: Any) -> list[dict[str, Any]]:
    """Return the fields, and the other attributes, such as those that `__post_init__` has set."""
    names = [each.name for each in dataclasses.fields(value)]
    fields = {name: getattr(value, name) for name in names if hasattr(value, name)}
    attributes = getattr(value, "__dict__", {})
    others = {name: each for name, each in attributes.items() if name not in fields and not name.startswith("__")}
    return [fields, others]


def _dataclass_from_parts(kind: Any, parts: list[dict[str, Any]]) -> Any:
    stored, others = parts
    stored = follow_renames(kind, stored)
    fields = {each.name: each for each in dataclasses.fields(kind)}
    values = {name: each for name, each in stored.items() if name in fields}
    missing = {}
    for name, field in fields.items():
        if name in stored:
            continue
        if field.default is not dataclasses.MISSING:
            values[name] = field.default
        elif field.default_factory is not dataclasses.MISSING:
            values[name] = field.default_factory()
        missing[name] = name in values or not field.init
    _check_fields(kind, missing=missing, removed=stored.keys() - fields.keys())
    restored = object.__new__(kind)
    for name, each in (values | others).items():
        object.__setattr__(restored, name, each)  # The class may be frozen.
    return restored


FAMILIES = {
    each.tag: each
    for each in (
        ClassFamily("enum", lambda kind: issubclass(kind, Enum), _enum_to_parts, _enum_from_parts),
        ClassFamily(
            "namedtuple",
            lambda kind: issubclass(kind, tuple) and hasattr(kind, "_field_defaults"),
            lambda value: value._asdict(),
            _named_tuple_from_parts,
        ),
        ClassFamily("dataclass", dataclasses.is_dataclass, _dataclass_to_parts, _dataclass_from_parts),
        ClassFamily("url", lambda kind: issubclass(kind, AnyUrl), str, lambda kind, text: kind(text)),
    )
}


# Pydantic models


class ModelShape(NamedTuple):
    """What it takes to rebuild a model without validation."""

    class_name: str
    field_shapes: Any
    given: list[str]
    """Its `model_fields_set`."""
    extra: list[str]
    absent: list[str]
    """The fields that were deleted from the object, as LiteLLM does with empty ones. Also the excluded fields and
    private attributes whose values are not stored, so that reading one raises instead of giving its default."""

    @classmethod
    def of(cls, model: BaseModel, field_shapes: Any) -> ModelShape:
        """Return the shape of a model, given that of its `model_values`."""
        deleted = [key for key in type(model).model_fields if key not in vars(model)]
        return cls(
            class_name=model_class_name(model),
            field_shapes=field_shapes,
            given=sorted(model.model_fields_set),
            extra=list(model.__pydantic_extra__ or {}),
            absent=deleted + excluded_values(model) + _lost_private_objects(model),
        )


def _lost_private_objects(model: BaseModel) -> list[str]:
    lacks_some = len(model.__pydantic_private__ or ()) < len(model.__private_attributes__)
    if not (lacks_some or private_objects(model)) or not refuses_losses.get():
        return []
    return lost_objects(model, _construct(type(model), model.model_fields_set, vars(model)))


class _PrivateAttributes(dict[str, Any]):
    """The private attributes of a restored model that lacks some. Pydantic's own error would not say why."""

    def __missing__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the private attribute {name} held an object, which a step's result does not keep; "
            "use an ordinary field for data, and functools.cached_property for a client or a cache"
        )


def model_class_name(model: BaseModel) -> str:
    """Return the name of a model's class without type arguments, because a replay may lack `Reply[City]`."""
    return class_name(model.__pydantic_generic_metadata__["origin"] or type(model))


def model_values(model: BaseModel) -> dict[str, Any]:
    """Return what to store of a model, by name."""
    fields = type(model).model_fields
    values = dict(model.__pydantic_extra__ or {})
    for key, value in vars(model).items():
        if key in fields:
            # An excluded field may be a secret. In an SDK's reply, which allows extra fields, it is the parsed answer.
            is_kept = not fields[key].exclude or model.model_extra is not None
        else:
            is_kept = type(value) in SCALARS  # Such as `_request_id`.
        if is_kept:
            values[key] = value
    return values | private_data(model)


def construct_model(shape: ModelShape, values: dict[str, Any]) -> BaseModel:
    """Undo `model_values`. Raises ValueError if the class is not loaded, or has changed too much."""
    kind = find_model_class(shape.class_name)
    fields = kind.model_fields
    extra_values = {key: values.pop(key) for key in shape.extra}
    private = {key: values.pop(key) for key in kind.__private_attributes__ if key in values}
    given = set(follow_renames(kind, dict.fromkeys(shape.given)))
    values = follow_renames(kind, values)
    removed = {key for key in values if key not in fields and key in given}
    missing = {
        key: not field.is_required() for key, field in fields.items() if key not in values and key not in shape.absent
    }
    _check_fields(kind, missing=missing, removed=removed)
    values = {key: value for key, value in values.items() if key not in removed}
    model = _construct(kind, given - removed, values)
    vars(model).update(values)
    for key in shape.absent:
        vars(model).pop(key, None)
    if model.__pydantic_private__ is not None:
        model.__pydantic_private__.update(private)
        if model.__pydantic_private__.keys() & shape.absent:
            kept = {key: value for key, value in model.__pydantic_private__.items() if key not in shape.absent}
            object.__setattr__(model, "__pydantic_private__", _PrivateAttributes(kept))
    if model.__pydantic_extra__ is not None:
        object.__setattr__(model, "__pydantic_extra__", extra_values)
    return model


def _construct(kind: type[BaseModel], given: set[str], values: dict[str, Any]) -> BaseModel:
    # The SDKs override this method with one that would convert the values again.
    construct = vars(BaseModel)["model_construct"].__func__
    model: BaseModel = construct(kind, given, **values)
    return model


def find_model_class(name: str) -> type[BaseModel]:
    """Return a model's class, also if a function defines it. Raises ValueError."""
    kind = look_up(name)
    if kind and issubclass(kind, BaseModel):
        return kind
    classes = [BaseModel]
    for each in classes:
        classes.extend(each.__subclasses__())
    found = [each for each in classes if class_name(each) == name]
    if not found:
        raise not_loaded(name)
    return found[-1]
