"""When a leader with a slow disk hands off, and to whom. Sleeps are in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, Mock, call

import pytest

from coordinator.common.model.errors import TimedOut, Unreachable
from coordinator.server.slow_leader import RETRY_S, hand_off_while_slow


class Masters:
    """The leader m1 takes 500 ms to sync. Of its followers, m3 is the fastest."""

    def __init__(self) -> None:
        self.members = {
            name: Mock(id=name, sync_ms=sync_ms, is_voter=True, refuses_to_lead=False, is_down=False)
            for name, sync_ms in {"m1": 500, "m2": 4, "m3": 2}.items()
        }
        self.transfer = AsyncMock()
        self.raft = Mock(self_id="m1", is_leader=True, members=self.members.values(), transfer_leadership=self.transfer)
        self.raft.recent_sync_ms = lambda: self.members["m1"].sync_ms

    async def get_master(self, name: str) -> Mock:
        if self.members[name].is_down:
            raise Unreachable(f"{name} is down")
        return self.members[name]

    async def apply_command(self) -> None:
        [listener] = self.raft.on_transition.call_args.args
        listener(None)
        await asyncio.sleep(RETRY_S / 10)


@pytest.fixture
async def masters(virtual_time: None) -> AsyncIterator[Masters]:
    masters = Masters()
    watching = asyncio.create_task(hand_off_while_slow(masters.raft, Mock(get_master=masters.get_master)))
    await asyncio.sleep(0)
    yield masters
    watching.cancel()
    with pytest.raises(asyncio.CancelledError):
        await watching


@pytest.mark.parametrize(
    ("m3", "successor"),
    [
        ({}, "m3"),
        ({"is_down": True}, "m2"),
        ({"is_voter": False}, "m2"),
        ({"refuses_to_lead": True}, "m2"),
        ({"sync_ms": 0}, "m2"),  # It has no measurement yet.
    ],
)
async def test_the_fastest_eligible_master_takes_over(masters: Masters, m3: dict[str, int], successor: str) -> None:
    masters.members["m3"].configure_mock(**m3)
    await masters.apply_command()
    masters.transfer.assert_awaited_once_with(successor)


@pytest.mark.parametrize("followers", [{"sync_ms": 400}, {"is_down": True}])
async def test_a_leader_stays_without_a_much_faster_follower(masters: Masters, followers: dict[str, int]) -> None:
    for name in ("m2", "m3"):
        masters.members[name].configure_mock(**followers)
    await masters.apply_command()
    masters.transfer.assert_not_called()


async def test_a_failed_handoff_is_retried_after_a_pause(masters: Masters) -> None:
    masters.transfer.side_effect = TimedOut("m3 did not take over")
    await masters.apply_command()
    await masters.apply_command()
    assert masters.transfer.await_args_list == [call("m3")]
    await asyncio.sleep(RETRY_S)
    assert masters.transfer.await_args_list == [call("m3"), call("m3")]
