"""A local copy of the quota policy. Once loaded, it keeps answering while the masters are unavailable."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE, CONSISTENCY_STALE
from coordinator.api.v1.quota_pb2 import GetQuotaPolicyRequest, GetQuotaPolicyResponse
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, Unreachable
from coordinator.common.rpc.digests import QUOTA_POLICY, LeaderDigests
from coordinator.features.quotas.policy import Policy, Rule

POLL_S = 2.0


class PolicyCache:
    """Polls the masters from its first use until it is closed. Bound to one event loop."""

    def __init__(
        self, fetch: Callable[[GetQuotaPolicyRequest], Awaitable[GetQuotaPolicyResponse]], digests: LeaderDigests
    ) -> None:
        self._fetch = fetch
        self._digests = digests
        self._policy = Policy()
        self._digest: bytes | None = None
        """None until the first successful fetch."""
        self._problem = ""
        self._poller: asyncio.Task[None] | None = None
        self._fetch_wanted = asyncio.Event()
        self._next_fetch_done = asyncio.Event()

    async def close(self) -> None:
        """Stop polling."""
        if self._poller is not None:
            self._poller.cancel()
            await asyncio.wait([self._poller])

    def latest(self) -> Policy:
        """Return the cached policy, which is the default one before the first fetch."""
        if self._poller is None:
            self._poller = asyncio.create_task(self._poll())
        return self._policy

    async def get(self) -> Policy:
        """Return the cached policy. Raises Unreachable if it has never been fetched and cannot be now."""
        if self._digest is None:
            await self.refresh()
        if self._digest is None:
            raise Unreachable(f"cannot load the quota rules: {self._problem}")
        return self._policy

    async def refresh(self) -> None:
        """Wait for a fetch that starts after this call, whether or not it succeeds."""
        self.latest()
        self._fetch_wanted.set()
        await self._next_fetch_done.wait()

    async def _poll(self) -> None:
        while True:
            done, self._next_fetch_done = self._next_fetch_done, asyncio.Event()
            self._fetch_wanted.clear()
            await self._update(
                GetQuotaPolicyRequest(consistency=CONSISTENCY_LINEARIZABLE, known_digest=self._digest or b"")
            )
            if self._digest is None:  # Without a leader, old rules are better than none.
                await self._update(GetQuotaPolicyRequest(consistency=CONSISTENCY_STALE))
            done.set()
            await self._digests.wait_for_poll(QUOTA_POLICY, self._digest, POLL_S, self._fetch_wanted)

    async def _update(self, request: GetQuotaPolicyRequest) -> None:
        try:
            response = await self._fetch(request)
        except InvalidRequest:  # A master from before quotas. No rule can exist until it is upgraded.
            self._digest = self._digest or b""
        except CoordinatorError as error:
            self._problem = str(error)
        else:
            if response.digest != self._digest:
                self._digest, self._policy = response.digest, Policy(map(Rule.from_proto, response.rules))
