"""The dashboard's shared reads."""

from __future__ import annotations

import asyncio
from itertools import count
from unittest.mock import AsyncMock

import pytest

from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import NoLeader, RefusalReason, Refused, TimedOut
from coordinator.ui.cache import REFRESH_S, WAIT_S, ReadCache


@pytest.mark.parametrize("tabs", [1, 10])
async def test_calls_do_not_depend_on_the_number_of_tabs(tabs: int) -> None:
    """Tabs that poll at different moments cause one call per interval."""
    clock, fetch = ManualClock(), AsyncMock(side_effect=count())
    cache = ReadCache(clock)
    for tick in range(160):
        if tick % 16 < tabs:
            await asyncio.gather(cache.read("key", fetch), cache.read("key", fetch))
        clock.advance(1 / 16)
    assert fetch.await_count == 10 / REFRESH_S


async def test_an_outage_keeps_the_value_and_a_deletion_drops_it() -> None:
    """The last value is kept only while the cluster cannot answer."""
    outage, deleted = NoLeader("no leader"), Refused(RefusalReason.NOT_FOUND, "deleted")
    cache, fetch = ReadCache(ManualClock()), AsyncMock(side_effect=[1, outage, 2, deleted])
    for expected in ((1, None), (1, outage), (2, None), (None, deleted)):
        reading = await cache.read("key", fetch)
        assert (reading.value, reading.error) == expected
        cache.expire()


async def test_a_call_that_hangs_makes_the_value_stale() -> None:
    """A frozen master does not freeze the page."""
    cache = ReadCache(clock := ManualClock())
    await cache.read("key", AsyncMock(return_value=1))
    clock.advance(REFRESH_S)
    assert (await cache.read("key", asyncio.Event().wait)).error is None
    clock.advance(WAIT_S + 1)
    reading = await cache.read("key", asyncio.Event().wait)
    assert (reading.value, type(reading.error)) == (1, TimedOut)
    await cache.close()
