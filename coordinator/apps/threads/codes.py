"""The short codes that a user types into a thread, as the answer to an approval with `takes_code`. Pure."""

from __future__ import annotations

import re
import secrets

_CODE = re.compile(
    r"\s{0,1000}+(?:(?:the |my )?code(?: is)?:? {0,1000}+)?([0-9]{4})[ -]?([0-9]{4})[ \t.]{0,1000}+(\r?\n|\Z)",
    re.IGNORECASE,
)
"""Matches a line with an eight-digit code, such as "my code is 4821-9307", and captures the code's two halves.

The runs of whitespace are bounded, because a message may consist of megabytes of them.
"""


def new_code() -> str:
    """Return a random code, such as "4821-9307"."""
    return f"{secrets.randbelow(10_000):04d}-{secrets.randbelow(10_000):04d}"


def find_code(text: str) -> str:
    """Return the code on a message's first line, formatted like `new_code`, or "" if there is none.

    Later lines are ignored, because an email may quote earlier messages there.
    """
    match = _CODE.match(text)
    return f"{match[1]}-{match[2]}" if match else ""
