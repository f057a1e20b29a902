"""A local copy of the quota policy. Once loaded, it keeps answering while the masters are unavailable."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE, CONSISTENCY_STALE
from coordinator.api.v1.quota_pb2 import GetQuotaPolicyRequest, GetQuotaPolicyResponse
from coordinator.common.model.errors import CoordinatorError, Unreachable
from coordinator.common.rpc.digests import QUOTA_POLICY, LeaderDigests
from coordinator.common.rpc.table_cache import TableCache
from coordinator.fleet.quotas.policy import QuotaRules, Rule

POLL_S = 2.0


class PolicyCache(TableCache):
    """Polls the masters from its first use until it is closed. Bound to one event loop."""

    def __init__(
        self, fetch: Callable[[GetQuotaPolicyRequest], Awaitable[GetQuotaPolicyResponse]], digests: LeaderDigests
    ) -> None:
        super().__init__(QUOTA_POLICY, digests, interval_s=POLL_S)
        self._get_policy = fetch
        self._policy = QuotaRules()

    def latest(self) -> QuotaRules:
        """Return the cached policy, which is the default one before the first fetch."""
        self.start_polling()
        return self._policy

    async def get(self) -> QuotaRules:
        """Return the cached policy. Raises Unreachable if it has never been fetched and cannot be now."""
        if not self._digest:
            await self.refresh()
        if not self._digest:
            raise Unreachable(f"cannot load the quota rules: {self._problem}")
        return self._policy

    async def refresh(self) -> None:
        """Wait for a fetch that starts after this call, whether or not it succeeds."""
        self.start_polling()
        await self.refresh_soon().wait()

    async def _update(self) -> None:
        request = GetQuotaPolicyRequest(consistency=CONSISTENCY_LINEARIZABLE, known_digest=self._digest)
        try:
            response = await self._get_policy(request)
        except CoordinatorError:
            if self._digest:
                raise
            # Without a leader, old rules are better than none.
            response = await self._get_policy(GetQuotaPolicyRequest(consistency=CONSISTENCY_STALE))
        if response.digest != self._digest:
            self._digest, self._policy = response.digest, QuotaRules(map(Rule.from_proto, response.rules))
