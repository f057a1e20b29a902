"""Fake workers: the real StateService over in-memory shards whose logs and leases the test controls."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from copy import deepcopy
from typing import Any

from grpc import aio

from coordinator.api.v1 import replication_pb2, state_pb2
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE, key_hash
from coordinator.common.model.errors import CoordinatorError, CorruptData, NotPrimary
from coordinator.common.rpc.channels import server_options
from coordinator.common.runtime.grpc.errors import ErrorInterceptor
from tests.support.waiting import WAIT_S
from worker_agent.cluster.state.interface import Elsewhere, HostedShard, NodeAddress
from worker_agent.cluster.state.operations import NO_HINT, Started
from worker_agent.cluster.state.routing import Routing, ShardHint
from worker_agent.cluster.state.service import StateService
from worker_agent.cluster.storage.interface import Reader, StateItem, UserSize
from worker_agent.cluster.storage.key_index import IndexedKey, select_page


class Rows:
    """A shard's applied rows, as a dict-backed Reader."""

    def __init__(self) -> None:
        self.users_of: dict[str, dict[str, StateItem]] = {}
        self.requests: dict[tuple[str, str], int] = {}
        self.fingerprints: dict[int, bytes] = {}
        self.sequence = 0

    def apply(self, payload: bytes) -> int:
        """Apply the next record and return its version."""
        effects = replication_pb2.Effects.FromString(payload)
        self.sequence += 1
        rows = self.users_of.setdefault(effects.user, {})
        for effect in effects.effects:
            if effect.HasField("value"):
                rows[effect.key] = StateItem(effect.key, effect.value, self.sequence)
            else:
                rows.pop(effect.key, None)
        if effects.request_id:
            self.requests[effects.user, effects.request_id] = self.sequence
            self.fingerprints[self.sequence] = effects.fingerprint
        return self.sequence

    def transaction(self) -> AbstractContextManager[None]:
        return nullcontext()

    def keys(self, user: str, limit: int, prefix: str = "", from_key: str = "") -> list[str]:
        return [item.key for item in self.scan(user, from_key, prefix, limit)]

    def size_before(self, user: str, end_key: str) -> UserSize:
        items = [item for item in self.scan(user, "", "", 1 << 30) if item.key < end_key]
        return UserSize(len(items), sum(len(item.key.encode()) + len(item.value) for item in items))

    def snapshot(self) -> AbstractContextManager[Reader]:
        return nullcontext(deepcopy(self))

    def users(self, after: str, limit: int, from_hash: int = 0) -> list[str]:
        def place(user: str) -> tuple[int, bytes]:
            return key_hash(user), user.encode()

        users = sorted((user for user, rows in self.users_of.items() if rows), key=place)
        return [user for user in users if place(user) > (place(after) if after else (from_hash, b""))][:limit]

    def get(self, user: str, keys: Sequence[str]) -> list[StateItem]:
        rows = self.users_of.get(user, {})
        return [rows[key] for key in keys if key in rows]

    def scan(self, user: str, from_key: str, prefix: str, limit: int) -> list[StateItem]:
        rows = sorted(self.users_of.get(user, {}).values(), key=lambda item: item.key.encode())
        first = from_key.encode()
        return [item for item in rows if item.key.encode() >= first and item.key.startswith(prefix)][:limit]

    def scan_back(self, user: str, before_key: str, prefix: str, limit: int) -> list[StateItem]:
        return [item for item in reversed(self.scan(user, "", prefix, 1 << 30)) if item.key < before_key][:limit]

    def scan_index(
        self, prefix: str, limit: int, *, after: IndexedKey | None = None, is_reversed: bool = False
    ) -> list[IndexedKey]:
        entries = [IndexedKey(key, user) for user, rows in self.users_of.items() for key in rows]
        return select_page(entries, prefix, limit, after=after, is_reversed=is_reversed)

    def total_bytes(self) -> int:
        return sum(self.size(user).bytes for user in self.users_of)

    def size(self, user: str, *, is_exact: bool = True) -> UserSize:
        rows = self.users_of.get(user, {})
        return UserSize(len(rows), sum(len(item.key.encode()) + len(item.value) for item in rows.values()))

    def request(self, user: str, request_id: str) -> int | None:
        return self.requests.get((user, request_id))

    def fingerprint(self, user: str, request_id: str, version: int) -> bytes:
        return self.fingerprints.get(version, b"")

    def check_readable(self, user: str, keys: Iterable[str]) -> None:
        pass

    def applied(self) -> int:
        return self.sequence


class FakeShard:
    """An in-memory shard. Writes are applied on the next event loop iteration, or by the test if `is_held`."""

    def __init__(
        self, rows: Rows, shard_id: int = 1, *, lo: int = 0, hi: int = HASH_SPACE, node_id: str = "w1"
    ) -> None:
        self.rows = rows
        self.shard_id = shard_id
        self.lo, self.hi = lo, hi
        self.epoch = 1
        self.primary = NodeAddress(node_id, "")
        self.is_primary = True
        self.is_serving = True
        self.has_handed_off = False
        self.restoring_from = ""
        self.in_sync = ("w1", "w2")
        self.in_sync_count = 2
        self.min_in_sync = 0
        self.has_lease = True
        self.age_s: float | None = 0.0
        self.is_held = False
        self.barriers = 0
        self.damages: list[CorruptData] = []
        self._has_barrier = asyncio.Event()
        self.barrier_gate = asyncio.Event()
        self.barrier_gate.set()
        self.barrier_error: CoordinatorError | None = None
        self.has_submitted = asyncio.Event()
        self.submitted: deque[tuple[bytes, asyncio.Future[int]]] = deque()

    @property
    def primary_epoch(self) -> int:
        return self.epoch + 1 if self.has_handed_off else self.epoch

    @property
    def reader(self) -> Reader | None:
        return self.rows

    def report_corruption(self, error: CorruptData) -> bool:
        self.damages.append(error)
        if self.in_sync_count > 1:
            self.is_serving = self.is_primary = False
            return True
        return False

    def may_read(self) -> bool:
        return self.is_serving and self.has_lease

    def may_read_alone(self) -> bool:
        return self.may_read() and self.in_sync_count < 2

    async def has_barriers(self, count: int) -> None:
        """Wait until `count` reads have reached a barrier."""
        while self.barriers < count:
            self._has_barrier.clear()
            await self._has_barrier.wait()

    async def barrier(self) -> None:
        self.barriers += 1
        self._has_barrier.set()
        await self.barrier_gate.wait()
        if self.barrier_error is not None:
            raise self.barrier_error

    def submit(self, payload: bytes) -> asyncio.Future[int]:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[int] = loop.create_future()
        if not self.is_serving:
            future.set_exception(NotPrimary(f"shard {self.shard_id} does not serve"))
            return future
        self.submitted.append((payload, future))
        self.has_submitted.set()
        if not self.is_held:
            loop.call_soon(self.apply_next)
        return future

    async def until_submitted(self, count: int) -> None:
        """Wait until `count` writes are in flight. A busy worker yields between the writes of one batch."""
        while len(self.submitted) < count:
            self.has_submitted.clear()
            await self.has_submitted.wait()

    def apply_next(self) -> None:
        """Commit and apply the oldest record."""
        payload, future = self.submitted.popleft()
        version = self.rows.apply(payload)
        if not future.done():
            future.set_result(version)

    def stop_serving(self, error: CoordinatorError, *, is_primary: bool = True) -> None:
        """Stop serving and fail the writes in flight with `error`."""
        self.is_serving, self.is_primary = False, is_primary
        while self.submitted:
            self.submitted.popleft()[1].set_exception(error)

    def stale_age_s(self) -> float | None:
        return self.age_s


class FakeHost:
    """The shards of a fake worker."""

    def __init__(self, *shards: FakeShard) -> None:
        self.shards = list(shards)
        self.elsewhere = Elsewhere()
        self._waiting: list[asyncio.Future[None]] = []
        self.waits = asyncio.Event()
        """Set while a caller is waiting for a change."""

    def locate(self, key_hash: int) -> HostedShard | Elsewhere:
        return next((shard for shard in self.shards if shard.lo <= key_hash < shard.hi), self.elsewhere)

    async def changed(self) -> None:
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(future)
        self.waits.set()
        await future

    def tell(self) -> None:
        """Wake the callers that are waiting for a change."""
        waiting, self._waiting = self._waiting, []
        self.waits.clear()
        for future in waiting:
            if not future.done():
                future.set_result(None)


class LocalState:
    """The real StateCore on a host, without a network."""

    def __init__(self, host: FakeHost, settings: StateSettings | None = None) -> None:
        self.core = StateService(host, settings or StateSettings(), "w1", None, lambda *_: None).core

    async def send(self, request: state_pb2.ReadRequest | state_pb2.ScanRequest | state_pb2.WriteRequest) -> Any:
        """Serve a request as the state client would."""
        scope = Routing(asyncio.get_running_loop().time() + WAIT_S)
        if isinstance(request, state_pb2.ReadRequest):
            return await self.core.read(request, scope)
        if isinstance(request, state_pb2.ScanRequest):
            return await self.core.scan(request, scope)
        return await self.core.write(request, scope)


class FakeWorker:
    """A host behind a real gRPC server."""

    def __init__(self, node_id: str, host: FakeHost, settings: StateSettings | None = None) -> None:
        self.node_id = node_id
        self.host = host
        self.calls: list[tuple[str, str]] = []
        """The method and status of each finished call."""
        self.service = StateService(host, settings or StateSettings(), node_id, None, lambda *_: None)
        self.core = self.service.core
        self.asked: list[str] = []
        """The kind of each operation requested by clients or other workers, whether single or batched."""
        start = self.service._operations.start

        def started(operation: state_pb2.Operation, deadline_s: float, hint: ShardHint = NO_HINT) -> Started:
            self.asked.append(operation.WhichOneof("operation") or "")
            return start(operation, deadline_s, hint)

        self.service._operations.start = started  # type: ignore[method-assign]
        interceptor = ErrorInterceptor(lambda method, status, _: self.calls.append((method.rpartition("/")[2], status)))
        self.server = aio.server(interceptors=(interceptor,), options=server_options())
        self.service.register(self.server)
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"

    @property
    def place(self) -> NodeAddress:
        return NodeAddress(self.node_id, self.address)

    async def stop(self) -> None:
        """Drop all connections, as if the process were killed."""
        await self.server.stop(None)
        await self.service.close()


@asynccontextmanager
async def fake_workers(*hosts: FakeHost, settings: StateSettings | None = None) -> AsyncIterator[list[FakeWorker]]:
    """Run one fake worker per host, named w1, w2 and so on."""
    workers = [FakeWorker(f"w{number}", host, settings) for number, host in enumerate(hosts, 1)]
    for worker in workers:
        await worker.server.start()
    try:
        yield workers
    finally:
        for worker in workers:
            await worker.stop()
