"""Compile the JSON Schema of a task's arguments."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import cache, lru_cache
from typing import Any, NoReturn

from coordinator.common.model.extras import check_extra


@cache
def check_validator() -> None:
    """Raise ConfigError if schemas cannot be compiled here. A worker without an app can start without the library."""
    check_extra("worker", "checking a task's arguments", modules=["jsonschema_rs"])


@lru_cache(1024)
def compile_schema(schema: str, may_backtrack: bool) -> Callable[[Any], None] | None:
    """Return a function that raises ValueError for a value that does not match, or None for an unusable schema."""
    check_validator()
    import jsonschema_rs  # Most processes never need it.

    patterns = jsonschema_rs.FancyRegexOptions() if may_backtrack else jsonschema_rs.RegexOptions()
    try:
        validator = jsonschema_rs.validator_for(
            json.loads(schema), retriever=_reject_reference, pattern_options=patterns
        )
    except ValueError, RecursionError, jsonschema_rs.ReferencingError:
        return None
    return validator.validate


def _reject_reference(uri: str) -> NoReturn:
    raise ValueError(f"external schema reference {uri}")
