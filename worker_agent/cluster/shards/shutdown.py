"""Stop primaries before a graceful shutdown, so that their successors need not wait for leases to expire.

Assignments keep arriving meanwhile, because other workers may be stopping too. A changed shard is handed off again: its
new epoch has its own leases, which have not been released.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from coordinator.api.v1 import replication_pb2
from coordinator.common.runtime.background import BackgroundTasks
from worker_agent.cluster.replication.interface import Assigned
from worker_agent.cluster.replication.primary import PrimaryState
from worker_agent.cluster.shards.context import ShardContext
from worker_agent.cluster.shards.shard import LocalShard

ACTIVE_STATES = {state.value for state in PrimaryState if state is not PrimaryState.HANDED_OFF}


class ShutdownHandoff:
    """Hands off all primaries of one worker."""

    def __init__(self, context: ShardContext) -> None:
        self._context = context
        self._tasks = BackgroundTasks()
        self._is_started = False

    async def run(self, shards: Iterable[LocalShard], within_s: float) -> None:
        """Hand off as many shards as possible within the time limit."""
        self._is_started = True
        self.on_assignment(shards)
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self._tasks:
                    await asyncio.wait(self._tasks)
        await self._tasks.close()

    def on_assignment(self, shards: Iterable[LocalShard]) -> None:
        """Repeat the handoff after a new assignment. Does nothing before `run`."""
        for shard in shards if self._is_started else ():
            if shard.is_primary and not shard.view.is_sealed:
                self._tasks.spawn(hand_off(shard, self._context))


async def hand_off(shard: LocalShard, context: ShardContext) -> None:
    """Stop a primary for the rest of its epoch, wait until all replicas have applied its log, and notify them.

    The shard is sealed as for a split (replication/primary.py). The notification releases the lease that each replica
    granted, unless another primary has taken over. A last copy keeps serving, because it has no successor.
    """
    if len(shard.view.in_sync) < 2:
        return
    shard.view = replace(shard.view, is_sealed=True)
    shard.feed(Assigned(shard.view))
    # The primary keeps serving until its epoch is durable.
    while shard.state in ACTIVE_STATES and shard.view.is_sealed:
        await context.changed()
    if shard.state != PrimaryState.HANDED_OFF.value or not shard.view.is_sealed:
        return
    message = replication_pb2.ShardMessage(
        shard_id=shard.shard_id, epoch=shard.view.epoch, handoff=shard.handoff_message()
    )
    for peer in shard.view.in_sync:
        if peer != context.node_id:
            context.send(peer, message, False)
