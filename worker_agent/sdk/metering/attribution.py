"""Find the attempt for which the current code works."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(eq=False)
class Owner:
    """An attempt. Asyncio tasks inherit it, and may outlive it."""

    context: object
    """None once it has ended."""


current_owner: ContextVar[Owner | None] = ContextVar("owner", default=None)


@contextmanager
def owned_by(context: object) -> Iterator[None]:
    """Run an attempt in the block."""
    token = current_owner.set(owner := Owner(context))
    try:
        yield
    finally:
        owner.context = None
        current_owner.reset(token)
