"""Convert and check one option's value with pydantic, and explain a refusal."""

import datetime
import math
import re
from functools import cache
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, ConfigDict, Field, TypeAdapter, ValidationError

from coordinator.common.config.schema import Option, format_choices
from coordinator.common.model.options import Range, StringMap

_EXPECTED: dict[Any, str] = {
    str: "a quoted string",
    int: "an integer",
    float: "a finite number",
    bool: "true or false",
    tuple[str, ...]: 'an array of strings, such as ["a", "b"]',
    StringMap: 'a table of strings, such as { name = "value" }',
}


def convert(option: Option, raw: Any, *, is_variable: bool) -> Any:
    """Return the value for an option. A variable's text is parsed. Raises ValueError with the remedy."""
    adapter = _adapter(option)
    try:
        if is_variable and isinstance(raw, str):
            return adapter.validate_json(raw) if option.is_array else adapter.validate_strings(raw)
        return adapter.validate_python(tuple(raw) if isinstance(raw, list) else raw, strict=True)
    except ValidationError as error:
        raise ValueError(_explain(option, error)) from None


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
