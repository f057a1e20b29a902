"""Build settings from parsed tables.

Options are validated one by one, and an invalid one falls back to its default. Validating a whole model would stop
before the rules that span options, and the user would have to fix the file in several rounds.
"""

import dataclasses
import math
import operator
from collections.abc import Sequence
from typing import Any

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.schema import Option, Table, format_choices, list_options, name_field
from coordinator.common.config.toml import KeyPath, format_key
from coordinator.common.model.options import Compare, StringMap, Validator, check_id

_RELATIONS = {"at most": operator.le, "at least": operator.ge, "less than": operator.lt, "greater than": operator.gt}


def read_settings[T](cls: type[T], table: object, report: Report, path: KeyPath = ()) -> T:
    """Build `cls` from the table at `path`. The result is only usable if `report` has no errors afterwards."""
    reader = Reader(report)
    settings: T = reader.read_table(cls, table, path)
    reader.compare_options()
    return settings


class Reader:
    """Reads the tables of one document and records errors in a report."""

    def __init__(self, report: Report, *, ignores_unknown_in: Sequence[KeyPath] = ()) -> None:
        """`ignores_unknown_in` names the tables of which the caller reads only some keys."""
        self._report = report
        self._ignores_unknown_in = ignores_unknown_in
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
            if key not in known and parent not in self._ignores_unknown_in:
                from difflib import get_close_matches

                close = get_close_matches(str(key), known, n=1, cutoff=0.5)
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
        report = self._report
        try:
            value = _convert(option, raw, is_variable=path in report.variables)
        except ValueError as error:
            # A misplaced table may contain a secret.
            if not option.is_secret and not isinstance(raw, dict | list):
                report.values[path] = raw
            report.reject(path, str(error))
            return default
        if not option.is_secret:
            report.values[path] = value
        for check in option.find(Validator):
            if message := next(filter(None, map(check.function, value if option.is_array else [value])), None):
                report.reject(path, message)
                return default
        return tuple(sorted((dict(default) | value).items())) if option.type == StringMap else value


def _convert(option: Option, raw: Any, *, is_variable: bool) -> Any:
    """Return the value for an option. Raises ValueError with the remedy."""
    if isinstance(raw, str) and raw in option.choices:
        return option.choices[raw]
    is_plain = isinstance(raw, bool) or (isinstance(raw, str) and raw.isascii())
    if is_plain and type(raw) is option.type and not option.choices:
        return raw
    # Importing pydantic takes as long as all else in a command, and a client's options end above.
    from coordinator.common.config.values import convert

    return convert(option, raw, is_variable=is_variable)
