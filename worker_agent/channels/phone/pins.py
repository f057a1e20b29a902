"""Which PINs may be chosen, and how they are stored."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from itertools import pairwise

PIN_DIGITS = 6
WRONG_PINS_MAX = 5
"""How many consecutive wrong PINs lock a number until its user chooses a new PIN.

A lock that expired would let an attacker go on guessing.
"""


def is_acceptable(pin: str) -> bool:
    """Return whether a PIN has the right form, and is not among the first that anybody would try."""
    if len(pin) != PIN_DIGITS or not (pin.isascii() and pin.isdigit()):
        return False
    steps = {int(second) - int(first) for first, second in pairwise(pin)}
    return steps not in ({0}, {1}, {-1})


def hash_pin(pin: str) -> str:
    """Return a salted hash. It takes about 50 ms of CPU time."""
    salt = secrets.token_hex(16)
    return f"{salt}:{_scrypt(pin, salt)}"


def matches(pin: str, stored: str) -> bool:
    """Return whether a PIN is the one that `hash_pin` has made `stored` of."""
    salt, _, expected = stored.partition(":")
    return hmac.compare_digest(_scrypt(pin, salt), expected)


def _scrypt(pin: str, salt: str) -> str:
    return hashlib.scrypt(pin.encode(), salt=salt.encode(), n=1 << 14, r=8, p=1, dklen=32).hex()
