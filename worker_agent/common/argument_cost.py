"""Decide whether validating a task's arguments is certain to be quick. No I/O.

Validators are native code that cannot be interrupted, and their worst case is quadratic or exponential. This module
walks the schema and the value together, takes every branch of a union, and adds up worst-case costs. It stops at the
budget, so it is quick itself. Arguments that exceed the budget are usually fine; they are validated in another process.

Limits on size, depth and the number of items cannot replace this. An argument of 84 bytes takes 0.6 s for a union of
two recursive models, and each further level doubles that. A set of 20,000 colliding integers takes 2.7 s, but a list of
150,000 floats only 0.04 s. What is costly depends on the schema as much as on the value.

The costs cover both jsonschema-rs and pydantic, in microseconds on a 2 GHz core.
"""

from __future__ import annotations

import json
import math
import re
from functools import lru_cache
from typing import Any

CPU_S_MAX = 0.5
"""Arguments that take longer to validate in another process are refused. Large ones get this for every 4 MiB."""
TOO_COSTLY = f"validating them takes more than {CPU_S_MAX:g} s of CPU time per 4 MiB; send fewer or simpler values"
CHARS_MAX = 1 << 20
BUDGET_US = 20_000
SEPARATORS_MAX = 20_000
"""Commas, colons and opening brackets, which bound the time to parse the text."""
SHARED_ITEMS_MAX = 500_000
"""For an attempt in a shared process. Decoding this many small values takes a few tenths of a second and 100 MB."""
SCHEMA_CHARS_MAX = 1 << 17
"""Bounds the time to compile a schema."""

_VISIT_US = 8.0
"""Mostly for the error that a failing branch of a union builds."""
_CHAR_US = 0.004
_PARSED_CHAR_US = 2.0
"""For a string with a format, such as a URL."""
_KEY_CHAR_US = 0.05
"""A key may be converted to an integer."""
_KEY_PAIR_US = 0.1
"""Keys that are converted to numbers can be made to collide, and are then compared in pairs."""
_PATTERN_STATE_US = 0.02
"""Per character, in an engine without backtracking."""
_MULTIPLE_US = 30.0
_INTEGER_BITS_MAX = 128
_UNIONS = frozenset({"anyOf", "oneOf", "allOf"})
_UNBOUNDED = frozenset(
    {"not", "if", "contains", "dependencies", "dependentSchemas", "additionalItems", "contentSchema"}
    | {"unevaluatedItems", "unevaluatedProperties", "$id", "$dynamicRef", "$recursiveRef"}
)
"""Keywords whose cost is not estimated. A value that meets one is never cheap."""


class _OverBudget(Exception):
    pass


def cpu_s_max(size_bytes: int) -> float:
    """Return the CPU time that arguments of this size may take to validate."""
    return CPU_S_MAX * max(1, size_bytes / (4 << 20))


def is_cheap(schema: str, arguments: str) -> bool:
    """Return whether JSON text can be parsed and validated within BUDGET_US, with a linear-time pattern engine."""
    if len(arguments) > CHARS_MAX:
        return False
    if len(schema) > SCHEMA_CHARS_MAX or sum(map(arguments.count, ",:[")) > SEPARATORS_MAX:
        return False
    try:
        root = _parse_schema(schema)
        _Walk(root).visit(root, _DECODER.decode(arguments))
    except json.JSONDecodeError as error:
        return error.pos < SEPARATORS_MAX  # pydantic and the task's owner both fail at the same place.
    except _OverBudget, RecursionError, ValueError, TypeError, LookupError, AttributeError:
        return False  # The last four mean a malformed schema.
    return True


@lru_cache(1024)
def _parse_schema(schema: str) -> Any:
    return json.loads(schema or "{}")


def _parse_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members = dict(pairs)
    if len(members) != len(pairs):
        raise _OverBudget  # pydantic also validates the values that a repeated key hides.
    return members


_DECODER = json.JSONDecoder(object_pairs_hook=_parse_object)


@lru_cache(1024)
def _pattern_states(pattern: str) -> float:
    """Return an upper bound on the size of a pattern's automaton."""
    counts = [max(1, int(count)) for count in re.findall(r"(\d+),?\s*\}", pattern)]
    # Counts multiply only if a group is repeated, as in "(a{30}){30}".
    has_nested_counts = re.search(r"\)\s*\{|\}[\s?+]*\{", pattern)
    copies = math.prod(counts) if has_nested_counts else max(counts, default=1)
    return len(pattern) * copies


class _Walk:
    """Adds up the cost of validating one value. Raises _OverBudget as soon as that is too much."""

    def __init__(self, root: Any) -> None:
        self._root = root
        self._spent_us = 0.0

    def visit(self, schema: Any, value: Any) -> None:
        """Add the cost of one value. Even an empty schema descends, because an error holds a copy of its value."""
        schema = {} if isinstance(schema, bool) else schema
        self._spend(_VISIT_US + len(schema.get("enum", ())) + len(schema.get("required", ())))
        if not _UNBOUNDED.isdisjoint(schema):
            raise _OverBudget
        if "$ref" in schema:
            self.visit(self._root["$defs"][schema["$ref"].removeprefix("#/$defs/")], value)
            if len(schema) == 1:
                return  # There is nothing but the reference.
        for union in _UNIONS.intersection(schema):
            for branch in schema[union]:
                self.visit(branch, value)
        if isinstance(value, str):
            self._visit_string(schema, value)
        elif isinstance(value, dict):
            self._visit_object(schema, value)
        elif isinstance(value, list):
            self._visit_array(schema, value)
        elif isinstance(value, int) and value.bit_length() > _INTEGER_BITS_MAX:
            raise _OverBudget
        elif "multipleOf" in schema:
            self._spend(_MULTIPLE_US)

    def _visit_string(self, schema: Any, value: str) -> None:
        if schema.get("format") == "regex":  # Compiling one character class can take milliseconds.
            raise _OverBudget
        char_us = _CHAR_US if schema.get("format") in (None, "base64", "binary") else _PARSED_CHAR_US
        if "pattern" in schema:
            char_us += _pattern_states(schema["pattern"]) * _PATTERN_STATE_US
        self._spend(len(value) * char_us)

    def _visit_object(self, schema: Any, value: dict[str, Any]) -> None:
        properties = schema.get("properties", {})
        other = schema.get("additionalProperties", True)
        collisions_us = len(value) ** 2 * _KEY_PAIR_US
        conversions_us = sum(map(len, value)) * _KEY_CHAR_US
        self._spend(len(properties) + collisions_us + conversions_us)
        for key, member in value.items():
            self.visit(properties.get(key, other), member)
            if "propertyNames" in schema:
                self.visit(schema["propertyNames"], key)
            for pattern, matched in schema.get("patternProperties", {}).items():
                self._visit_string({"pattern": pattern}, key)
                self.visit(matched, member)

    def _visit_array(self, schema: Any, value: list[Any]) -> None:
        prefix = schema.get("prefixItems", ())
        other = schema.get("items", True)
        before_us = self._spent_us
        for index, item in enumerate(value):
            self.visit(prefix[index] if index < len(prefix) else other, item)
        if schema.get("uniqueItems"):  # With colliding hashes, each item is compared with half of the others.
            items_us = self._spent_us - before_us
            self._spend(items_us * len(value) / 8)

    def _spend(self, cost_us: float) -> None:
        self._spent_us += cost_us
        if self._spent_us > BUDGET_US:
            raise _OverBudget
