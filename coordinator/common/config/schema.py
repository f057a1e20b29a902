"""Describe the options of a settings dataclass, and convert settings back to TOML."""

import dataclasses
import enum
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cache
from typing import Annotated, Any, Literal, get_args, get_origin, get_type_hints

from coordinator.common.config.toml import KeyPath, format_key, format_value
from coordinator.common.model.options import Alias, Compare, DefaultFrom, Inherits, StringMap, TableName

Table = dict[str, Any]


class Option:
    """One field of a settings dataclass, with its annotations resolved."""

    def __init__(self, field: dataclasses.Field[Any], hint: Any) -> None:
        self.name = self.key = field.name
        self.type, *self.annotations = get_args(hint) if get_origin(hint) is Annotated else (hint,)
        if self.type == bool | None:  # TOML has no null, so None stands for a key that is left out.
            self.type = bool
        self.default: Any = field.default_factory() if callable(field.default_factory) else field.default
        self.is_secret = not field.repr
        self.is_array = get_origin(self.type) is tuple
        element = get_args(self.type)[0] if self.is_array else self.type
        self.table_class: Any = element if dataclasses.is_dataclass(element) else None
        self.inherits = next((inherits.field for inherits in self.find(Inherits)), "")
        self.comparisons = self.find(Compare)
        self.default_from = next(iter(self.find(DefaultFrom)), None)
        self.choices: Mapping[str, object] = {}
        if get_origin(self.type) is Literal:
            self.choices = {choice: choice for choice in get_args(self.type)}
        elif isinstance(self.type, enum.EnumType):
            self.choices = {name.lower(): self.type[name] for name in self.type.__members__}
        for alias in self.find(Alias):
            self.key, self.choices = alias.key, alias.choices

    def find[T](self, kind: type[T]) -> list[T]:
        """Return the annotations of one kind."""
        return [annotation for annotation in self.annotations if isinstance(annotation, kind)]

    def dump(self, value: Any) -> Any:
        """Convert a field value to the form it has in a file."""
        if self.type == StringMap:
            return dict(value)
        return next((name for name, choice in self.choices.items() if choice == value), value)


@cache
def _fields(cls: Any) -> list[Option]:
    hints = get_type_hints(cls, include_extras=True)
    return [Option(field, hints[field.name]) for field in dataclasses.fields(cls)]


@cache
def list_options(cls: Any) -> list[Option]:
    """Return the fields of a settings class that are keys of its table."""
    return [option for option in _fields(cls) if not option.find(TableName)]


def name_field(cls: Any) -> str | None:
    """Return the name of the field annotated with `TableName`, if any."""
    return next((option.name for option in _fields(cls) if option.find(TableName)), None)


def to_table(settings: Any, base: Any = None, complete: bool = False, omit_secrets: Collection[str] = ()) -> Table:
    """Convert settings to a TOML table.

    Args:
        base: Settings that supply the defaults, instead of the class.
        complete: Include options that have their default value.
        omit_secrets: Values of secret options to leave out.
    """
    table: Table = {}
    for option in list_options(settings.__class__):
        value, default = getattr(settings, option.name), getattr(base, option.name, option.default)
        if option.default_from:
            default = option.default_from.function(getattr(settings, option.default_from.field))
        if value is None or (value == default and not complete) or (option.is_secret and value in omit_secrets):
            continue
        if not option.table_class:
            table[option.key] = option.dump(value)
        elif not option.is_array:
            table[option.key] = to_table(value, default, complete, omit_secrets)
        else:
            items = [to_table(item, getattr(settings, option.inherits, None), complete, omit_secrets) for item in value]
            name = name_field(option.table_class)
            table[option.key] = (
                {getattr(v, name): item for v, item in zip(value, items, strict=True)} if name else items
            )
    return table


def format_table(table: Table, path: KeyPath = (), in_array: bool = False) -> Iterator[str]:
    """Yield the lines of a table from `to_table`, in which only arrays of tables are lists."""
    nested = {key: value for key, value in table.items() if isinstance(value, dict | list) and value != []}
    if in_array:
        yield f"\n[[{format_key(path)}]]"
    elif path and (not table or len(nested) < len(table)):
        yield f"\n[{format_key(path)}]"
    yield from (f"{format_key((key,))} = {format_value(value)}" for key, value in table.items() if key not in nested)
    for key, value in nested.items():
        for item in value if isinstance(value, list) else [value]:
            yield from format_table(item, (*path, key), isinstance(value, list))


def format_choices(names: Iterable[str]) -> str:
    """Format names as `"a", "b" or "c"`."""
    *others, last = (f'"{name}"' for name in names)
    return f"{', '.join(others)} or {last}" if others else last
