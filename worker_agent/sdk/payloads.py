"""Encode task payloads as JSON."""

import json
from functools import partial

from pydantic_core import to_jsonable_python

from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge

_ENCODER = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=partial(to_jsonable_python, bytes_mode="base64")
)


def encode(value: object, what: str, bytes_max: int) -> str:
    """Return a value as JSON. Models, dataclasses and dates follow pydantic's rules, and bytes become base64.

    Raises:
        InvalidRequest: The value has no JSON form, or exceeds `bytes_max`. The message refers to it as `what`.
    """
    try:
        text = _ENCODER.encode(value)
        size = len(text.encode())
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidRequest(f"cannot encode {what} as JSON: {error}") from None
    if size > bytes_max:
        raise PayloadTooLarge(
            f"{what} has {size} bytes, over the limit of {bytes_max}; store it elsewhere and pass a reference"
        )
    return text
