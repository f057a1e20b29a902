"""The TOML line scanner agrees with tomllib on every document."""

from __future__ import annotations

import json
import tomllib
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from coordinator.common.config.toml import KeyPath, key_lines

TEXT = st.text(st.sampled_from("ab\"'\\#[]{}=,.\n\t é"), max_size=12)
NAMES = st.one_of(st.text("abAB09_-", min_size=1, max_size=6), TEXT)
SCALARS = st.one_of(TEXT, st.integers(-(10**6), 10**6), st.booleans(), st.dates(), st.datetimes(), st.floats(-1e6, 1e6))


@st.composite
def written_text(draw: st.DrawFn, text: str) -> str:
    """Generate one of TOML's four string forms for the text."""
    ways = [json.dumps(text, ensure_ascii=False)]
    if "'" not in text and "\n" not in text:
        ways.append(f"'{text}'")
    ways.append('"""\n' + text.rstrip('"').replace("\\", "\\\\").replace('"""', '""\\"') + '"""')
    if "''" not in text:
        ways.append("'''\n" + text.rstrip("'") + "'''")
    return draw(st.sampled_from(ways))


@st.composite
def written_key(draw: st.DrawFn, name: str) -> str:
    """Generate a bare or quoted key."""
    ways = [json.dumps(name, ensure_ascii=False)]
    if name and all(character.isascii() and (character.isalnum() or character in "_-") for character in name):
        ways.append(name)
    elif "'" not in name and "\n" not in name:
        ways.append(f"'{name}'")
    return draw(st.sampled_from(ways))


@st.composite
def written_value(draw: st.DrawFn, depth: int = 2) -> str:
    """Generate a scalar, a multi-line array with comments, or an inline table."""
    kind = draw(st.sampled_from(["scalar", "array", "table"] if depth else ["scalar"]))
    if kind == "array":
        elements = draw(st.lists(written_value(depth - 1), max_size=3))
        separator = draw(st.sampled_from([", ", ",\n  ", ", # a ] comment\n"]))
        return "[" + separator.join(elements) + draw(st.sampled_from(["]", "\n]", " # [\n]"]))
    if kind == "table":
        names = draw(st.lists(NAMES, max_size=3, unique=True))
        return "{" + ", ".join(f"{draw(written_key(name))} = {draw(written_value(depth - 1))}" for name in names) + "}"
    scalar = draw(SCALARS)
    match scalar:
        case str():
            return draw(written_text(scalar))
        case bool():
            return str(scalar).lower()
        case int() | float():
            return repr(scalar)
        case _:
            return str(scalar)


@st.composite
def documents(draw: st.DrawFn) -> str:
    """Generate a document with tables, arrays of tables, their subtables, and dotted keys."""
    parts: list[str] = []
    for number in range(draw(st.integers(0, 4))):
        unique = f"t{number}"
        name = draw(written_key(draw(NAMES) + unique))
        headers = draw(
            st.sampled_from(
                [
                    [f"[{name}]"],
                    [f"[ {name} . sub ]"],
                    [f"[[{name}]]", f"[{name}.inner]", f"[[ {name} ]]"],
                    [f"[[{name}.x]]"],
                ]
            )
        )
        for header in headers:
            parts.append(header + draw(st.sampled_from(["", " # [comment]", "\n\n"])))
            for key in draw(
                st.lists(NAMES.filter(lambda name: name not in ("sub", "inner", "x")), max_size=3, unique=True)
            ):
                written = draw(written_key(key))
                dotted = draw(st.sampled_from([written, f"{written} . deep", f"{written}.a.'b.c'"]))
                parts.append(f"{dotted} = {draw(written_value())}")
    newline = draw(st.sampled_from(["\n", "\r\n"]))
    return newline.join(parts) if newline == "\n" or "\n" not in "".join(parts) else "\n".join(parts)


def paths_of(value: Any, path: KeyPath = ()) -> set[KeyPath]:
    """Return the path of every key and array element under a parsed value."""
    found: set[KeyPath] = set()
    items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for name, inner in items:
        found |= {(*path, name)} | paths_of(inner, (*path, name))
    return found


@given(documents())
def test_scanner_finds_exactly_the_keys_of_tomllib(text: str) -> None:
    """The scanner finds exactly tomllib's keys and elements, on valid lines and never before their parents."""
    document = tomllib.loads(text)
    lines = key_lines(text)
    assert set(lines) == paths_of(document)
    assert all(1 <= line <= text.count("\n") + 1 for line in lines.values())
    assert all(lines[path[:-1]] <= line for path, line in lines.items() if len(path) > 1)


@given(st.lists(written_value(), min_size=1, max_size=6))
def test_scanner_reports_the_correct_line_for_each_key(values: list[str]) -> None:
    """A key's line number is correct whatever the preceding values contain."""
    text, expected = "", {}
    for number, value in enumerate(values):
        expected[f"key{number}"] = text.count("\n") + 1
        text += f"key{number} = {value}\n"
    lines = key_lines(text)
    assert {name: lines[(name,)] for name in expected} == expected
