"""Delete the trimmed rows of logs in the background, and find the users who are near a limit.

A shard's users are looked at once, slowly, when this worker becomes its primary. After that, only those whom a write
has marked are, so an idle shard costs nothing.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import partial

from coordinator.api.v1.session_pb2 import ShardStatsReport
from coordinator.api.v1.state_log_pb2 import LogTotals
from coordinator.api.v1.state_pb2 import WriteRequest
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import key_hash
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.runtime.ticks import next_tick
from worker_agent.cluster.state.core import StateCore
from worker_agent.cluster.state.interface import HostedShard, ShardHost, serving_reader
from worker_agent.cluster.state.limits import NEAR_SHARE, state_size, used_share
from worker_agent.cluster.state.logs import read_totals
from worker_agent.cluster.state.operations import request_deadline_s
from worker_agent.cluster.state.routing import Routing
from worker_agent.cluster.state.walks import WalkThrottle, walk_users
from worker_agent.cluster.storage.interface import UserSize

INTERVAL_S = 1.0
SWEEPS_PER_PASS = 20
"""Maximum number of writes that delete trimmed log rows, per user and `make_pass` call.

That is up to 5 MiB or 2,560 rows a second. More would lengthen the flushes that the shard's writes await.
"""

_log = logging.getLogger(__name__)


class Upkeep:
    """Deletes trimmed log rows and tracks the users near a size limit, for one worker's primary shards."""

    def __init__(self, host: ShardHost, core: StateCore, settings: StateSettings) -> None:
        self._host = host
        self._core = core
        self._settings = settings
        self._near: dict[tuple[int, int], dict[str, float]] = {}
        """For each scanned (shard ID, epoch), a map from each user near a size limit to the fraction of it used."""

    async def run(self) -> None:
        """Call `make_pass` every INTERVAL_S while there are new primary shards or marked users, until cancelled."""
        due = self._core.upkeep_due
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_shards())
            while await due.wait():
                await next_tick(INTERVAL_S)
                try:
                    await self.make_pass()
                except Exception:
                    _log.exception("internal error while sweeping logs")
                if not self._core.marked_users and self._near.keys() == self._primaries().keys():
                    due.clear()

    async def _follow_shards(self) -> None:
        while True:
            self._core.upkeep_due.set()
            await self._host.changed()

    def _primaries(self) -> dict[tuple[int, int], HostedShard]:
        return {(each.shard_id, each.epoch): each for each in self._host.shards if each.is_primary}

    async def make_pass(self) -> None:
        """Scan new primary shards, then measure each of `StateCore.marked_users` and delete their trimmed log rows.

        A shard or user that fails is retried in the next pass.
        """
        shards = self._primaries()
        self._near = {term: users for term, users in self._near.items() if term in shards}
        throttle = WalkThrottle()
        for term, shard in shards.items():
            if term not in self._near:
                with suppress(CoordinatorError):
                    await self._mark_users(shard, throttle)
                    self._near[term] = {}
        marked, self._core.marked_users = self._core.marked_users, set()
        for user in marked:
            hashed = key_hash(user)
            for term, shard in shards.items():
                if shard.lo <= hashed < shard.hi and term in self._near:
                    try:
                        await self._examine(shard, user, self._near[term])
                    except CoordinatorError:
                        self._core.marked_users.add(user)
            await throttle.step()

    @property
    def users_near_limit(self) -> int:
        """The number of users at NEAR_SHARE or more of a limit."""
        return sum(map(len, self._near.values()))

    def add_to(self, report: ShardStatsReport) -> ShardStatsReport:
        """Add the users near a limit to a report, and return it."""
        near = {shard_id: users for (shard_id, _), users in self._near.items() if users}
        for stats in report.shards:
            if users := near.get(stats.shard_id):
                stats.users_near_limit, stats.fullest_user = len(users), max(users, key=users.__getitem__)
                stats.fullest_user_percent = int(100 * users[stats.fullest_user])
        return report

    async def _mark_users(self, shard: HostedShard, throttle: WalkThrottle) -> None:
        for user in walk_users(partial(serving_reader, shard)):
            reader = serving_reader(shard)
            totals = read_totals(reader, user) or LogTotals()
            stored = reader.size(user, is_exact=False)
            size_max = UserSize(stored.keys, stored.bytes + totals.live_bytes)
            if totals.trash_ranges or used_share(size_max, self._settings) >= NEAR_SHARE:
                self._core.marked_users.add(user)
            await throttle.step()

    async def _examine(self, shard: HostedShard, user: str, near: dict[str, float]) -> None:
        near.pop(user, None)
        if user.startswith(SYSTEM_PREFIX):
            return
        if (share := used_share(state_size(serving_reader(shard), user), self._settings)) >= NEAR_SHARE:
            near[user] = share
        for _ in range(SWEEPS_PER_PASS):  # A sweep that leaves trash marks the user again.
            if (totals := read_totals(serving_reader(shard), user)) is None or not totals.trash_ranges:
                return
            scope = Routing(request_deadline_s(None), is_forwarded=True)
            await self._core.write(WriteRequest(user=user, sweeps_logs=True, include_hidden=True), scope)
