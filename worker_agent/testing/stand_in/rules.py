"""Checks that several providers share. They find the fault, and each API words its own refusal. Pure."""

from __future__ import annotations

import base64
import hashlib
import json
from collections.abc import Collection, Sequence

from worker_agent.testing.stand_in.request import Json, Part, canonical

IMAGE_TYPES = ("image/jpeg", "image/png", "image/gif", "image/webp")


def unknown_field(value: Json, known: Collection[str]) -> str:
    """Return the name of a field that is set and not known, or ""."""
    return next((name for name in value if name not in known and value[name] is not None), "")


def unpaired(parts: Sequence[Part]) -> Part | None:
    """Return the first tool call whose result does not follow its message, or result that follows no call."""
    open_calls: list[Part] = []
    for part in parts:
        if part.kind == "tool_result":
            call = next((each for each in open_calls if each.call_id == part.call_id), None)
            if call is None:
                return part
            open_calls.remove(call)
        elif part.kind == "file" and part.role == "tool":
            continue  # It is inside a result.
        elif open_calls and part.position != open_calls[0].position:
            return open_calls[0]
        elif part.kind == "tool_call":
            open_calls.append(part)
    return open_calls[0] if open_calls else None


def start_of_turn(parts: Sequence[Part]) -> int:
    """Return the position of the last message that a user wrote. Those after it are the current tool loop."""
    with_results = {part.position for part in parts if part.kind == "tool_result"}
    written = [part.position for part in parts if part.role == "user" and part.position not in with_results]
    return max(written, default=-1)


def is_json(text: str) -> bool:
    """Return whether a text is valid JSON."""
    try:
        json.loads(text)
    except ValueError:
        return False
    return True


def decode_base64(text: str) -> bytes:
    """Return the content of base64 in either alphabet, or nothing if it is invalid."""
    try:
        standard = text.replace("-", "+").replace("_", "/")
        return base64.b64decode(standard + "=" * (-len(text) % 4), validate=True)
    except ValueError:
        return b""


def sign(api_key: str, *subjects: str) -> str:
    """Return a signature that is valid only for this key and these subjects. It is 32 characters of base64."""
    digest = hashlib.sha256(canonical([api_key, *subjects]).encode()).digest()
    return base64.b64encode(digest[:24]).decode()
