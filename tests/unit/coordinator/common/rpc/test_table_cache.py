"""When a table cache fetches, and what its callers wait for."""

import asyncio

import pytest

from coordinator.common.model.errors import NoLeader
from coordinator.common.rpc.digests import TOKENS, LeaderDigests
from coordinator.common.rpc.table_cache import TableCache

FOREVER_S = 3_600.0


class Cache(TableCache):
    """Each fetch waits until the test supplies a digest or an error."""

    def __init__(self, interval_s: float = 0, pause_s: float = 0) -> None:
        self.leader = LeaderDigests()
        super().__init__(TOKENS, self.leader, interval_s=interval_s, pause_s=pause_s)
        self.responses: asyncio.Queue[bytes | Exception] = asyncio.Queue()
        self.fetches = 0

    async def _update(self) -> None:
        self.fetches += 1
        if isinstance(response := await self.responses.get(), Exception):
            raise response
        self._digest = response

    async def respond(self, response: bytes | Exception) -> None:
        self.responses.put_nowait(response)
        await settle()


async def settle() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def test_callers_share_a_fetch_and_the_next_one_waits_for_the_pause() -> None:
    """A failure reaches the callers, and `close` cancels a fetch that has not started."""
    cache = Cache(pause_s=FOREVER_S)
    first = cache.start_fetch()
    assert cache.start_fetch() is first
    await cache.respond(NoLeader("no leader"))
    with pytest.raises(NoLeader):
        await first
    second = cache.start_fetch()
    await settle()
    await cache.close()
    assert (cache.fetches, second.cancelled()) == (1, True)


async def test_polling_follows_the_announced_digest() -> None:
    """Nothing is due while the leader confirms the table, and a new digest causes one fetch."""
    cache = Cache()
    cache.leader.announce({TOKENS: b"1"}, FOREVER_S)
    cache.start_polling()
    await cache.respond(b"1")
    assert (cache.fetches, cache.is_due()) == (1, False)
    cache.leader.announce({TOKENS: b"2"}, FOREVER_S)
    assert cache.is_due()
    await cache.respond(b"2")
    assert (cache.fetches, cache.is_due()) == (2, False)
    await cache.close()


async def test_a_miss_waits_for_a_fetch_that_starts_later() -> None:
    """The fetch in progress does not count. A failed one does, and polling survives it."""
    cache = Cache(interval_s=FOREVER_S)
    cache.start_polling()
    await settle()
    done = cache.refresh_soon()
    await cache.respond(b"1")
    assert (done.is_set(), cache._is_requested) == (False, True)
    await cache.respond(NoLeader("no leader"))
    assert (done.is_set(), cache._problem, cache._digest) == (True, "no leader", b"1")
    done = cache.refresh_soon()
    await cache.respond(b"2")
    assert (done.is_set(), cache._problem, cache.fetches) == (True, None, 3)
    await cache.close()


async def test_polling_survives_an_unexpected_error(caplog: pytest.LogCaptureFixture) -> None:
    """Otherwise revocations would stop arriving, and callers of `refresh_soon` would wait for ever."""
    cache = Cache(interval_s=FOREVER_S)
    cache.start_polling()
    await cache.respond(ValueError("a bug"))
    assert "a bug" in caplog.text
    done = cache.refresh_soon()
    await cache.respond(b"digest")
    assert done.is_set()
    await cache.close()
