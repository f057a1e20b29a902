"""What the tools of the test agents do."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from uuid import uuid4

from tests.support.servers.scripted_model import visit
from worker_agent import Throttled, current_context


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)


async def work_at(place: str, size: int = 0) -> str:
    """Visit a place, and return a random text with `size` more characters. "/busy" throttles the first attempt."""
    await visit(place)
    if place.endswith("/busy") and current_context().attempt == 1:
        raise Throttled(0.01)
    if place.endswith("/slow"):
        await asyncio.sleep(0.5)
    return f"worked at {place}: {uuid4()}" + "x" * size
