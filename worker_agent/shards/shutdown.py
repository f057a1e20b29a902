"""Before a clean stop: primaries end, so that the next ones need not wait for leases to run out.

Assignments go on to come meanwhile, for other workers may stop too. What they change is handed over once more: an epoch
that begins has its own leases, and nobody has heard that it is over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from coordinator.api.v1 import replication_pb2
from worker_agent.replication.interface import Assigned
from worker_agent.replication.primary import State
from worker_agent.shards.context import ShardContext
from worker_agent.shards.shard import Shard

BEFORE_THE_END = {state.value for state in State if state is not State.CEDED}


class HandOver:
    """Of all that one worker is primary of."""

    def __init__(self, context: ShardContext) -> None:
        self._context = context
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_begun = False

    async def run(self, shards: Iterable[Shard], within_s: float) -> None:
        """Hands everything over, or as much as is possible in that time."""
        self._is_begun = True
        self.go_on(shards)
        with suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                while self._tasks:
                    await asyncio.wait(self._tasks)
        left = tuple(self._tasks)
        for task in left:
            task.cancel()
        await asyncio.gather(*left, return_exceptions=True)

    def go_on(self, shards: Iterable[Shard]) -> None:
        """An assignment has come; changes nothing before `run`."""
        for shard in shards if self._is_begun else ():
            if shard.is_primary and not shard.view.is_sealed:
                self._tasks.add(task := asyncio.create_task(hand_over(shard, self._context)))
                task.add_done_callback(self._tasks.discard)


async def hand_over(shard: Shard, context: ShardContext) -> None:
    """Has a primary stop for good in its epoch, everything applied everywhere, and tells the replicas so.

    It is sealed as before a cut (replication/primary.py). A replica that hears that its primary has ceded forgets the
    lease
    that it gave, unless somebody has taken over. The last copy of a shard serves to the end: nobody can take over.
    """
    if len(shard.view.in_sync) < 2:
        return
    shard.view = replace(shard.view, is_sealed=True)
    shard.feed(Assigned(shard.view))
    # It serves on until its epoch is on disk, where that is not yet so.
    while shard.state in BEFORE_THE_END and shard.view.is_sealed:
        await context.changed()
    if shard.state != State.CEDED.value or not shard.view.is_sealed:
        return
    message = replication_pb2.ShardMessage(shard_id=shard.shard_id, epoch=shard.view.epoch, ceded=shard.last_word())
    for peer in shard.view.in_sync:
        if peer != context.node_id:
            context.send(peer, message, False)
