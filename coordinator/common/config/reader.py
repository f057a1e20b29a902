"""Build settings from parsed tables, validating each option with pydantic.

Options are validated one by one, and an invalid one falls back to its default. Validating a whole model would stop
before the rules that span options, and the user would have to fix the file in several rounds.
"""

import dataclasses
import datetime
import difflib
import math
import operator
import re
from collections.abc import Iterable, Sequence
from functools import cache
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, ConfigDict, Field, TypeAdapter, ValidationError

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.schema import Option, Table, list_options, name_field
from coordinator.common.config.toml import KeyPath, format_key
from coordinator.common.model.options import Compare, Range, StringMap, Validator, check_id

_RELATIONS = {"at most": operator.le, "at least": operator.ge, "less than": operator.lt, "greater than": operator.gt}
_EXPECTED: dict[Any, str] = {
    str: "a quoted string",
    int: "an integer",
    float: "a finite number",
    bool: "true or false",
    tuple[str, ...]: 'an array of strings, such as ["a", "b"]',
    StringMap: 'a table of strings, such as { name = "value" }',
}


def read_settings[T](cls: type[T], table: object, report: Report, path: KeyPath = ()) -> T:
    """Build `cls` from the table at `path`. The result is only usable if `report` has no errors afterwards."""
    reader = Reader(report)
    settings: T = reader.read_table(cls, table, path)
    reader.compare_options()
    return settings


class Reader:
    """Reads the tables of one document and records errors in a report."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._comparisons: list[tuple[KeyPath, Compare]] = []

    def read_table(self, cls: Any, table: object, path: KeyPath, base: Any = None, /, **fixed: str) -> Any:
        """Build one settings object and run its `check` method. Missing options come from `base`, if given."""
        settings = cls(**self.read_options(list_options(cls), table, path, base), **fixed)
        if hasattr(settings, "check"):
            settings.check(self._report, path)
        return settings

    def read_options(
        self, options: Sequence[Option], raw: object, parent: KeyPath, base: Any = None, extra_keys: Sequence[str] = ()
    ) -> Table:
        """Return the value of every option by field name. Other keys are errors, except for `extra_keys`."""
        table = self._require_table(raw, parent)
        known = [*extra_keys, *(option.key for option in options)]
        for key in table:
            if key not in known:
                close = difflib.get_close_matches(str(key), known, n=1, cutoff=0.5)
                advice = f"did you mean {close[0]}?" if close else f"use {format_choices(known)}"
                self._report.reject((*parent, str(key)), f"is not a known {'key' if parent else 'section'}; {advice}")
        values: Table = {}
        for option in options:
            path, value = (*parent, option.key), getattr(base, option.name, option.default)
            if option.default_from:
                value = option.default_from.function(values[option.default_from.field])
            if option.table_class and not option.is_array:
                value = self.read_table(option.table_class, table.get(option.key, {}), path, value)
            elif option.key in table and option.table_class:
                value = self._read_array(option.table_class, table[option.key], path, values.get(option.inherits))
            elif option.key in table:
                value = self._read_value(option, table[option.key], path, value)
            elif value is dataclasses.MISSING:
                self._report.reject(path, "is required; add it")
            elif not (option.is_secret or option.table_class or value is None):
                self._report.values[path] = value
            # A value inherited from another table is compared there.
            if option.key in table or value == option.default:
                self._comparisons += [(path, comparison) for comparison in option.comparisons]
            values[option.name] = "" if value is dataclasses.MISSING else value
        return values

    def compare_options(self) -> None:
        """Enforce the `Compare` annotations. Call this after reading every table."""
        report = self._report
        for path, rule in self._comparisons:
            other = tuple(rule.other.split(".")) if "." in rule.other else (*path[:-1], rule.other)
            if not report.is_valid(path, other):
                continue
            value, bound = report.values[path], report.values[other] * rule.factor
            # Allow for rounding: 0.3 is at least 3 * 0.1.
            if not _RELATIONS[rule.relation](bound if math.isclose(value, bound) else value, bound):
                report.reject(path, f"must be {rule.relation} {bound:.12g} because {report.describe(other)}", other)

    def _require_table(self, raw: object, path: KeyPath) -> Table:
        if isinstance(raw, dict):
            return raw
        self._report.reject(path, "must be a table")
        return {}

    def _read_array(self, cls: Any, raw: object, path: KeyPath, base: Any) -> tuple[Any, ...]:
        if field := name_field(cls):
            items = []
            for name, table in sorted(self._require_table(raw, path).items()):
                items.append(self.read_table(cls, table, (*path, name), base, **{field: name}))
                if advice := check_id(name):
                    self._report.reject((*path, name), f"has an invalid id; {advice}")
            return tuple(items)
        if isinstance(raw, list):
            return tuple(self.read_table(cls, table, (*path, index)) for index, table in enumerate(raw))
        self._report.reject(path, f"must be an array of tables; start each entry with [[{format_key(path)}]]")
        return ()

    def _read_value(self, option: Option, raw: Any, path: KeyPath, default: Any) -> Any:
        report, adapter = self._report, _adapter(option)
        try:
            if path in report.variables and isinstance(raw, str):
                value = adapter.validate_json(raw) if option.is_array else adapter.validate_strings(raw)
            else:
                value = adapter.validate_python(tuple(raw) if isinstance(raw, list) else raw, strict=True)
        except ValidationError as error:
            # A misplaced table may contain a secret.
            if not option.is_secret and not isinstance(raw, dict | list):
                report.values[path] = raw
            report.reject(path, _explain(option, error))
            return default
        if not option.is_secret:
            report.values[path] = value
        for check in option.find(Validator):
            if message := next(filter(None, map(check.function, value if option.is_array else [value])), None):
                report.reject(path, message)
                return default
        return tuple(sorted((dict(default) | value).items())) if option.type == StringMap else value


@cache
def _adapter(option: Option) -> TypeAdapter[Any]:
    hint: Any = dict[str, str] if option.type == StringMap else option.type
    if option.choices:
        hint = Annotated[Literal[tuple(option.choices)], AfterValidator(lambda name: option.choices[name])]
    for bounds in option.find(Range):
        hint = Annotated[hint, Field(ge=bounds.minimum, le=bounds.maximum)]
    is_unbounded = any(bounds.maximum == math.inf for bounds in option.find(Range))
    return TypeAdapter(hint, config=ConfigDict(allow_inf_nan=is_unbounded))


def _explain(option: Option, error: ValidationError) -> str:
    detail = error.errors()[0]
    if option.choices:
        return f"is not known; use {format_choices(option.choices)}"
    if size := {"greater_than_equal": "small", "less_than_equal": "large"}.get(detail["type"]):
        (bounds,) = option.find(Range)
        return f"is too {size}; use {bounds.minimum} to {bounds.maximum}"
    if detail["type"] == "string_type":
        return _explain_missing_quotes(option, location=detail["loc"], found=detail["input"])
    if detail["type"] == "string_unicode":
        return "has an escape that is half of a character; write the character itself"
    return f"must be {_EXPECTED[option.type]}" if option.type in _EXPECTED else f"is invalid: {detail['msg']}"


def _explain_missing_quotes(option: Option, *, location: tuple[int | str, ...], found: object) -> str:
    """Name the element that was parsed as another type than a string, such as YAML's `no`. Its value may be secret."""
    kind = _kind_of(found)
    advice = "give it a value, in quotes" if found is None else "quote it"
    if not location:
        return f"must be a quoted string, but is {kind}; {advice}"
    if option.type != StringMap:
        return f"must be an array of strings, but element [{location[0]}] is {kind}; {advice}"
    if location[-1] == "[key]":
        return f"must be a table of strings, but a name is {kind}; quote it"
    # A mistyped entry, such as NAME=value, has the secret in its name.
    is_plain_name = found is not None and re.fullmatch(r"[\w.-]+", str(location[0]))
    entry = location[0] if is_plain_name else "an entry"
    return f"must be a table of strings, but {entry} is {kind}; {advice}"


def _kind_of(value: object) -> str:
    match value:
        case None:
            return "null"
        case bool():
            return "a boolean"
        case int() | float():
            return "a number"
        case datetime.date() | datetime.time():
            return "a date or time"
        case dict():
            return "a table"
        case list() | tuple():
            return "an array"
        case _:
            return "of another type"


def format_choices(names: Iterable[str]) -> str:
    """Format names as `"a", "b" or "c"`."""
    *others, last = (f'"{name}"' for name in names)
    return f"{', '.join(others)} or {last}" if others else last
