"""Attribute a call to the holder of a token, for the audit log.

The name is the caller's own claim. It grants nothing, and is recorded in addition to the caller's certificate.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any
from urllib.parse import quote

from coordinator.common.runtime.variables import setting

TOKEN_METADATA = "coordinator-for-token"

_token_name = ContextVar("token_name", default="")


def acting_for(token_name: str) -> AbstractContextManager[None]:
    """Attribute the current task's administrative calls to a token."""
    return setting(_token_name, token_name)


def call_options() -> dict[str, Any]:
    """Return the keyword arguments that attribute a gRPC call. They are empty outside `acting_for`."""
    return {"metadata": ((TOKEN_METADATA, quote(name)),)} if (name := _token_name.get()) else {}
