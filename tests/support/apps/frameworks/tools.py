"""What the tools of the test agents do."""

from __future__ import annotations

import asyncio
import threading
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from uuid import uuid4

from tests.support.servers.visits import visit
from worker_agent import Context, Outage, Throttled, current_context


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)
    client: Any = field(default_factory=threading.Lock)

    async def add(self, item: str, place: str) -> str:
        """Add an item, after a visit to the place if there is one. "client" has no JSON form."""
        if place:
            await work_at(place)
        if item == "client":
            self.client = threading.Lock()
        self.items.append(item)
        return "added"


async def prepare(ctx: Context, message: str) -> None:
    """If the script asks for it, survive the failure of a step before the conversation is read."""
    if "/unprepared" in message:
        with suppress(ConnectionError):
            await ctx.step("prepare", _fail_at_first)


async def _fail_at_first() -> None:
    if current_context().attempt == 1:
        raise ConnectionError


async def work_at(place: str, size: int = 0) -> str:
    """Visit a place, and return a random text with `size` more characters. "/busy" and "/down" end attempt 1."""
    await visit(place)
    if place.endswith("/busy") and current_context().attempt == 1:
        raise Throttled(0.01)
    if place.endswith("/down") and current_context().attempt == 1:
        raise Outage("the service is down")
    if place.endswith("/slow"):
        await asyncio.sleep(0.5)
    return f"worked at {place}: {uuid4()}" + "x" * size
