"""What attempts need from the rest of a cluster, in memory: the quota ledger, cache versions and the blob service."""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterable, Mapping, MutableMapping
from typing import NamedTuple, Protocol

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.quota_pb2 import ReserveQuota
from coordinator.common.model.errors import QuotaExceeded
from coordinator.common.model.usage import Usage
from coordinator.features.blobs.reference import Reference
from worker_agent.common.protocol.requests import ReserveTokens
from worker_agent.common.protocol.settings import CacheTuning
from worker_agent.rehearsal.blobs import MemoryBlobs
from worker_agent.tasks.quotas.buckets import Buckets
from worker_agent.tasks.quotas.holds import WaitingAttempts
from worker_agent.testing.state import StateView


class Test(Protocol):
    """The attributes of `AppTester` that these services use. A test may replace them at any time."""

    cache_versions: dict[str, int]
    cache_tuning: CacheTuning
    token_budgets: dict[str, float]

    @property
    def tokens_used(self) -> dict[str, float]:
        """By user."""


class _Reservation(NamedTuple):
    user: str
    tokens: float


class NoRates:
    """`Rates` without any limit."""

    def buckets(self, user: str) -> Buckets:
        """See `Rates`."""
        return Buckets()

    def add(self, user: str, amounts: Mapping[str, float], grant: bytes) -> None:
        """See `Rates`."""


class MemoryLedger:
    """A `Ledger` whose only limits are the test's token budgets."""

    def __init__(self, test: Test) -> None:
        self.rates = NoRates()
        self.waiting = WaitingAttempts()
        self._test = test
        self._open: dict[str, _Reservation] = {}

    @property
    def overdrawn(self) -> MutableMapping[tuple[str, str], ReserveTokens]:
        """Always empty. A budget does not refill, so a task that was held back for it would never start."""
        return {}

    async def allocate(self, request: ReserveQuota, priority: str) -> str:
        """See `Ledger`."""
        return ""

    def release(self, allocation_id: str) -> None:
        """See `Ledger`."""

    async def reserve(self, request: ReserveQuota) -> str:
        """See `Ledger`."""
        user = request.user
        tokens = request.hold.get("tokens", 0)
        needed = self._test.tokens_used[user] + request.usage.input_tokens + request.usage.output_tokens
        is_over_budget = "tokens" in request.hold and needed > self._test.token_budgets.get(user, math.inf)
        if is_over_budget and not request.is_sent:
            raise QuotaExceeded(f"the token budget of user {user!r} is used up", retry_after_s=1.0)
        self._test.tokens_used[user] += tokens
        reservation_id = secrets.token_hex(12)
        self._open[reservation_id] = _Reservation(user, tokens)
        return reservation_id

    def report(self, reservation_id: str, usage: Usage) -> None:
        """See `Ledger`."""

    def detach(self, reservation_id: str, user: str, usage: Usage) -> None:
        """Show the test the estimate, until the provider's count arrives."""
        self.settle(reservation_id, usage)
        self._open[reservation_id] = _Reservation(user, usage.tokens)

    def settle(self, reservation_id: str, usage: Usage) -> None:
        """See `Ledger`."""
        reserved = self._open.pop(reservation_id)
        self._test.tokens_used[reserved.user] += usage.tokens - reserved.tokens


class MemoryVersions:
    """The `Versions` of cache keys."""

    def __init__(self, test: Test) -> None:
        self._test = test

    @property
    def tuning(self) -> CacheTuning:
        """See `Versions`."""
        return self._test.cache_tuning

    async def read(self, key: str, task: TaskAssignment, grant: bytes) -> int:
        """See `Versions`."""
        return self._test.cache_versions.get(key, 0)

    async def invalidate(self, key: str, task: TaskAssignment, grant: bytes) -> int:
        """See `Versions`."""
        self._test.cache_versions[key] = secrets.randbits(64)
        return self._test.cache_versions[key]


class MemoryBlobRouter:
    """A `BlobRouter` that checks no credential."""

    def __init__(self, blobs: MemoryBlobs, state: StateView) -> None:
        self._blobs = blobs
        self._state = state

    def on_behalf_of(self, credential: object) -> MemoryBlobRouter:
        """See `BlobRouter`."""
        return self

    def blobs(self, user: str) -> _UserBlobs:
        """See `BlobRouter`."""
        return _UserBlobs(user, self._blobs, self._state)


class _UserBlobs:
    """The `UserBlobs` of one user. Nothing is ever collected, so holders and links do not matter."""

    def __init__(self, user: str, blobs: MemoryBlobs, state: StateView) -> None:
        self._user = user
        self._blobs = blobs
        self._state = state

    async def open_as(self, blob_id: str, holder: BlobHolder | None = None, generation: int | None = None) -> bool:
        return self._state.has_blob(self._user, blob_id)

    async def hold(self, reference: Reference, holder: BlobHolder | None = None) -> None:
        pass

    async def write_part(self, blob_id: str, index: int, data: bytes) -> None:
        await self._blobs.write_part(blob_id, index, data)

    async def finish(self, reference: Reference, links: Iterable[str] = ()) -> None:
        self._state.add_blob(self._user, str(reference))

    async def read_part(self, blob_id: str, index: int) -> bytes:
        return await self._blobs.read_part(blob_id, index)

    async def list_page(self, prefix: str, from_name: str, limit: int) -> tuple[dict[str, Reference], str]:
        named = sorted(self._blobs.named[self._user].items())
        # A blob that the test has added has no id yet, and a handler's listing shows only sizes.
        return {name: Reference("", len(content)) for name, content in named if name.startswith(prefix)}, ""
