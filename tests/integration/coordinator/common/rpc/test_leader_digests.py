"""When a cache polls, given the digests in lease grants."""

import asyncio

import pytest

from coordinator.common.rpc import digests
from coordinator.common.rpc.digests import TOKENS, LeaderDigests

FOREVER_S = 3_600.0


@pytest.mark.parametrize("ending", ["change", "request", "silence"])
async def test_a_confirmed_cache_waits_until_something_happens(ending: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A poll that is due waits for a different digest, an explicit request, or the end of the grants."""
    monkeypatch.setattr(digests, "GRANT_DELAY_S_MAX", 0.01)
    leader, wanted = LeaderDigests(), asyncio.Event()
    leader.announce({TOKENS: b"1"}, FOREVER_S)
    waiting = asyncio.create_task(leader.wait_for_poll(TOKENS, b"1", 0, wanted))
    assert (await asyncio.wait([waiting], timeout=0.05))[1] == {waiting}
    match ending:
        case "change":
            leader.announce({TOKENS: b"2"}, FOREVER_S)
        case "request":
            wanted.set()
        case "silence":
            leader.announce({TOKENS: b"1"}, 0)
    await waiting


async def test_polls_back_off_while_there_is_no_leader() -> None:
    """The intervals double up to a limit, and the next grant restores the normal one."""
    leader, intervals_s = LeaderDigests(), []
    polled_at_s = asyncio.get_running_loop().time()
    leader.announce({}, 0)
    for _ in range(7):
        intervals_s.append(leader.next_poll_s(TOKENS, b"1", polled_at_s, 2) - polled_at_s)
        polled_at_s += intervals_s[-1]
    assert intervals_s == pytest.approx([2, 2, 4, 8, 16, 30, 30], abs=1.9)
    leader.announce({}, FOREVER_S)
    assert leader.next_poll_s(TOKENS, b"1", polled_at_s, 2) == polled_at_s + 2
