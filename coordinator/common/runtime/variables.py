"""Set a context variable for a block."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


@contextmanager
def setting[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give a context variable a value for the block."""
    reset = variable.set(value)
    try:
        yield
    finally:
        variable.reset(reset)
