"""Read and write user state on this worker, for the gRPC service and for local applications.

A read uses applied rows, and is answered once a barrier has confirmed that this worker was still the primary. So is the
rejection of a write, which reveals those rows. An only copy, and a read with `accepts_lease`, rely on leases instead.

A write is evaluated (writes.py) and submitted in one event loop step, so its conditions still hold when it enters the
log. If evaluation must wait for pending writes, later writes of that user queue behind it to prevent starvation. A
queued write has not been submitted, so it fails with a definite error at its deadline.

With fewer than `min_in_sync` in-sync replicas, new writes are rejected. Writes already in flight are acknowledged only
once enough replicas are in sync again. If the deadline comes first they raise TimedOut, because they may persist.

If a read finds corruption and another replica exists, this one is abandoned and the request is rerouted as in a
failover. On the last copy, the caller gets the corruption error.

`write`, `read`, `scan` and `describe` route to the user's primary. The `try_*` methods are fast paths that never wait,
which makes batches cheap.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from coordinator.api.v1 import state_pb2
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import key_hash
from coordinator.common.model.errors import (
    CoordinatorError,
    CorruptData,
    Expired,
    IndefiniteError,
    NotPrimary,
    OutcomeUnknown,
    TimedOut,
    TooFewReplicas,
)
from coordinator.common.model.keys import BLOB_PREFIX, GENERATION_KEY
from coordinator.common.runtime.shielding import shield
from worker_agent.cluster.state import bulk, space
from worker_agent.cluster.state import writes as user_state
from worker_agent.cluster.state.export import ShardExport
from worker_agent.cluster.state.interface import Elsewhere, HostedShard, ShardHost
from worker_agent.cluster.state.limits import Refusals
from worker_agent.cluster.state.load_shedding import Admission
from worker_agent.cluster.state.routing import Reroute, Router, Routing, combine_retry_errors
from worker_agent.cluster.state.write_times import WriteTimes
from worker_agent.cluster.state.writes import (
    Accept,
    AlreadyApplied,
    AlreadyPending,
    Overlay,
    PendingWrite,
    Refuse,
    WaitFor,
)
from worker_agent.cluster.storage.interface import Reader

Submitted = asyncio.Future[int]
Query = state_pb2.ReadRequest | state_pb2.ScanRequest

LOCAL_TIMEOUT_S = 5.0
USER_QUEUE_MAX = 1_024
"""Maximum number of writes waiting for earlier writes of the same user."""


class Answer[Response](NamedTuple):
    """The response to a read, and the barrier that must pass before it is sent, if any."""

    response: Response
    barrier: asyncio.Future[Any] | None = None


class StateCore:
    """Executes user state requests. Not thread-safe."""

    def __init__(self, host: ShardHost, router: Router, settings: StateSettings) -> None:
        self._host = host
        self._router = router
        self._settings = settings
        self.admission = Admission()
        self.overlay = Overlay()
        self._submitted: dict[PendingWrite, Submitted] = {}
        self._user_queues: dict[str, _UserQueue] = {}
        """Writes that are waiting for earlier writes, by user."""
        self.write_times = WriteTimes()
        """Latency of the writes submitted on this worker."""
        self.ordinary_write_at_s = -math.inf
        """When a write other than a blob's was last submitted, on the event loop's clock."""
        self.upkeep_due = asyncio.Event()
        self.marked_users: set[str] = set()
        """IDs of users who may be near a size limit or have trimmed log rows to delete. `Upkeep` drains this set."""
        self.written_users: set[str] = set()
        """IDs of the users whose rows have changed since the blob garbage collector last drained this set."""
        self.operations: defaultdict[str, int] = defaultdict(int)
        """The number of reads and writes by user ID, since `ShardRates` last collected them."""
        self.refusals = Refusals()
        self.disk_levels: Mapping[str, int] = {}
        """The disk level, LOW or FULL (space.py), by worker ID. Workers with enough free space are omitted."""
        self.on_write: Callable[[str, Collection[str]], None] = lambda user, keys: None
        """Called with the user and keys of each request's write once it has ended, even if it failed."""
        self.on_erasure: Callable[[str, bytes], None] = lambda user, generation: None
        """Called with a user's serialized UserGeneration just before a step of an erasure is submitted."""

    # Routed requests

    async def write(self, request: state_pb2.WriteRequest, scope: Routing) -> state_pb2.WriteResponse:
        """Apply the mutations atomically."""
        user_state.check_write(request)

        async def run_locally(shard: HostedShard) -> state_pb2.WriteResponse:
            return await self._write(shard, request, scope)

        return await self._router.route(key_hash(request.user), scope, run_locally, request)

    async def read(self, request: state_pb2.ReadRequest, scope: Routing) -> state_pb2.ReadResponse:
        """Return the requested keys that exist."""
        user_state.check_read(request)
        return await self._query(request, partial(user_state.read, request), scope)

    async def scan(self, request: state_pb2.ScanRequest, scope: Routing) -> state_pb2.ScanResponse:
        """Return a page of a user's keys."""
        user_state.check_scan(request)
        return await self._query(request, partial(user_state.scan, request), scope)

    async def _query[Response: (state_pb2.ReadResponse, state_pb2.ScanResponse)](
        self, request: Query, query: Callable[[Reader], Response], scope: Routing
    ) -> Response:
        if request.stale and (stale := self._stale_read(request.user, query)) is not None:
            return stale

        async def run_locally(shard: HostedShard) -> Response:
            self.operations[request.user] += 1
            return await self._linearizable_read(shard, query, scope)

        return await self._router.route(key_hash(request.user), scope, run_locally, request)

    def send(self, request: state_pb2.ReadRequest | state_pb2.ScanRequest | state_pb2.WriteRequest) -> Awaitable[Any]:
        """Route and run a read, scan or write that originates in this worker, with a timeout of LOCAL_TIMEOUT_S."""
        scope = Routing(asyncio.get_running_loop().time() + LOCAL_TIMEOUT_S)
        if isinstance(request, state_pb2.WriteRequest):
            return self.write(request, scope)
        return self.read(request, scope) if isinstance(request, state_pb2.ReadRequest) else self.scan(request, scope)

    async def describe(self, request: state_pb2.DescribeUserRequest, scope: Routing) -> state_pb2.DescribeUserResponse:
        """Return a user's size, limits and shard."""
        user_state.check_user(request.user)

        async def run_locally(shard: HostedShard) -> state_pb2.DescribeUserResponse:
            response = await self._linearizable_read(shard, lambda reader: user_state.describe(request, reader), scope)
            response.keys_max, response.bytes_max = self._settings.user_keys_max, self._settings.user_bytes_max
            response.shard_id, response.key_hash = shard.shard_id, key_hash(request.user)
            return response

        return await self._router.route(key_hash(request.user), scope, run_locally, request)

    # Whole shards; `scope.is_forwarded` must be set, because these requests cannot be forwarded

    async def list_users(self, request: state_pb2.ListUsersRequest, scope: Routing) -> state_pb2.ListUsersResponse:
        """Return a page of users from the shard that contains `request.from_hash`."""

        async def run_locally(shard: HostedShard) -> state_pb2.ListUsersResponse:
            return await self._linearizable_read(
                shard, lambda reader: bulk.list_users(request, reader, shard.hi), scope
            )

        return await self._router.route(request.from_hash, scope, run_locally, None)

    async def export_users(
        self, from_hash: int, scope: Routing, send: Callable[[state_pb2.ExportUsersResponse], Awaitable[None]]
    ) -> None:
        """Send a snapshot of a shard from `from_hash` on, with every write acknowledged before this call."""

        def batches(snapshot: Reader, shard: HostedShard) -> Iterator[state_pb2.ExportUsersResponse]:
            def on_corruption(error: CorruptData) -> None:
                if shard.report_corruption(error):  # Another replica has the data, so nothing need be left out.
                    raise Reroute(_stopped_error(shard)) from error

            return ShardExport(snapshot, shard.hi, on_corruption).batches(from_hash)

        await self.send_snapshot(from_hash, scope, batches, send)

    async def send_snapshot[Result](
        self,
        from_hash: int,
        scope: Routing,
        batches: Callable[[Reader, HostedShard], Iterator[Result]],
        send: Callable[[Result], Awaitable[None]],
    ) -> None:
        """Snapshot the shard that contains `from_hash`, and `send` each item of `batches(snapshot, shard)`."""

        async def run_locally(shard: HostedShard) -> tuple[HostedShard, Reader]:
            return shard, await self._linearizable_read(shard, lambda reader: reader, scope)

        shard, reader = await self._router.route(from_hash, scope, run_locally, None)
        try:
            with _report_corruption(shard), reader.snapshot() as snapshot:
                for batch in batches(snapshot, shard):
                    if shard.reader is None:
                        raise _stopped_error(shard)
                    await send(batch)
        except Reroute as reroute:
            # Only the client can retry: it has to discard the batches that it has received.
            raise reroute.cause from None

    async def import_users(
        self,
        request: state_pb2.ImportUsersRequest,
        scope: Routing,
        prepare: Callable[[state_pb2.ImportUsersRequest], Awaitable[None]] | None = None,
    ) -> None:
        """Commit a batch of backup data to a shard that is being restored from that backup. `prepare` may change it."""

        async def run_locally(shard: HostedShard) -> None:
            if prepare:
                bulk.check_import(request, shard)
                await prepare(request)
            submitted = [shard.submit(payload) for payload in bulk.import_payloads(request, shard)]

            async def replicated() -> int:
                return await self._wait_for_min_in_sync(shard, max(await asyncio.gather(*submitted), default=0))

            await self._wait_applied(replicated(), scope)

        await self._router.route(request.from_hash, scope, run_locally, None)

    # Fast paths

    def _locate(self, user: str) -> HostedShard | Elsewhere:
        """Find the user's shard for a fast path. A restoring shard is hidden, so the router refuses the request."""
        shard = self._host.locate(key_hash(user))
        return shard if isinstance(shard, Elsewhere) or not shard.restoring_from else Elsewhere()

    def try_write(self, request: state_pb2.WriteRequest) -> Submitted | state_pb2.WriteResponse | None:
        """Submit a write if that needs no waiting. Raises the error if the write is certain to be rejected.

        Returns a future for the version, the original response for a duplicate, or None if the caller must use `write`.
        """
        user_state.check_write(request)
        shard = self._locate(request.user)
        if (
            isinstance(shard, Elsewhere)
            or not shard.is_serving
            or request.user in self._user_queues
            or self._is_below_min_in_sync(shard)
        ):
            return None
        try:
            outcome = self._try_submit(shard, request)
        except Reroute:
            return None
        return None if isinstance(outcome, Refuse) else outcome

    def try_read(self, request: state_pb2.ReadRequest) -> Answer[state_pb2.ReadResponse] | None:
        """Read without waiting, or return None if the caller must use `read`."""
        user_state.check_read(request)
        return self._try_query(request, partial(user_state.read, request), accepts_lease=request.accepts_lease)

    def try_scan(self, request: state_pb2.ScanRequest) -> Answer[state_pb2.ScanResponse] | None:
        """Scan without waiting, or return None if the caller must use `scan`."""
        user_state.check_scan(request)
        return self._try_query(request, partial(user_state.scan, request))

    def _try_query[Response: (state_pb2.ReadResponse, state_pb2.ScanResponse)](
        self, request: Query, query: Callable[[Reader], Response], *, accepts_lease: bool = False
    ) -> Answer[Response] | None:
        if request.stale and (stale := self._stale_read(request.user, query)) is not None:
            return Answer(stale)
        shard = self._locate(request.user)
        if isinstance(shard, Elsewhere) or not shard.is_serving or shard.reader is None:
            return None
        self.operations[request.user] += 1
        try:
            with _report_corruption(shard):
                response = query(shard.reader)
        except Reroute:
            return None
        if shard.may_read() if accepts_lease else shard.may_read_alone():
            return Answer(response)
        return Answer(response, asyncio.ensure_future(shard.barrier()))

    async def finish_write(
        self, submitted: Submitted, request: state_pb2.WriteRequest, scope: Routing
    ) -> state_pb2.WriteResponse:
        """Await a write from `try_write`, and retry it through `write` if the shard stopped serving."""
        try:
            return state_pb2.WriteResponse(version=await self._wait_applied(shield(submitted), scope))
        except Reroute as reroute:
            first = reroute.cause
        if isinstance(first, IndefiniteError) and not scope.is_idempotent:
            raise first
        try:
            return await self.write(request, scope)
        except CoordinatorError as error:
            if isinstance(first, IndefiniteError):
                raise combine_retry_errors(first, error) from None
            raise

    # Local reads

    def _stale_read[Response: (state_pb2.ReadResponse, state_pb2.ScanResponse)](
        self, user: str, query: Callable[[Reader], Response]
    ) -> Response | None:
        """Read this replica's applied rows and report their age. Returns None if it cannot serve stale reads."""
        shard = self._locate(user)
        if isinstance(shard, Elsewhere) or shard.reader is None or (age_s := shard.stale_age_s()) is None:
            return None
        try:
            with _report_corruption(shard):
                response = query(shard.reader)
        except Reroute:
            return None
        response.age_s = age_s
        return response

    async def _linearizable_read[Result](
        self, shard: HostedShard, query: Callable[[Reader], Result], scope: Routing
    ) -> Result:
        if not shard.may_read_alone():
            await self._barrier(shard, scope)
        if shard.reader is None:
            raise Reroute(_stopped_error(shard))
        with _report_corruption(shard):
            return query(shard.reader)

    async def _barrier(self, shard: HostedShard, scope: Routing) -> None:
        """Wait until the shard's replicas confirm that this is their primary. Raises Reroute or Expired."""
        try:
            async with asyncio.timeout_at(scope.deadline_s):
                await shard.barrier()
        except TimeoutError:
            message = f"timed out waiting for the replicas of shard {shard.shard_id} to confirm a read; try again"
            raise Expired(message) from None
        except CoordinatorError as error:
            # A barrier changes nothing, so its failure is always definite.
            raise Reroute(NotPrimary(f"shard {shard.shard_id} stopped serving: {error}")) from None

    # Local writes

    async def _write(
        self, shard: HostedShard, request: state_pb2.WriteRequest, scope: Routing
    ) -> state_pb2.WriteResponse:
        outcome = None if request.user in self._user_queues else self._try_submit(shard, request)
        is_repeated = False
        if outcome is None:
            queue = self._user_queues.setdefault(request.user, _UserQueue())
            if queue.waiting >= USER_QUEUE_MAX:
                raise self.admission.overloaded(f"{queue.waiting} writes of one user are waiting")
            queue.waiting += 1
            try:
                outcome, is_repeated = await self._submit_queued(queue, shard, request, scope)
            finally:
                queue.waiting -= 1
                if not queue.waiting:
                    del self._user_queues[request.user]
        if isinstance(outcome, Refuse):
            await self._barrier(shard, scope)  # Outside the user's queue, so that it delays no other write.
            raise outcome.error
        if isinstance(outcome, state_pb2.WriteResponse):
            if self._is_below_min_in_sync(shard):
                await self._wait_applied(self._wait_for_min_in_sync(shard, outcome.version), scope)
            return outcome
        version = await self._wait_applied(shield(outcome), scope)
        return state_pb2.WriteResponse(version=version, is_repeated=is_repeated)

    async def _submit_queued(
        self, queue: _UserQueue, shard: HostedShard, request: state_pb2.WriteRequest, scope: Routing
    ) -> tuple[Submitted | state_pb2.WriteResponse | Refuse, bool]:
        """Wait for the user's earlier writes, then submit. The flag is True for a duplicate of a pending write."""
        try:
            async with asyncio.timeout_at(scope.deadline_s):
                async with queue.lock:
                    return await self._submit_when_ready(shard, request)
        except TimeoutError:
            raise Expired("deadline exceeded while waiting for earlier writes of the same user") from None

    async def _submit_when_ready(
        self, shard: HostedShard, request: state_pb2.WriteRequest
    ) -> tuple[Submitted | state_pb2.WriteResponse | Refuse, bool]:
        while True:
            if not shard.is_serving or shard.reader is None:
                raise Reroute(_stopped_error(shard))
            with _report_corruption(shard):
                verdict = user_state.evaluate(request, shard.reader, self.overlay, self._settings)
            match verdict:
                case AlreadyPending(write):
                    return self._acknowledged(shard, self._submitted[write]), True
                case WaitFor(writes):
                    await asyncio.wait([self._submitted[write] for write in writes])
                case _:
                    outcome = self._try_submit(shard, request)
                    if outcome is not None:
                        return outcome, False

    def _try_submit(
        self, shard: HostedShard, request: state_pb2.WriteRequest
    ) -> Submitted | state_pb2.WriteResponse | Refuse | None:
        """Evaluate and submit a write in one step. Returns None if it must wait, and raises if it is rejected.

        A rejection that rests on applied rows is returned instead, if it needs a barrier like a read.
        """
        if shard.reader is None:
            return None
        with _report_corruption(shard):
            verdict = user_state.evaluate(request, shard.reader, self.overlay, self._settings)
        match verdict:
            case AlreadyApplied(version):
                return state_pb2.WriteResponse(version=version, is_repeated=True)
            case Refuse(error):
                if shard.may_read_alone():
                    raise error
                return verdict
            case AlreadyPending() | WaitFor():
                return None
            case Accept(_, write):
                self.check_writable(shard)
                if self.disk_levels and GENERATION_KEY not in verdict.rows:
                    if (is_large := space.is_large(verdict.rows)) or write.bytes_put:
                        self.check_space(shard, is_large=is_large)
                self._check_last_copy(shard, request.user, write.keys)
                if GENERATION_KEY in verdict.rows:
                    self.on_erasure(request.user, verdict.rows[GENERATION_KEY] or b"")
                self.overlay.add(write)
                submitted = self._submit(shard, write.user, verdict.payload, [write])
                submitted.add_done_callback(lambda _: self.on_write(write.user, write.keys))
                return self._acknowledged(shard, submitted)

    def submit_rows(
        self, shard: HostedShard, user: str, rows: dict[str, bytes | None], writes: Sequence[PendingWrite]
    ) -> Submitted:
        """Replicate rows for the code that manages a user's tasks (worker_agent/tasks/owner), without evaluating them.

        The caller has already evaluated `writes` and added them to `overlay`. Raises CoordinatorError if the shard's
        only in-sync replica is corrupt where the rows belong.
        """
        self._check_last_copy(shard, user, rows)
        return self._acknowledged(shard, self._submit(shard, user, user_state.encode_record(user, rows), writes))

    def pending_writes(self, user: str) -> list[Submitted]:
        """Return the futures of the user's writes that are submitted and not yet applied."""
        return [self._submitted[write] for write in self.overlay.of(user) if write in self._submitted]

    def check_writable(self, shard: HostedShard) -> None:
        """Raise TooFewReplicas or Overloaded if a shard may not accept new work."""
        if self._is_below_min_in_sync(shard):
            raise TooFewReplicas(
                f"shard {shard.shard_id} has {shard.in_sync_count} in-sync replicas, and writes need "
                f"{shard.min_in_sync} (state.min_in_sync); wait until it is repaired"
            )
        self.admission.check_write(shard.shard_id)

    def check_space(self, shard: HostedShard, *, is_large: bool = False) -> None:
        """Raise Overloaded if a shard's disks are too full for more data."""
        if self.disk_levels:
            space.check_space(self.disk_levels, shard.in_sync, shard.min_in_sync, is_large=is_large)

    def _check_last_copy(self, shard: HostedShard, user: str, keys: Collection[str]) -> None:
        """Raise CorruptData if this is the shard's only in-sync replica and the user's `keys` are unreadable.

        A log record that cannot be applied would block the shard.
        """
        if shard.in_sync_count < 2 and shard.reader is not None:
            with _report_corruption(shard):
                shard.reader.check_readable(user, keys)

    def _is_below_min_in_sync(self, shard: HostedShard) -> bool:
        return shard.in_sync_count < shard.min_in_sync

    def _acknowledged(self, shard: HostedShard, submitted: Submitted) -> Submitted:
        """Return a future that resolves once the write is on at least `min_in_sync` replicas."""
        if shard.min_in_sync < 2:
            return submitted

        acknowledged: Submitted = submitted.get_loop().create_future()

        def on_applied(applied: Submitted) -> None:
            if not applied.cancelled() and not applied.exception() and self._is_below_min_in_sync(shard):
                waiting = _detach(self._wait_for_min_in_sync(shard, applied.result()))
                waiting.add_done_callback(pass_on)
                acknowledged.add_done_callback(lambda _: waiting.cancel())
            else:
                pass_on(applied)

        def pass_on(done: Submitted) -> None:
            if done.cancelled() or acknowledged.cancelled():
                acknowledged.cancel()
            elif error := done.exception():
                acknowledged.set_exception(error)
                _retrieve_exception(acknowledged)
            else:
                acknowledged.set_result(done.result())

        submitted.add_done_callback(on_applied)
        return acknowledged

    async def _wait_for_min_in_sync(self, shard: HostedShard, version: int) -> int:
        """Wait until `min_in_sync` replicas are in sync, then return the locally applied `version`.

        Replicas may have left while the write was in flight. A new one receives the write before it counts as in sync.
        Raises OutcomeUnknown if the shard stops serving first, so that the write is retried on the next primary.
        """
        while self._is_below_min_in_sync(shard):
            if not shard.is_serving:
                raise OutcomeUnknown(f"shard {shard.shard_id} stopped serving before enough replicas had the write")
            await self._host.changed()
        return version

    def _submit(self, shard: HostedShard, user: str, payload: bytes, writes: Sequence[PendingWrite]) -> Submitted:
        loop = asyncio.get_running_loop()
        shard_id, size_bytes = shard.shard_id, len(payload)
        self.admission.begin_write(shard_id, size_bytes)
        submitted, number = shard.submit(payload), self.write_times.begin(loop.time())
        if not writes or min(writes[0].keys, default="") < BLOB_PREFIX:
            self.ordinary_write_at_s = loop.time()
        for write in writes:
            self._submitted[write] = submitted

        def on_done(future: Submitted) -> None:
            self.admission.end_write(shard_id, size_bytes)
            self.write_times.end(loop.time(), number)
            self.written_users.add(user)
            self.operations[user] += 1
            for write in writes:
                self.overlay.drop(write)
                del self._submitted[write]
                if write.needs_upkeep:
                    self.marked_users.add(write.user)
                    self.upkeep_due.set()
                if write.frees_space:
                    self.refusals.clear(write.user)
            _retrieve_exception(future)

        submitted.add_done_callback(on_done)
        return submitted

    async def _wait_applied(self, applied: Awaitable[int], scope: Routing) -> int:
        """Await the write's version. Raises Reroute if the shard stops serving, and TimedOut at the deadline."""
        try:
            async with asyncio.timeout_at(scope.deadline_s):
                return await applied
        except TimeoutError:
            raise TimedOut("deadline exceeded before the write was confirmed; it may still be applied") from None
        except (NotPrimary, IndefiniteError) as error:
            raise Reroute(error) from None


def _retrieve_exception(future: Submitted) -> None:
    """Retrieve a future's exception so that asyncio does not log it when the caller has gone."""
    if not future.cancelled():
        future.exception()


def _detach(work: Coroutine[Any, Any, int]) -> Submitted:
    """Start a task that does not have to be awaited."""
    task = asyncio.ensure_future(work)
    task.add_done_callback(_retrieve_exception)
    return task


class _UserQueue:
    """The queued writes of one user."""

    def __init__(self) -> None:
        self.lock = asyncio.Lock()
        self.waiting = 0


@contextmanager
def _report_corruption(shard: HostedShard) -> Iterator[None]:
    """Report corruption found in the block, and raise Reroute if the replica is abandoned as a result."""
    try:
        yield
    except CorruptData as error:
        if shard.report_corruption(error):
            raise Reroute(_stopped_error(shard)) from error
        raise


def _stopped_error(shard: HostedShard) -> NotPrimary:
    return NotPrimary(f"shard {shard.shard_id} stopped serving", shard_id=shard.shard_id)
