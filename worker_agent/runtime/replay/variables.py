"""Find the handler's variables that a step's closure uses, so that a replay can check their values. Pure.

A handler that draws `uuid4()` outside a step has another value in each replay. If a closure took it, the step would
return its recorded result, and later steps would act on the new value.

Two kinds of variable may differ for good reasons, and are left out. A mutable one can be a client or a cache. One from
outside the handler is like a global, such as a key or an address that a deployment changes.

The variables are no part of a step's digest. Its idempotency key would change with them, and it could act twice.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from datetime import date
from decimal import Decimal
from types import FunctionType
from typing import Any
from uuid import UUID

_IMMUTABLE = (str, bytes, int, float, Decimal, UUID, date)


def captured_variables(function: FunctionType, handler: Callable[..., Any]) -> dict[str, object]:
    """Return by name the immutable values of a handler's variables that a function defined inside it uses."""
    inner = inspect.unwrap(function)
    handler_code = getattr(inspect.unwrap(handler), "__code__", None)
    if handler_code is None or not isinstance(inner, FunctionType):
        return {}
    if not inner.__code__.co_qualname.startswith(f"{handler_code.co_qualname}.<locals>."):
        return {}
    variables: dict[str, object] = {}
    for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            if name not in handler_code.co_freevars and isinstance(cell.cell_contents, _IMMUTABLE):
                variables[name] = cell.cell_contents
    return variables
