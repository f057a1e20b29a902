"""Pipelines: one stream carries all operations to a worker, none blocks another, and failures are classified."""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager

import grpc
import pytest

from coordinator.api.v1 import state_pb2
from coordinator.common.model.errors import (
    CoordinatorError,
    IndefiniteError,
    InvalidRequest,
    NotPrimary,
    OutcomeUnknown,
    TimedOut,
    Unreachable,
)
from coordinator.common.rpc import workers
from coordinator.common.rpc.loop_thread import LoopThread
from coordinator.common.rpc.retry import may_retry
from coordinator.common.rpc.send_window import PART_BYTES, UNREAD_MAX, SendWindow
from coordinator.common.rpc.state.pipeline import OPERATION_BYTES_MAX, Pipeline
from coordinator.common.rpc.workers import WorkerLinks
from tests.support.dials import refusing_server
from tests.support.fakes.cluster import one_shard
from tests.support.fakes.state import FakeShard, FakeWorker, fake_workers
from tests.support.waiting import WAIT_S, wait_until

USERS = itertools.count()


def write(value: bytes = b"1", user: str = "") -> state_pb2.Operation:
    """Return a write, by default for a new user so that it waits for no other write."""
    mutation = state_pb2.Mutation(key="a", put=value)
    return state_pb2.Operation(write=state_pb2.WriteRequest(user=user or f"u{next(USERS)}", mutations=[mutation]))


def read(user: str) -> state_pb2.Operation:
    return state_pb2.Operation(read=state_pb2.ReadRequest(user=user, keys=["a"]))


@asynccontextmanager
async def pipeline() -> AsyncIterator[tuple[FakeShard, FakeWorker, Pipeline]]:
    async with fake_workers(one_shard()) as [worker]:
        links = WorkerLinks(None)
        link = await links.connect(worker.address, 5.0)
        try:
            yield worker.host.shards[0], worker, link.pipeline
        finally:
            await links.close()


async def error_of(answer: Awaitable[object]) -> CoordinatorError:
    with pytest.raises(CoordinatorError) as caught:
        await answer
    return caught.value


async def test_no_operation_waits_for_another() -> None:
    """A read is answered while an earlier write still waits for its disks; errors are per operation."""
    async with pipeline() as (shard, _, client):
        shard.rows.apply(b"")
        shard.is_held = True
        writing = client.ask(write(), 5.0, 1, 1)
        assert (await client.ask(read("nobody"), 5.0, 1, 1)) == state_pb2.ReadResponse()
        assert isinstance(await error_of(client.ask(state_pb2.Operation(), 5.0, 0, 0)), InvalidRequest)
        assert not writing.done()
        shard.apply_next()
        assert await writing == state_pb2.WriteResponse(version=2)


async def test_operations_are_batched_while_the_worker_is_slow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Operations for a worker that is not reading are batched into a few messages, and all are answered."""
    monkeypatch.setattr("worker_agent.cluster.state.pipeline.IN_FLIGHT_MAX", 1)
    async with pipeline() as (shard, _worker, client), pipeline() as (_, _, other):
        await client.ask(read("nobody"), 5.0, 1, 1)
        shard.is_held = True
        answers = [client.ask(write(), 60.0, 1, 1)]
        await shard.has_submitted.wait()
        for _ in range(50):
            answers.append(client.ask(read("nobody"), 60.0, 1, 1))
            await other.ask(read("nobody"), 5.0, 1, 1)  # Enough time to send it as its own message.
        shard.apply_next()
        await asyncio.gather(*answers)
        assert client._stream is not None
        assert client._stream._outgoing._sent_part <= 2 + UNREAD_MAX


async def test_unanswered_messages_do_not_block_the_next_one() -> None:
    """Messages that the worker has read do not block the next one, however many are unanswered."""
    async with pipeline() as (shard, _worker, client), asyncio.timeout(WAIT_S):
        shard.is_held = True
        writes = []
        for _ in range(5 * UNREAD_MAX):
            shard.has_submitted.clear()
            writes.append(client.ask(write(), 60.0, 1, 1))
            await shard.has_submitted.wait()
        for _ in writes:
            shard.apply_next()
        await asyncio.gather(*writes)


async def test_window_waits_for_acks_but_sends_its_own_immediately() -> None:
    """While the window is full, parts wait but acks are still sent."""
    window: SendWindow[state_pb2.Item] = SendWindow()
    item = state_pb2.Item(key="a")
    for _ in range(UNREAD_MAX):
        window.put(item)
        assert await window.take() == [item]
        window.number_part()
    window.put(item)
    window.note_read(UNREAD_MAX)
    assert (await window.take(), window.take_ack()) == ([], UNREAD_MAX)
    window.put(item)
    window.record_ack(1)
    assert await window.take() == [item, item]


async def test_write_is_retried_when_its_shard_serves_again() -> None:
    """A write submitted when the shard stopped is retried once it serves again, as a unary call would be."""
    async with pipeline() as (shard, worker, client):
        shard.is_held = True
        operation = write()
        operation.write.request_id = "r"
        writing = client.ask(operation, 5.0, 1, 1)
        await shard.has_submitted.wait()
        shard.stop_serving(OutcomeUnknown("stopped in the middle"))
        await worker.host.waits.wait()
        shard.is_held, shard.is_serving, shard.is_primary = False, True, True
        worker.host.tell()
        assert await writing == state_pb2.WriteResponse(version=1)


async def test_broken_stream_makes_only_sent_operations_indefinite() -> None:
    """A sent operation has an unknown outcome; one that was never sent fails definitely."""
    async with pipeline() as (shard, worker, client):
        shard.is_held = True
        sent = client.ask(write(), 5.0, 1, 1)
        await shard.has_submitted.wait()
        await worker.stop()
        assert isinstance(await error_of(sent), OutcomeUnknown)
        assert isinstance(await error_of(client.ask(write(), 5.0, 1, 1)), Unreachable)


async def test_worker_death_gives_a_retryable_error(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a write fails with the connection, gRPC loses the cause; the error must still be retryable."""
    said = IndefiniteError("Internal error from Core")
    monkeypatch.setattr("coordinator.common.rpc.state.pipeline.error_of", lambda failure, address: said)
    async with pipeline() as (shard, worker, client):
        shard.is_held = True
        sent = client.ask(write(), 5.0, 1, 1)
        await shard.has_submitted.wait()
        await worker.stop()
        error = await error_of(sent)
        assert may_retry(error)
        assert not error.DEFINITE


async def test_cancelled_operation_is_not_sent() -> None:
    """An operation cancelled before it is sent never reaches the worker."""
    async with pipeline() as (_, worker, client):
        client.ask(write(), 5.0, 1, 1).cancel()
        assert await client.ask(read("nobody"), 5.0, 1, 1) == state_pb2.ReadResponse()
        assert worker.asked == ["read"]


async def test_unanswered_operation_times_out() -> None:
    """An unanswered operation raises TimedOut, a cancelled one is forgotten, and the others continue."""
    async with pipeline() as (shard, _, client):
        shard.is_held = True
        given_up, late = client.ask(write(), 5.0, 1, 1), client.ask(write(), 1.0, 1, 1)
        await shard.has_submitted.wait()
        given_up.cancel()
        assert isinstance(await error_of(late), TimedOut)
        assert len(shard.submitted) == 2
        shard.is_held = False
        shard.apply_next()
        shard.apply_next()
        assert await client.ask(write(), 5.0, 1, 1) == state_pb2.WriteResponse(version=3)


async def test_unexpected_exception_fails_only_one_operation(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A bug in the worker fails one operation with an error id that is also logged; the stream continues."""
    async with pipeline() as (shard, worker, client):

        def broken(request: state_pb2.WriteRequest) -> None:
            raise KeyError("secret")

        with monkeypatch.context() as patch, caplog.at_level(logging.ERROR):
            patch.setattr(worker.core, "try_write", broken)
            error = await error_of(client.ask(write(), 5.0, 1, 1))
        assert str(error).startswith("internal error ")
        assert str(error).split()[2].rstrip(";") in caplog.text
        assert not error.DEFINITE
        shard.rows.apply(b"")
        assert await client.ask(write(), 5.0, 1, 1) == state_pb2.WriteResponse(version=2)


async def test_exception_in_the_stream_writer_unblocks_callers(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The stream ends, so that waiting callers can retry on a new one."""
    async with pipeline() as (_, _worker, client):
        assert await client.ask(read("nobody"), 5.0, 1, 1) == state_pb2.ReadResponse()

        async def broken(request: state_pb2.PipelineRequest) -> None:
            raise KeyError("unexpected")

        assert client._stream is not None
        monkeypatch.setattr(client._stream._call, "write", broken)
        assert isinstance(await error_of(client.ask(read("nobody"), 5.0, 1, 1)), OutcomeUnknown)
        assert "bug in the stream" in caplog.text
        assert await client.ask(read("nobody"), 5.0, 1, 1) == state_pb2.ReadResponse()


async def test_stopping_worker_finishes_in_flight_operations() -> None:
    """A clean stop finishes operations in flight and refuses later ones with a definite error."""
    async with pipeline() as (shard, worker, client):
        shard.is_held = True
        writing = client.ask(write(), 5.0, 1, 1)
        await shard.has_submitted.wait()
        stream = client._stream  # The pipeline drops it once it has ended.
        assert stream is not None
        closing = asyncio.create_task(worker.service.close())
        asyncio.get_running_loop().call_soon(shard.apply_next)
        assert await writing == state_pb2.WriteResponse(version=1)
        await closing
        await asyncio.wait([stream.task])
        assert isinstance(await error_of(client.ask(write(), 5.0, 1, 1)), NotPrimary)


async def test_clean_stop_leaves_no_unknown_outcomes() -> None:
    """Every operation sent while a worker stops either completes or fails definitely."""
    async with pipeline() as (shard, worker, client):
        answers = [client.ask(write(), 5.0, 1, 1) for _ in range(100)]
        await asyncio.wait(answers, return_when=asyncio.FIRST_COMPLETED)
        closing = asyncio.create_task(worker.service.close())
        while not closing.done():
            answers.append(client.ask(write(), 5.0, 1, 1))
            await asyncio.sleep(0)
        outcomes = await asyncio.gather(*answers, return_exceptions=True)
        done = [outcome for outcome in outcomes if isinstance(outcome, state_pb2.WriteResponse)]
        errors = [outcome for outcome in outcomes if isinstance(outcome, CoordinatorError)]
        assert len(done) == shard.rows.sequence
        assert len(done) + len(errors) == len(answers)
        assert all(error.DEFINITE for error in errors), {type(error) for error in errors}


async def test_oversized_operation_fails_alone() -> None:
    """It is refused before it is sent: gRPC would end the stream."""
    async with pipeline() as (shard, _, client):
        shard.is_held = True
        writing = client.ask(write(), 5.0, 1, 1)
        await shard.has_submitted.wait()
        with pytest.raises(InvalidRequest, match="bytes exceeds the limit of"):
            client.ask(write(bytes(OPERATION_BYTES_MAX)), 5.0, 1, 1)
        shard.apply_next()
        assert await writing == state_pb2.WriteResponse(version=1)


async def test_timed_out_operations_are_not_started(monkeypatch: pytest.MonkeyPatch) -> None:
    """A busy worker does not start operations whose callers timed out, except those already on the wire."""
    monkeypatch.setattr("worker_agent.cluster.state.pipeline.IN_FLIGHT_MAX", 1)
    async with pipeline() as (shard, _, client):
        shard.is_held = True
        first = client.ask(write(), 5.0, 1, 1)
        await shard.has_submitted.wait()
        late = [client.ask(write(bytes(100_000)), 0.1, 1, 1) for _ in range(50)]
        assert all(isinstance(error, TimedOut) for error in await asyncio.gather(*late, return_exceptions=True))
        assert isinstance(await error_of(client.ask(write(), 0.1, 1, 1)), TimedOut)
        shard.is_held = False
        shard.apply_next()
        assert await first == state_pb2.WriteResponse(version=1)
        await client.ask(write(), 5.0, 1, 1)
        assert shard.rows.sequence <= 15, "a part of 4 MiB was read, the rest of the 5 MB was on the wire"


async def test_timed_out_write_frees_its_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    """When a write times out, the worker reports it and takes the next operation."""
    monkeypatch.setattr("worker_agent.cluster.state.pipeline.IN_FLIGHT_MAX", 1)
    async with pipeline() as (shard, _, client):
        shard.is_held = True
        with monkeypatch.context() as patch:  # The worker's deadline is far ahead of the client's.
            patch.setattr("worker_agent.cluster.state.operations.CALL_TIMEOUT_S", 1.0)
            stuck = client.ask(write(), 30.0, 1, 1)
            await shard.has_submitted.wait()
        assert await client.ask(read("nobody"), 5.0, 1, 1) == state_pb2.ReadResponse()
        assert "before the write was confirmed" in str(await error_of(stuck))


async def test_pending_operations_fail_when_the_client_is_closed() -> None:
    """Pending operations fail on close, even those just submitted, and are not retried."""
    async with pipeline() as (shard, _, client):
        shard.is_held = True
        waiting = client.ask(write(), 5.0, 1, 1)
        await shard.has_submitted.wait()
        await client.close()
        assert "was closed" in str(await error_of(waiting))
        client._stream = None
        hardly_begun = client.ask(write(), 5.0, 1, 1)
        await client.close()
        assert isinstance(await error_of(hardly_begun), Unreachable)


@pytest.mark.parametrize("runs_by_itself", [True, False])
async def test_closed_client_leaks_no_events_to_other_loops(runs_by_itself: bool) -> None:
    """gRPC delivers a closed loop's late events to another loop in the process, which prints a traceback for each."""
    problems: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: problems.append(context))
    async with fake_workers(one_shard()) as [worker]:

        async def ask(links: WorkerLinks) -> None:
            link = await links.connect(worker.address, 5.0)
            await link.pipeline.ask(write(), 5.0, 1, 1)

        async def client() -> None:
            links = WorkerLinks(None)
            await ask(links)
            await links.close()

        def client_without_a_loop() -> None:
            links = WorkerLinks(None)
            thread = LoopThread("client", links.close)
            thread.run(ask(links))
            thread.close()

        for _ in range(50):
            one = (asyncio.run, client()) if runs_by_itself else (client_without_a_loop,)
            await asyncio.gather(asyncio.to_thread(*one), asyncio.to_thread(client_without_a_loop))
    assert problems == []


@pytest.mark.parametrize("is_ever_told", [True, False])
async def test_closing_waits_for_the_end_of_the_last_write(is_ever_told: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The last write may complete after the call, via another loop's thread; close waits for it, with a timeout."""
    async with pipeline() as (_, _worker, client):
        await client.ask(read("nobody"), 5.0, 1, 1)
        assert client._stream is not None
        call, loop = client._stream._call, asyncio.get_running_loop()
        done_writing, is_told, is_heard = call.done_writing, asyncio.Event(), asyncio.Event()

        async def told_late() -> None:
            await done_writing()
            await call.code()
            if is_ever_told:
                loop.call_later(0.05, is_told.set)
            await is_told.wait()
            is_heard.set()

        if is_ever_told:  # Wait for the event, not for the timeout.
            monkeypatch.setattr("coordinator.common.rpc.state.pipeline.CLOSE_TIMEOUT_S", 2 * WAIT_S)
        monkeypatch.setattr(call, "done_writing", told_late)
        await client.close()
        assert is_heard.is_set() == is_ever_told


async def test_worker_limits_concurrent_operations(monkeypatch: pytest.MonkeyPatch) -> None:
    """The worker limits its concurrent operations and eventually answers all of them."""
    monkeypatch.setattr("worker_agent.cluster.state.pipeline.IN_FLIGHT_MAX", 3)
    async with pipeline() as (shard, worker, client):
        shard.is_held = True
        answers = [client.ask(write(), 5.0, 1, 1) for _ in range(20)]
        most = 0
        while not all(answer.done() for answer in answers):
            await asyncio.sleep(0)
            most = max(most, len(shard.submitted))
            if shard.submitted:
                shard.apply_next()
        expected = [state_pb2.WriteResponse(version=version) for version in range(1, 21)]
        assert [await answer for answer in answers] == expected
        assert 0 < most <= 3
        assert len(worker.asked) == 20


async def test_queued_messages_are_batched_up_to_the_part_size() -> None:
    """Queued items are batched up to the part size, a larger item goes alone, and `end` stops sending."""
    window: SendWindow[state_pb2.Item] = SendWindow()
    small = state_pb2.Item(key="a", value=b"x")
    large = state_pb2.Item(key="b", value=bytes(PART_BYTES))
    for item in (small, small, large, small):
        window.put(item)
    assert window.bytes == 3 * small.ByteSize() + large.ByteSize()
    assert [await window.take() for _ in range(3)] == [[small, small], [large], [small]]
    assert window.bytes == 0
    window.put(small)
    window.end()
    window.put(large)
    assert await window.take() is None
    assert window.rest() == [small]


async def test_streaming_connection_has_no_idle_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Output may be followed for days on a connection with no other calls."""
    monkeypatch.setattr(workers, "IDLE_S", 0.0)
    links = WorkerLinks(None)
    followed, used, new = (f"127.0.0.1:{port}" for port in (1, 2, 3))
    links.expect(followed)
    links._links[followed].streams = 1
    for address in (used, new):
        await asyncio.sleep(0.001)
        links.expect(address)
    assert list(links._links) == [followed, new]
    await links.close()


@pytest.mark.full
@pytest.mark.parametrize("found_by", ["connect", "call"])
async def test_a_dead_worker_is_not_redialled_forever(found_by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers, "FAILED_IDLE_S", 0.05)
    links = WorkerLinks(None)
    async with fake_workers(one_shard()) as [worker]:
        link = await links.connect(worker.address, 5.0)
        await asyncio.sleep(0.1)  # A sweep finds the link working.
    async with asyncio.timeout(WAIT_S):
        await link.channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
        if found_by == "call":
            link.pipeline.open()
        else:
            with pytest.raises(Unreachable):
                await links.connect(worker.address, 5.0)
    await asyncio.to_thread(wait_until, lambda: worker.address not in links._links, "the channel is closed")
    async with refusing_server(worker.address) as (_, wait_until_dials_stop):
        await wait_until_dials_stop()
    await links.close()
