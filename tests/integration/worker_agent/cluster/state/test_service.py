"""The state service of a worker: what is answered here, what waits, what is passed on, and how sure every error is."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager

import pytest
from grpc import aio

from coordinator.api.v1 import cluster_pb2, replication_pb2, state_pb2, state_pb2_grpc
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import key_hash
from coordinator.common.model.errors import (
    CoordinatorError,
    CorruptData,
    Expired,
    InvalidRequest,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
    TooFewReplicas,
    VersionConflict,
)
from coordinator.common.rpc.channels import channel_options
from coordinator.common.rpc.errors import error_of, error_of_detail
from tests.support.fakes.state import FakeHost, FakeShard, FakeWorker, Rows, fake_workers
from tests.support.waiting import WAIT_S
from worker_agent.cluster.state import routing
from worker_agent.cluster.state.interface import Elsewhere, NodeAddress
from worker_agent.cluster.state.operations import NO_HINT, Operations, Unconfirmed
from worker_agent.cluster.state.pipeline import Pipeline
from worker_agent.cluster.state.routing import Routing, ShardHint, parse_shard_hint
from worker_agent.cluster.storage.interface import StateItem, StoreFull

ANN = "ann"
SOON_S = 0.05


def put(key: str, value: bytes = b"x", expected: int | None = None, request_id: str = "") -> state_pb2.WriteRequest:
    mutation = state_pb2.Mutation(key=key, put=value, expected_version=expected)
    return state_pb2.WriteRequest(user=ANN, mutations=[mutation], request_id=request_id)


def get(*keys: str, stale: bool = False) -> state_pb2.ReadRequest:
    return state_pb2.ReadRequest(user=ANN, keys=keys, stale=stale)


def scope(
    seconds: float = 5.0, *, is_idempotent: bool = True, hint: ShardHint = NO_HINT, forwarded: bool = False
) -> Routing:
    return Routing(asyncio.get_running_loop().time() + seconds, forwarded, hint, 100, is_idempotent)


@asynccontextmanager
async def one_worker(settings: StateSettings | None = None) -> AsyncIterator[tuple[FakeShard, FakeWorker]]:
    """A worker with one shard that has all users."""
    shard = FakeShard(Rows())
    async with fake_workers(FakeHost(shard), settings=settings) as [worker]:
        yield shard, worker


async def until(condition: object) -> None:
    """Gives the other tasks turns until the condition holds."""
    assert callable(condition)
    for _ in range(1_000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError("it never came to that")


# Reading


async def test_an_only_copy_answers_a_read_under_its_lease() -> None:
    async with one_worker() as (shard, worker):
        shard.in_sync_count = 1
        assert (await worker.core.write(put("a", b"1"), scope())).version == 1
        response = await worker.core.read(get("b", "a"), scope())
        assert [(item.key, item.value, item.version) for item in response.items] == [("a", b"1", 1)]
        assert shard.barriers == 0
        shard.has_lease = False
        await worker.core.read(get("a"), scope())
        assert shard.barriers == 1


async def test_read_waits_for_a_barrier_despite_its_leases() -> None:
    """Nothing is told before the replicas have confirmed, and writes go on meanwhile."""
    async with one_worker() as (shard, worker):
        shard.barrier_gate.clear()
        reading = asyncio.create_task(worker.core.read(get("a"), scope()))
        await until(lambda: shard.barriers == 1)
        await worker.core.write(put("a", b"new"), scope())
        assert not reading.done()
        shard.barrier_gate.set()
        assert [item.value for item in (await reading).items] == [b"new"]


async def test_a_read_whose_barrier_fails_is_read_again() -> None:
    """The fast path reads first and confirms afterwards, so it must discard what it has read."""
    async with one_worker() as (shard, worker):
        operations, operation = Operations(worker.core), state_pb2.Operation(read=get("a"))
        shard.barrier_error = NotPrimary("it was replaced")
        started = operations.start(operation, scope().deadline_s)
        assert isinstance(started, Unconfirmed)
        await asyncio.wait([started.barrier])
        shard.barrier_error = None
        shard.rows.apply(shard_payload("a", b"new"))
        outcome = await operations.confirm(started, operation, scope().deadline_s)
        assert [item.value for item in outcome.read.items] == [b"new"]


@pytest.mark.parametrize("option", ["stale", "accepts_lease"])
async def test_some_reads_stay_local(option: str) -> None:
    async with one_worker() as (_, worker):
        request = get("a")
        setattr(request, option, True)
        answer = worker.core.try_read(request)
        assert answer is not None
        assert answer.barrier is None


async def test_stale_read_reports_its_maximum_age() -> None:
    """Any replica answers a stale read from what it has, with its age; one with nothing to tell passes it on."""
    primary, replica = FakeShard(Rows()), FakeShard(Rows(), node_id="w2")
    async with fake_workers(FakeHost(primary), FakeHost(replica)) as [one, two]:
        replica.is_primary = replica.is_serving = False
        replica.primary, replica.age_s = one.place, 0.7
        assert (await two.core.read(get("a", stale=True), scope())).age_s == 0.7
        page = await two.core.scan(state_pb2.ScanRequest(user=ANN, stale=True), scope())
        assert page.age_s == 0.7
        assert one.asked == []
        replica.age_s = None
        assert (await two.core.read(get("a", stale=True), scope())).age_s == 0.0
        assert one.asked == ["read"]


class Damageable(Rows):
    """Rows of which one is corrupted on the disk."""

    def get(self, user: str, keys: Sequence[str]) -> list[StateItem]:
        if "bad" in keys:
            raise CorruptData("key 'bad' does not match its checksum")
        return super().get(user, keys)

    def check_readable(self, user: str, keys: Iterable[str]) -> None:
        if "bad" in keys:
            raise CorruptData("database disk image is malformed")


async def test_a_last_copy_takes_no_write_that_it_could_not_apply() -> None:
    """A key whose place on the disk is corrupted is refused before it is in the log; the shard serves the others on."""
    shard = FakeShard(Damageable())
    shard.in_sync_count = 1
    async with fake_workers(FakeHost(shard)) as [one]:
        with pytest.raises(CorruptData, match="malformed"):
            await one.core.write(put("bad", b"1"), scope())
        assert (await one.core.write(put("good", b"1"), scope())).version == 1


async def test_corruption_is_answered_by_another_copy() -> None:
    """A read, a batch and a condition that meet corruption go on at the next primary; of a last copy the caller
    hears."""
    good = Rows()
    primary, replica = FakeShard(Damageable()), FakeShard(good, node_id="w2")
    async with fake_workers(FakeHost(primary), FakeHost(replica)) as [one, two]:
        await two.core.write(put("bad", b"1"), scope())
        primary.primary = two.place
        for _ in range(2):
            primary.is_primary = primary.is_serving = True
            assert [item.value for item in (await one.core.read(get("bad"), scope())).items] == [b"1"]
        primary.is_primary = primary.is_serving = True
        assert one.core.try_read(get("bad")) is None
        primary.is_primary = primary.is_serving = True
        assert one.core.try_write(put("bad", b"2", expected=1)) is None
        primary.is_primary = primary.is_serving = True
        assert (await one.core.write(put("bad", b"2", expected=1), scope())).version == 2
        assert len(primary.damages) == 5
        assert set(two.asked) == {"read", "write"}
        primary.is_primary = primary.is_serving = True
        primary.in_sync_count = 1
        with pytest.raises(CorruptData, match="does not match"):
            await one.core.read(get("bad"), scope())
        assert list((await one.core.read(get("good"), scope())).items) == []


async def test_a_conflict_is_confirmed_like_a_read() -> None:
    """It tells what is applied. The user's other writes do not wait with it."""
    async with one_worker() as (shard, worker):
        await worker.core.write(put("a"), scope())
        shard.barrier_gate.clear()
        writing = asyncio.create_task(worker.core.write(put("a", b"2", expected=9), scope()))
        await until(lambda: shard.barriers == 1)
        assert (await worker.core.write(put("b"), scope())).version == 2
        assert not writing.done()
        shard.barrier_gate.set()
        with pytest.raises(VersionConflict):
            await writing


def shard_payload(key: str, value: bytes) -> bytes:
    effect = replication_pb2.Effect(key=key, value=value)
    return replication_pb2.Effects(user=ANN, effects=[effect]).SerializeToString()


# Writing


async def test_compare_and_set_waits_for_pending_writes_of_its_key() -> None:
    """While a write of the key is pending nothing is evaluated; then exactly one of two that expect its version
    wins."""
    async with one_worker() as (shard, worker):
        shard.is_held = True
        first = asyncio.create_task(worker.core.write(put("a"), scope()))
        await until(lambda: len(shard.submitted) == 1)
        rivals = [asyncio.create_task(worker.core.write(put("a", expected=1), scope())) for _ in range(2)]
        behind = asyncio.create_task(worker.core.write(put("b"), scope()))
        await asyncio.sleep(0)
        assert len(shard.submitted) == 1
        shard.is_held = False
        shard.apply_next()
        assert (await first).version == 1
        versions, conflicts = [], []
        for rival in rivals:
            try:
                versions.append((await rival).version)
            except VersionConflict as conflict:
                conflicts.append(conflict.found_version)
        assert versions == conflicts == [2]
        assert (await behind).version == 3


async def test_a_repeat_of_a_pending_request_has_the_same_outcome() -> None:
    """Two calls with one request id are one write with one version, also while the first is on its way."""
    async with one_worker() as (shard, worker):
        shard.is_held = True
        calls = [asyncio.create_task(worker.core.write(put("a", request_id="r1"), scope())) for _ in range(3)]
        await until(lambda: len(shard.submitted) == 1)
        await asyncio.sleep(0)
        shard.apply_next()
        responses = await asyncio.gather(*calls)
        assert [(one.version, one.is_repeated) for one in responses] == [(1, False), (1, True), (1, True)]
        assert (await worker.core.write(put("a", request_id="r1"), scope())).is_repeated
        assert shard.rows.sequence == 1


async def test_too_few_replicas_refuse_writes_but_serve_reads() -> None:
    """Below `min_in_sync` writes are refused, definitely, and reads are not."""
    async with one_worker() as (shard, worker):
        shard.min_in_sync = 2
        await worker.core.write(put("a", request_id="r1"), scope())
        shard.in_sync_count = 1
        with pytest.raises(TooFewReplicas, match="has 1 in-sync replicas, and writes need 2"):
            await worker.core.write(put("a"), scope())
        assert worker.core.try_write(put("a")) is None
        assert (await worker.core.read(get("a"), scope())).items


async def test_a_write_is_not_acknowledged_on_too_few_replicas() -> None:
    """One that was on its way when a replica left waits until another one has it too, and so does its repetition."""
    async with one_worker() as (shard, worker):
        shard.min_in_sync = 2
        shard.is_held = True
        calls = [asyncio.ensure_future(worker.core.write(put("a", request_id="r1"), scope())) for _ in range(2)]
        write = put("b")
        submitted = worker.core.try_write(write)
        assert isinstance(submitted, asyncio.Future)
        calls.append(asyncio.ensure_future(worker.core.finish_write(submitted, write, scope())))
        await until(lambda: len(shard.submitted) == 2)
        shard.in_sync_count = 1
        shard.apply_next()
        shard.apply_next()
        await asyncio.sleep(0)  # The applied writes begin to wait.
        tasks = asyncio.all_tasks()
        with pytest.raises(TimedOut, match="it may still be"):
            await worker.core.write(put("a", request_id="r1"), scope(SOON_S))
        assert asyncio.all_tasks() == tasks, "who has given up leaves nothing that waits"
        assert not any(call.done() for call in calls)
        assert (await worker.core.read(get("a"), scope())).items, "it is applied all the same"
        calls.append(asyncio.ensure_future(worker.core.write(put("a", request_id="r1"), scope())))
        await asyncio.sleep(0)
        shard.in_sync_count = 2
        worker.host.tell()
        assert [(await call).version for call in calls] == [2, 2, 1, 2]
        shard.is_held = True
        last = asyncio.ensure_future(worker.core.write(put("c"), scope(is_idempotent=False)))
        await until(lambda: shard.submitted)
        shard.in_sync_count = 1
        shard.apply_next()
        await worker.host.waits.wait()
        shard.stop_serving(NotPrimary("it is another one now"))
        worker.host.tell()
        with pytest.raises(OutcomeUnknown, match="stopped serving before enough replicas had the write"):
            await last


async def test_deadline_errors_distinguish_definite_from_indefinite() -> None:
    """What was submitted ends as TimedOut, what waited for its turn or for the shard as Expired, which is definite."""
    async with one_worker() as (shard, worker):
        shard.is_held = True
        with pytest.raises(TimedOut, match="it may still be"):
            await worker.core.write(put("a"), scope(SOON_S))
        with pytest.raises(Expired, match="waiting for earlier writes of the same user"):
            await worker.core.write(put("a", expected=1), scope(SOON_S))
        shard.has_lease = False
        shard.barrier_gate.clear()
        with pytest.raises(Expired, match="to confirm a read"):
            await worker.core.read(get("a"), scope(SOON_S))
        shard.is_serving = False
        with pytest.raises(NotPrimary, match=r"is not serving; .*shards show"):
            await worker.core.write(put("b"), scope(SOON_S))
        # What was submitted and given up is evaluated against all the same.
        shard.is_serving = shard.has_lease = True
        shard.barrier_gate.set()
        shard.apply_next()
        assert (await worker.core.read(get("a"), scope())).items[0].version == 1
        assert shard.rows.sequence == 1


# Changes of the primary


async def test_requests_are_held_during_a_handoff_and_then_forwarded() -> None:
    """Held while the shard hands off, requests go on at the new primary: the clients see a pause and no error."""
    rows = Rows()
    old, new = FakeShard(rows), FakeShard(rows, node_id="w2")
    hosts = FakeHost(old), FakeHost(new)
    async with fake_workers(*hosts) as [one, two]:
        await one.core.write(put("a"), scope())
        old.is_serving = new.is_serving = new.is_primary = False
        new.primary = one.place
        writing = asyncio.create_task(one.core.write(put("a", expected=1), scope(is_idempotent=False)))
        reading = asyncio.create_task(one.core.read(get("a"), scope()))
        await until(lambda: one.service.router.held == 2)
        # The old primary hears of the change first: what it passes on waits at the new one for its assignment.
        old.is_primary, old.primary, old.epoch = False, two.place, 2
        hosts[0].tell()
        await hosts[1].waits.wait()
        assert not writing.done()
        assert not reading.done()
        new.epoch, new.primary, new.is_primary, new.is_serving = 2, two.place, True, True
        hosts[1].tell()
        assert (await writing).version == 2
        assert (await reading).items
        assert one.service.router.held == 0
        assert one.service.router.forwarded == 2


async def test_request_forwarded_after_a_handoff_waits_for_the_next_epoch() -> None:
    """Before either has heard of the cutover, the old primary passes on and the new one holds it."""
    rows = Rows()
    old, new = FakeShard(rows), FakeShard(rows, node_id="w2")
    hosts = FakeHost(old), FakeHost(new)
    async with fake_workers(*hosts) as [one, two]:
        old.is_serving = old.is_primary = new.is_serving = new.is_primary = False
        old.has_handed_off, old.primary, new.primary = True, two.place, one.place
        writing = asyncio.create_task(one.core.write(put("a"), scope(is_idempotent=False)))
        await hosts[1].waits.wait()
        assert not writing.done()
        new.epoch, new.primary, new.is_primary, new.is_serving = 2, two.place, True, True
        hosts[1].tell()
        assert (await writing).version == 1


@asynccontextmanager
async def after_a_cutover() -> AsyncIterator[tuple[FakeShard, FakeWorker, FakeWorker]]:
    """A shard at its new primary; the worker that has handed off it, and that one."""
    rows = Rows()
    old, new = FakeShard(rows), FakeShard(rows, node_id="w2")
    async with fake_workers(FakeHost(old), FakeHost(new)) as [one, two]:
        old.is_serving, old.is_primary, old.has_handed_off, old.primary = False, False, True, two.place
        yield new, one, two


async def test_forwarding_stream_is_opened_in_advance(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stream to a successor begins before any request needs it, and carries all that were held."""
    is_open = asyncio.Event()

    def opened(operations: Operations) -> Pipeline:
        is_open.set()
        return Pipeline(operations)

    monkeypatch.setattr("worker_agent.cluster.state.service.Pipeline", opened)
    monkeypatch.setattr("coordinator.common.rpc.state.pipeline.CLOSE_TIMEOUT_S", 2 * WAIT_S)
    async with after_a_cutover() as (_, one, two):
        one.service.expect(two.address)
        await asyncio.wait_for(is_open.wait(), WAIT_S)
        responses = await asyncio.gather(*(one.core.write(put(f"{number}"), scope()) for number in range(50)))
        assert [response.version for response in responses] == list(range(1, 51))
        assert {response.answered_by for response in responses} == {two.address}
        await one.service.close()
        assert two.calls == [("Pipeline", "OK")]


@pytest.mark.parametrize("is_sender", [True, False])
async def test_forwarded_write_is_retryable_if_either_worker_stops(is_sender: bool) -> None:
    """Its outcome is unknown, which clients ask about again, whichever end of the stream goes."""
    async with after_a_cutover() as (shard, one, two):
        shard.is_held = True
        writing = asyncio.create_task(one.core.write(put("a", request_id="r1"), scope()))
        await shard.has_submitted.wait()
        await (one if is_sender else two).stop()
        with pytest.raises(OutcomeUnknown):
            await writing


async def test_unsent_forwarded_write_waits_for_a_new_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    """The successor's stream ends before the write is sent: it goes on where the shard is served next."""

    async def ends_at_once(*_: object) -> None:
        pass

    monkeypatch.setattr(Pipeline, "run", ends_at_once)
    async with after_a_cutover() as (_, one, _two):
        writing = asyncio.create_task(one.core.write(put("a"), scope(is_idempotent=False)))
        await asyncio.wait_for(one.host.waits.wait(), WAIT_S)
        one.host.shards[0].is_serving = True
        one.host.tell()
        assert (await writing).version == 1


async def test_describe_user_is_forwarded_with_the_epoch() -> None:
    """It has a call of its own, and waits like the others at a successor that does not know yet."""
    async with after_a_cutover() as (shard, one, two):
        shard.is_serving, shard.is_primary, shard.primary = False, False, one.place
        asking = asyncio.create_task(one.core.describe(state_pb2.DescribeUserRequest(user=ANN), scope()))
        await asyncio.wait_for(two.host.waits.wait(), WAIT_S)
        shard.is_serving = shard.is_primary = True
        two.host.tell()
        assert (await asking).answered_by == two.address


async def test_in_flight_write_is_retried_when_the_shard_stops() -> None:
    """A write that was in flight is tried again: always when it is definite, else only with a request id."""
    for error, request, expected in (
        (NotPrimary("stopped"), put("a"), None),
        (OutcomeUnknown("stopped"), put("a", request_id="r1"), None),
        (OutcomeUnknown("stopped"), put("a"), OutcomeUnknown),
    ):
        shard = FakeShard(Rows())
        host = FakeHost(shard)
        async with fake_workers(host) as [worker]:
            shard.is_held = True
            bounds = scope(is_idempotent=bool(request.request_id))
            writing = asyncio.create_task(worker.core.write(request, bounds))
            await until(lambda shard=shard: shard.submitted)
            shard.stop_serving(error)
            if expected is not None:
                with pytest.raises(expected):
                    await writing
                continue
            await host.waits.wait()
            shard.is_held, shard.is_serving, shard.is_primary = False, True, True
            host.tell()
            assert (await writing).version == 1


async def test_indefinite_write_stays_so_if_it_cannot_wait_for_its_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    """The shard serves again at once, but there is no room for the pause before the second try."""
    monkeypatch.setattr(routing, "HELD_MAX", 0)
    async with one_worker() as (shard, worker):
        shard.is_held = True
        writing = asyncio.create_task(worker.core.write(put("a", request_id="r1"), scope()))
        await shard.has_submitted.wait()
        shard.stop_serving(OutcomeUnknown("stopped"))
        shard.is_serving = shard.is_primary = True
        with pytest.raises(OutcomeUnknown, match="already waiting"):
            await writing


async def test_indefinite_write_never_ends_in_a_definite_error() -> None:
    """A write whose first try may have been applied does not end in a definite error because nobody could be asked."""
    shard = FakeShard(Rows())
    host = FakeHost(shard)
    async with fake_workers(host) as [worker]:
        shard.is_held = True
        writing = asyncio.create_task(worker.core.write(put("a", request_id="r1"), scope()))
        await until(lambda: shard.submitted)
        shard.stop_serving(OutcomeUnknown("stopped in the middle"))
        await host.waits.wait()
        host.shards.clear()
        host.tell()
        with pytest.raises(OutcomeUnknown, match="stopped in the middle; then: w1 does not serve"):
            await writing


@pytest.mark.parametrize(
    ("second", "expected"),
    [
        (StoreFull("no room"), OutcomeUnknown),
        (TooFewReplicas("one is left"), OutcomeUnknown),
        (TimedOut("late"), TimedOut),
        (VersionConflict("another one"), VersionConflict),
    ],
)
async def test_retry_error_does_not_hide_an_indefinite_first_attempt(
    second: CoordinatorError, expected: type[CoordinatorError]
) -> None:
    """What was sent when the disk became full may be applied once there is room, whatever its repetition is told."""
    for calls_execute in (False, True):
        async with one_worker() as (shard, worker):
            shard.is_held = True
            write = put("a", request_id="r1")
            bounds = scope(1.0 if expected is TimedOut else 5.0)  # Who is late is waited for until then.
            if calls_execute:
                submitted = worker.core.try_write(write)
                assert isinstance(submitted, asyncio.Future)
                writing = asyncio.ensure_future(worker.core.finish_write(submitted, write, bounds))
            else:
                writing = asyncio.ensure_future(worker.core.write(write, bounds))
            for number, error in enumerate((OutcomeUnknown("the disk became full"), second), 1):
                await until(lambda shard=shard: shard.submitted)
                shard.submitted.popleft()[1].set_exception(error)
                if number == 1:
                    await worker.host.waits.wait()
                    worker.host.tell()
            with pytest.raises(expected) as caught:
                await writing
            assert not caught.value.DEFINITE or expected is VersionConflict
            assert expected is not OutcomeUnknown or "became full; then: " in str(caught.value)


async def test_misrouted_request_is_forwarded_once() -> None:
    """A worker passes a request on to the primary that it knows; one that was passed on is answered with the place."""
    held, far = FakeShard(Rows(), node_id="w2"), FakeHost()
    async with fake_workers(far, FakeHost(held)) as [one, two]:
        far.elsewhere = Elsewhere(1, 3, two.place)
        assert (await one.core.write(put("a"), scope())).version == 1
        assert two.asked == ["write"]
        held.is_primary = held.is_serving = False
        held.primary, held.epoch = NodeAddress("w3", "127.0.0.1:9"), 4
        with pytest.raises(NotPrimary) as caught:
            await one.core.write(put("a"), scope())
        assert (caught.value.primary_id, caught.value.primary_address) == ("w3", "127.0.0.1:9")
        assert caught.value.shard_id == 1
        far.elsewhere = Elsewhere()
        with pytest.raises(NotPrimary, match="refresh the shard map"):
            await one.core.read(get("a"), scope())


async def test_wait_for_a_newer_assignment_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that is behind what the sender knows waits for its assignment, and for no longer than that takes."""
    monkeypatch.setattr(routing, "ASSIGNMENT_WAIT_S", SOON_S)
    shard = FakeShard(Rows())
    host = FakeHost(shard)
    async with fake_workers(host) as [worker]:
        shard.is_primary = shard.is_serving = False
        shard.primary = NodeAddress("w9", "127.0.0.1:9")
        ahead = scope(hint=ShardHint(1, 2), forwarded=True)
        with pytest.raises(NotPrimary, match="ask w9"):
            await worker.core.read(get("a"), ahead)
        host.waits.clear()
        reading = asyncio.create_task(worker.core.read(get("a"), ahead))
        await host.waits.wait()
        shard.epoch, shard.is_primary, shard.is_serving = 2, True, True
        host.tell()
        await reading


async def test_request_waits_for_the_successor_of_an_unreachable_primary(monkeypatch: pytest.MonkeyPatch) -> None:
    """When the primary cannot be reached the request waits a moment for its successor, then names who was asked."""
    monkeypatch.setattr(routing, "ASSIGNMENT_WAIT_S", SOON_S)
    shard = FakeShard(Rows())
    host = FakeHost(shard)
    async with fake_workers(host) as [worker]:
        shard.is_primary = shard.is_serving = False
        shard.primary = NodeAddress("w9", "127.0.0.1:9")
        with pytest.raises(NotPrimary, match=r"cannot connect to worker at \S+; it is w9, primary of shard 1"):
            await worker.core.read(get("a"), scope())
        monkeypatch.setattr(routing, "ASSIGNMENT_WAIT_S", 5.0)
        host.waits.clear()
        reading = asyncio.create_task(worker.core.read(get("a"), scope()))
        await host.waits.wait()
        shard.is_primary = shard.is_serving = True
        host.tell()
        await reading


async def test_a_worker_without_a_replica_does_not_wait_for_a_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its last known primary has restarted at another address, and no assignment will tell it so."""
    monkeypatch.setattr(routing, "ASSIGNMENT_WAIT_S", SOON_S)
    host = FakeHost()
    host.elsewhere = Elsewhere(1, 3, NodeAddress("w9", "127.0.0.1:9"))
    async with fake_workers(host) as [worker]:
        with pytest.raises(NotPrimary, match="it is w9, primary of shard 1"):
            await worker.core.read(get("a"), scope())
        assert not host.waits.is_set()


async def test_changes_of_other_shards_do_not_prolong_a_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """During a rebalancing they never stop, and the request would use up its time at the wrong worker."""
    monkeypatch.setattr(routing, "ASSIGNMENT_WAIT_S", SOON_S)
    host = FakeHost()

    async def keep_changing() -> None:
        while True:
            await host.waits.wait()
            host.tell()

    async with fake_workers(host) as [worker], asyncio.TaskGroup() as tasks:
        changing = tasks.create_task(keep_changing())
        forwarded = scope(forwarded=True)
        with pytest.raises(NotPrimary, match="refresh the shard map"):
            await worker.core.read(get("a"), forwarded)
        changing.cancel()
        assert asyncio.get_running_loop().time() < forwarded.deadline_s - SOON_S


async def test_a_stopping_worker_lets_its_waiting_requests_go() -> None:
    """It has left the cluster, so it would never learn who has its shards now."""
    shard = FakeShard(Rows())
    host = FakeHost(shard)
    async with fake_workers(host) as [worker]:
        shard.is_serving = False
        reading = asyncio.create_task(worker.core.read(get("a"), scope()))
        await host.waits.wait()
        await worker.service.close()
        with pytest.raises(NotPrimary, match="w1 is shutting down"):
            await reading
        with pytest.raises(NotPrimary, match="w1 is shutting down"):
            await worker.core.read(get("a"), scope())


async def test_waiting_requests_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """What waits is bounded in number and in bytes; the rest is refused, definitely, and may come again."""
    monkeypatch.setattr(routing, "HELD_MAX", 2)
    shard = FakeShard(Rows())
    host = FakeHost(shard)
    async with fake_workers(host) as [worker]:
        shard.is_serving = False
        waiting = [asyncio.create_task(worker.core.read(get("a"), scope())) for _ in range(2)]
        await until(lambda: worker.service.router.held == 2)
        with pytest.raises(Overloaded, match="2 requests are already waiting for shards on w1"):
            await worker.core.read(get("a"), scope())
        monkeypatch.setattr(routing, "HELD_MAX", 10)
        monkeypatch.setattr(routing, "HELD_BYTES_MAX", 250)
        with pytest.raises(Overloaded):
            await worker.core.read(get("a"), scope())
        shard.is_serving = True
        host.tell()
        await asyncio.gather(*waiting)
        assert (worker.service.router.held, worker.service.router.held_bytes) == (0, 0)


# Over gRPC


@pytest.fixture(params=[60.0, 0.0], ids=["idle", "busy"])
def time_slice(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start a batch in one go, or yield after each of its operations."""
    monkeypatch.setattr("worker_agent.cluster.state.load_shedding.TIME_SLICE_S", request.param)


@asynccontextmanager
async def stub_of(worker: FakeWorker) -> AsyncIterator[state_pb2_grpc.StateServiceAsyncStub]:
    async with aio.insecure_channel(worker.address, options=channel_options()) as channel:
        yield state_pb2_grpc.StateServiceStub(channel)


@pytest.mark.usefixtures("time_slice")
async def test_execute_gives_every_operation_an_outcome_of_its_own() -> None:
    """Operations run side by side, their writes are submitted together, and one that fails takes none with it."""
    async with one_worker() as (shard, worker), stub_of(worker) as stub:
        await worker.core.write(put("a"), scope())
        shard.is_held = True
        request = state_pb2.ExecuteRequest(
            operations=[
                state_pb2.Operation(write=put("b", b"1")),
                state_pb2.Operation(read=get("a", "b")),
                state_pb2.Operation(write=put("a", expected=7)),
                state_pb2.Operation(scan=state_pb2.ScanRequest(user=ANN)),
                state_pb2.Operation(write=put("c", b"1")),
                state_pb2.Operation(),
                state_pb2.Operation(read=state_pb2.ReadRequest(user="")),
            ]
        )
        calling = asyncio.ensure_future(_execute(stub, request))
        await shard.until_submitted(2)
        shard.apply_next()
        shard.apply_next()
        outcomes = (await calling).outcomes
        kinds = [outcome.WhichOneof("outcome") for outcome in outcomes]
        assert kinds == ["write", "read", "error", "scan", "write", "error", "error"]
        assert (outcomes[0].write.version, outcomes[4].write.version) == (2, 3)
        errors = [error_of_outcome(outcome) for outcome in outcomes if outcome.WhichOneof("outcome") == "error"]
        assert [type(error) for error in errors] == [VersionConflict, InvalidRequest, InvalidRequest]


async def _execute(
    stub: state_pb2_grpc.StateServiceAsyncStub, request: state_pb2.ExecuteRequest
) -> state_pb2.ExecuteResponse:
    return await stub.Execute(request, timeout=5)


def error_of_outcome(outcome: state_pb2.OperationOutcome) -> CoordinatorError:
    return error_of_detail(cluster_pb2.ErrorDetail.FromString(outcome.error))


@pytest.mark.usefixtures("time_slice")
async def test_execute_resumes_after_the_shard_stops_mid_batch() -> None:
    """Writes of a batch that were in flight when the shard stopped are done together once it serves again."""
    async with one_worker() as (shard, worker), stub_of(worker) as stub:
        shard.is_held = True
        operations = [state_pb2.Operation(write=put(f"k{number}", request_id=f"r{number}")) for number in range(3)]
        operations.append(state_pb2.Operation(write=put("unnamed")))
        calling = asyncio.ensure_future(_execute(stub, state_pb2.ExecuteRequest(operations=operations)))
        await shard.until_submitted(len(operations))
        shard.stop_serving(OutcomeUnknown("stopped in the middle"))
        await worker.host.waits.wait()
        await until(lambda: worker.service.router.held == 3)
        shard.is_held, shard.is_serving, shard.is_primary = False, True, True
        worker.host.tell()
        outcomes = (await calling).outcomes
        assert sorted(outcome.write.version for outcome in outcomes[:3]) == [1, 2, 3]
        assert isinstance(error_of_outcome(outcomes[3]), OutcomeUnknown)


async def test_execute_response_fits_the_message_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads that do not fit any more are refused, to be asked again; writes always have their answer."""
    monkeypatch.setattr("worker_agent.cluster.state.service.EXECUTE_BYTES_MAX", 1_000)
    async with one_worker() as (_, worker), stub_of(worker) as stub:
        await worker.core.write(put("a", b"x" * 600), scope())
        reads: list[state_pb2.ReadRequest] = []
        try_read = worker.core.try_read

        def counting(request: state_pb2.ReadRequest) -> state_pb2.ReadResponse | None:
            reads.append(request)
            return try_read(request)

        monkeypatch.setattr(worker.core, "try_read", counting)
        operations = [state_pb2.Operation(read=get("a"))] * 9 + [state_pb2.Operation(write=put("b"))]
        outcomes = (await _execute(stub, state_pb2.ExecuteRequest(operations=operations))).outcomes
        assert [outcome.WhichOneof("outcome") for outcome in outcomes] == ["read", *["error"] * 8, "write"]
        assert isinstance(error_of_outcome(outcomes[1]), Overloaded)
        assert len(reads) == 2, "what cannot be told is not read"
        for is_stale in (False, True):
            scan = state_pb2.ScanRequest(user=ANN, stale=is_stale)
            request = state_pb2.ExecuteRequest(operations=[state_pb2.Operation(scan=scan)] * 9)
            outcomes = (await _execute(stub, request)).outcomes
            assert [outcome.WhichOneof("outcome") for outcome in outcomes] == ["scan", *["error"] * 8]


@pytest.mark.full
async def test_expired_call_is_answered_before_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call that cannot start is answered before its deadline, so that the caller knows that it had no effect."""
    monkeypatch.setattr(
        "worker_agent.cluster.state.operations.RESPONSE_RESERVE_S", 0.8
    )  # Outlasts a stall of the test.
    async with one_worker() as (shard, worker), stub_of(worker) as stub:
        shard.is_serving = False
        with pytest.raises(aio.AioRpcError) as caught:
            await stub.Write(put("a"), timeout=8.0)
        error = error_of(caught.value, worker.address)
        assert isinstance(error, NotPrimary)
        assert error.DEFINITE


async def test_a_user_is_described_with_its_limits_and_its_shard() -> None:
    """DescribeUser has the user's keys and bytes, what it may keep, its shard and its hash."""
    async with one_worker() as (_, worker), stub_of(worker) as stub:
        await stub.Write(put("name", b"Ann"))
        response = await stub.DescribeUser(state_pb2.DescribeUserRequest(user=ANN))
        assert (response.keys, response.bytes) == (1, 7)
        assert (response.keys_max, response.bytes_max) == (10_000, 2 << 30)
        assert (response.shard_id, response.key_hash) == (1, key_hash(ANN))


def test_metadata_reads_back() -> None:
    """What is known of a shard travels as metadata; what cannot be read is nothing known."""
    assert parse_shard_hint("7:3") == ShardHint(7, 3)
    assert parse_shard_hint("seven") == parse_shard_hint("7:") == ShardHint()
