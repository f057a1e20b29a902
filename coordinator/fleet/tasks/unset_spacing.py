"""The unset fields of results and state values as they are stored below cluster version 3. No I/O.

An unset field's key has two spaces before its colon, and none after it:

    {"city":"Oslo","street"  :null}
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

SPACED_KEY_END = '"  :'
_STRING = re.compile(r'("(?:[^"\\]++|\\.)*+)"(  :(?=\S))?')
"""Matches a JSON string. Group 1 lacks its closing quote, and group 2 is the spaced colon, if it has one.

A colon with a space after it does not count, because a person has aligned that by hand.
"""
_UNSET = "\ud800"
"""Ends an unset field's key while it is parsed, when spaces do not exist. Valid text never has a lone surrogate."""


def read_spacing(text: str) -> dict[str, Any]:
    """Return the spaced keys of some JSON, in the form of `find_unset`."""
    if SPACED_KEY_END not in text:
        return {}
    return _spaced_keys(json.loads(_STRING.sub(_move_spacing_into_key, text)))


def write_spacing(text: str, unset: dict[str, Any]) -> str:
    """Undo `read_spacing`, for compact JSON. A cluster needs this until its upgrade is complete."""
    are_unset = _keys_in_order(json.loads(text), unset)

    def space(match: re.Match[str]) -> str:
        is_key = text.startswith(":", match.end())
        return f"{match[0]}  " if is_key and next(are_unset) else match[0]

    return _STRING.sub(space, text)


def _keys_in_order(plain: Any, unset: object) -> Iterator[bool]:
    """Yield for each key at any depth, in the order of the text, whether it is unset."""
    listed = unset if isinstance(unset, dict) else {}
    if isinstance(plain, list):
        for index, each in enumerate(plain):
            yield from _keys_in_order(each, listed.get(str(index)))
    elif isinstance(plain, dict):
        for key, each in plain.items():
            yield listed.get(key) is True
            yield from _keys_in_order(each, listed.get(key))


def without_spacing(text: str) -> str:
    """Return JSON without the spaces that mark its unset fields."""
    if SPACED_KEY_END not in text:
        return text
    return _STRING.sub(lambda match: f'{match[1]}":' if match[2] else match[0], text)


def _move_spacing_into_key(match: re.Match[str]) -> str:
    string, spaced_colon = match.groups()
    return f'{string}{_UNSET}":' if spaced_colon else match.group()


def _spaced_keys(plain: Any) -> dict[str, Any]:
    if isinstance(plain, list):
        plain = {str(index): each for index, each in enumerate(plain)}
    if not isinstance(plain, dict):
        return {}
    unset: dict[str, Any] = {}
    for key, each in plain.items():
        entry = key.endswith(_UNSET) or _spaced_keys(each)
        if entry:
            unset[key.removesuffix(_UNSET)] = entry
    return unset
