"""A leader hands its leadership on (Raft thesis 3.10): to a follower that has the whole log, or soon will.

Under load no follower has everything at any moment. So the leader is asked again and again, and appends nothing
between (`Consensus.transfer`): what is on its way arrives within a round trip, and then one has it all.
"""

from __future__ import annotations

import asyncio

from pysyncobj import FAIL_REASON

from coordinator.config.settings import RaftSettings
from coordinator.model.clock import offset_words
from coordinator.model.errors import RefusalReason, Refused, TimedOut
from coordinator.raft.protocol.clocks import ADVICE
from coordinator.raft.protocol.consensus import Consensus
from coordinator.raft.transport.peers import PeerTransport

POLL_S = 0.002


async def transfer_leadership(
    consensus: Consensus,
    transport: PeerTransport,
    target_id: str | None,
    settings: RaftSettings,
    lost: asyncio.Event,
) -> None:
    """Returns once `lost` tells that the leadership is gone. Raises Refused, TimedOut (nobody took over)."""
    if target_id and (status := consensus.elections.clock_guard.ineligible_status(target_id)):
        message = (
            f"the wall clock of master {target_id} is {offset_words(status.offset_s)} the other masters'; {ADVICE}"
        )
        raise Refused(RefusalReason.PRECONDITION, message)
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + settings.election_timeout_s_max
    while not lost.is_set() and consensus.transfer(target_id) != FAIL_REASON.SUCCESS:
        connected = transport.connected_ids
        is_connected = target_id in connected if target_id else bool(connected)
        if not is_connected or loop.time() >= deadline_s:
            target = f"master {target_id}" if target_id else "any other master"
            message = f"{target} cannot take over: unknown, not connected, or behind"
            raise Refused(RefusalReason.PRECONDITION, message)
        await asyncio.sleep(POLL_S)
    try:
        async with asyncio.timeout(settings.propose_timeout_s):
            await lost.wait()
    except TimeoutError:
        raise TimedOut("the other master did not take over; look who leads before trying again") from None
