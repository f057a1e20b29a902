"""Digest JSON by its meaning, to tell a repeat of a request from another one with the same idempotency key. Pure.

Clients spell one value in many ways, so the order of keys, white space, escapes and `1.0` for `1` make no difference.
Digests are stored. A change of this form would refuse the repeats of earlier requests.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any

from coordinator.fleet.tasks.unset_fields import UNSET_FIELDS

DIGEST_BYTES = 12


def digest_arguments(text: str) -> bytes:
    """Return the digest of a task's valid arguments."""
    arguments = _DECODER.decode(text)
    if UNSET_FIELDS in arguments:
        _drop_unset_blanks(arguments, arguments.pop(UNSET_FIELDS))
    return _digest(arguments)


def digest_value(text: str) -> bytes:
    """Return the digest of any valid JSON."""
    return _digest(_DECODER.decode(text))


def _digest(value: object) -> bytes:
    return hashlib.blake2b(_ENCODER.encode(value).encode(), digest_size=DIGEST_BYTES).digest()


def _drop_unset_blanks(value: Any, unset: object) -> None:
    """Remove the empty fields that the Python client has filled in, and that other clients leave out.

    Other defaults stay, because one may be all that tells two models apart, such as `kind = "refund"`.
    """
    if not isinstance(unset, dict):
        return
    if isinstance(value, list):
        for index, item in enumerate(value):
            _drop_unset_blanks(item, unset.get(str(index)))
    elif isinstance(value, dict):
        for name in unset.keys() & value.keys():
            if unset[name] is True and value[name] in (None, [], {}):
                del value[name]
            else:
                _drop_unset_blanks(value[name], unset[name])


def _parse_float(text: str) -> float:
    number = float(text)
    return int(number) if number.is_integer() and abs(number) < 1e21 else number  # JavaScript writes these as integers.


_DECODER = json.JSONDecoder(parse_float=_parse_float)
_ENCODER = json.JSONEncoder(sort_keys=True, separators=(",", ":"), check_circular=False)
