"""Calls over a link, to another worker and to the worker itself."""

import asyncio
import socket
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.msgpack import encode

from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.api.v1.state_pb2 import Item
from coordinator.api.v1.task_pb2 import GetTaskRequest, GetTaskResponse, TaskInfo
from coordinator.api.v1.task_pb2_grpc import TaskServiceServicer, add_TaskServiceServicer_to_server
from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    NotPrimary,
    OutcomeUnknown,
    TimedOut,
    Unreachable,
)
from coordinator.common.rpc.channels import MESSAGE_BYTES_MAX
from coordinator.common.runtime.background import start_eagerly
from coordinator.common.runtime.ticks import Activity
from tests.support.link import peer_port
from tests.support.waiting import WAIT_S
from worker_agent.base.link import calls, client, relay
from worker_agent.base.link.calls import MESSAGE, OPEN, PIECE, WINDOW_BYTES, Call
from worker_agent.base.link.client import Links
from worker_agent.base.link.server import LinkServer
from worker_agent.cluster.telemetry import speed

GET, FOLLOW = METHODS = [f"/coordinator.v1.TaskService/{name}" for name in ("GetTask", "FollowTasks")]
MEBIBYTE = Item(value=bytes(1 << 20))


class Service(TaskServiceServicer):
    """`GetTask` echoes the id, unless that says what else to do. `FollowTasks` only writes."""

    def __init__(self) -> None:
        self.written = 0
        self.hanging, self.cancelled = asyncio.Event(), asyncio.Event()

    async def GetTask(self, request: GetTaskRequest, context: Any) -> GetTaskResponse:
        if request.id == "moved":
            raise NotPrimary("moved", "w2", "w2:7301", 7)
        if request.id == "bug":
            raise KeyError("secret")
        if request.id == "hang":
            self.hanging.set()
            try:
                await asyncio.Event().wait()
            finally:
                self.cancelled.set()
        return GetTaskResponse(task=TaskInfo(id=request.id))

    async def FollowTasks(self, requests: Any, context: Any) -> None:  # type: ignore[override]
        while True:
            await context.write(MEBIBYTE)
            self.written += 1


class Pair(NamedTuple):
    service: Service
    server: LinkServer
    links: Links
    address: str

    def get(self, task_id: str, timeout_s: float | None = None) -> Call:
        return self.links.call(self.address, GET, GetTaskResponse.FromString, GetTaskRequest(id=task_id), timeout_s)


@pytest.fixture(params=["remote", "own"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[Pair]:
    service, links = Service(), Links(None, METHODS)  # type: ignore[abstract]
    async with peer_port(add_TaskServiceServicer_to_server, service, METHODS) as (address, server):
        if request.param == "own":
            links.set_own(address, server)
        yield Pair(service, server, links, address)
        await links.close()


only_remote = partial(pytest.mark.parametrize, "pair", ["remote"], indirect=True)()
only_own = partial(pytest.mark.parametrize, "pair", ["own"], indirect=True)()


@only_remote
async def test_concurrent_calls_of_any_size(pair: Pair) -> None:
    """The small ones do not wait for the large ones, and a large one that is cancelled damages no other."""
    await pair.get("connect")
    cancelled = pair.get("c" * (12 << 20))
    await asyncio.sleep(0)
    ids = ["a" * (MESSAGE_BYTES_MAX - 100), "b" * (calls.PIECE_BYTES + 1), "small"]
    replies = [asyncio.ensure_future(pair.get(each)) for each in ids]
    cancelled.cancel()
    assert (await asyncio.wait(replies, return_when=asyncio.FIRST_COMPLETED))[0] == {replies[2]}
    assert [each.task.id for each in await asyncio.gather(*replies)] == ids
    with pytest.raises(InvalidRequest, match="send less"):
        await pair.get("a" * MESSAGE_BYTES_MAX)


@only_own
@pytest.mark.parametrize("size_bytes", [1, MESSAGE_BYTES_MAX - 100])
async def test_a_worker_answers_itself_without_a_pass_through_the_loop(pair: Pair, size_bytes: int) -> None:
    call = pair.get("a" * size_bytes)
    assert call.is_ended
    assert len((await call).task.id) == size_bytes


@only_own
async def test_ending_a_workers_own_link_ends_both_sides_of_its_calls(pair: Pair) -> None:
    """The next call gets a new link."""
    call = pair.get("hang")
    call.link.abort()
    with pytest.raises(OutcomeUnknown, match="ended before the answer"):
        await call
    await pair.service.cancelled.wait()
    assert not pair.server.links
    assert (await pair.get("again")).task.id == "again"


async def test_a_declined_message_holds_back_those_after_it() -> None:
    """An error of the function reaches the reader, and leaves the call open too."""
    call = Call(calls.Link("peer"), 1, bytes.decode)
    taken = []

    def take(message: str) -> bool:
        if message == "bad":
            raise KeyError(message)
        if message != "slow":
            taken.append(message)
        return message != "slow"

    reading = start_eagerly(call.deliver_until_declined(take))
    for message in (b"a", b"slow", b"b"):
        call.on_data(message)
    assert taken == ["a"]
    assert await reading == "slow"

    reading = start_eagerly(call.deliver_until_declined(take))
    call.on_data(b"bad")
    with pytest.raises(KeyError):
        await reading

    reading = start_eagerly(call.deliver_until_declined(take))
    call.on_data(b"c")
    call.on_ended(None)
    assert await reading is None
    assert taken == ["a", "b", "c"]


async def test_errors_keep_their_type_and_a_bug_its_secret(pair: Pair) -> None:
    with pytest.raises(NotPrimary) as moved:
        await pair.get("moved")
    assert (moved.value.primary_address, moved.value.shard_id) == ("w2:7301", 7)
    with pytest.raises(CoordinatorError, match=r"^internal error \w+; search"):
        await pair.get("bug")
    with pytest.raises(InvalidRequest, match="does not serve"):
        await pair.links.call(pair.address, "/other", bytes)


async def test_a_timeout_cancels_the_handler(pair: Pair) -> None:
    await pair.get("connect")
    with pytest.raises(TimedOut):
        await pair.get("hang", 0.05)
    await pair.service.cancelled.wait()


@only_remote
async def test_probes_time_the_disk_and_the_link(pair: Pair, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that is out pads its pings. A peer that refuses the connection has no time."""
    monkeypatch.setattr(speed, "INTERVAL_S", 0.01)

    async def peers() -> list[str]:
        return [pair.address, "127.0.0.1:1"]

    probes = speed.SpeedProbes(tmp_path, pair.links, Activity(), slow_s=0.1, peers=peers, is_out=lambda: True)
    probing = asyncio.create_task(probes.run())
    metrics = NodeMetrics()
    while not (metrics.sync_ms and metrics.round_trips_ms) and not probing.done():
        await asyncio.sleep(0.01)
        probes.fill(metrics)
    probing.cancel()
    await asyncio.wait([probing])
    assert list(metrics.round_trips_ms) == [pair.address]


async def test_a_slow_reader_holds_up_only_its_own_writer(pair: Pair) -> None:
    stream = pair.links.call(pair.address, FOLLOW, Item.FromString)
    for _ in range(100):
        await pair.get("other")
    assert pair.service.written == WINDOW_BYTES >> 20
    for _ in range(20):
        assert await anext(stream) == MEBIBYTE


async def test_a_request_that_arrives_during_a_stop_does_not_prolong_it(pair: Pair) -> None:
    running = pair.get("hang")
    late = pair.links.call(pair.address, GET, GetTaskResponse.FromString)
    await pair.get("after both have opened")
    stopping = asyncio.create_task(pair.server.stop(0.1))
    await asyncio.sleep(0)
    late.send(GetTaskRequest(id="hang"))
    await asyncio.wait_for(stopping, WAIT_S)
    for call in (running, late):
        with pytest.raises(OutcomeUnknown):
            await call


@only_remote
async def test_an_error_is_definite_only_if_nothing_was_sent(pair: Pair) -> None:
    call = pair.get("hang")
    await pair.service.hanging.wait()
    await pair.server.stop(0)
    with pytest.raises(OutcomeUnknown):
        await call
    while not call.link.is_closed:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    with pytest.raises(Unreachable, match=f"peer port {pair.server.address}"):
        await pair.get("again")


@only_remote
async def test_a_slow_dial_is_no_broken_link(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A search for detours would ask a busy peer for further handshakes."""
    find_peer_port = pair.links.find_peer_port

    async def find_slowly(address: str) -> str:
        await asyncio.sleep(0.5)
        assert not pair.links.broken
        return await find_peer_port(address)

    monkeypatch.setattr(client, "ANSWER_CHECK_S", 0.01)
    monkeypatch.setattr(pair.links, "find_peer_port", find_slowly)
    assert (await pair.get("slow", WAIT_S)).task.id == "slow"


@only_remote
@pytest.mark.parametrize("stays_in_map", [False, True])
async def test_a_worker_that_refuses_gets_a_detour_only_if_it_stays_in_the_map(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, stays_in_map: bool
) -> None:
    """Usually it is dead. But a firewall can refuse too."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        refusing = f"127.0.0.1:{unused.getsockname()[1]}"
        workers = {pair.address, refusing}
        monkeypatch.setattr(relay, "FAILOVER_S", 0.5)
        relays = relay.Relays(pair.links, AsyncMock(return_value=workers), Mock(), is_instance=True)
        with pytest.raises(Unreachable):
            await pair.links.ping(refusing)
        probe = AsyncMock(return_value=False)
        monkeypatch.setattr(pair.links, "probe", probe)
        await asyncio.sleep(0.1)
        if not stays_in_map:
            workers.remove(refusing)
        await asyncio.sleep(1)
        await relays.close()
    has_tried_detour = any(len(each.args) == 2 for each in probe.call_args_list)
    assert has_tried_detour == stays_in_map


@only_remote
async def test_a_silent_peer_is_dropped(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PING_S", 0.01)
    reader, writer = await asyncio.open_connection(*split_address(pair.server.address))
    assert await reader.read()  # Pings, and then the end.
    writer.close()


@only_remote
@pytest.mark.parametrize(
    "frames",
    [
        [b"\xc1"],
        [encode([(OPEN, 1, b"no opening")])],
        [encode([(PIECE, 1, bytes(1 << 20))])] * 17,
        [encode([(OPEN, 1, encode((FOLLOW, None, [])))]), *[encode([(MESSAGE, 1, bytes(1 << 20))])] * 5],
        [encode([(OPEN, each, encode((FOLLOW, None, []))), (MESSAGE, each, bytes(3 << 20))]) for each in range(1, 50)],
        [encode([(OPEN, each, encode(("/other", None, []))) for each in range(10_000)])],
        [bytes(calls.FRAME_BYTES_MAX + 1)],
    ],
    ids=["no frame", "no call", "endless message", "beyond the window", "many windows", "many messages", "large frame"],
)
async def test_a_peer_that_breaks_the_protocol_loses_only_its_link(pair: Pair, frames: list[bytes]) -> None:
    reader, writer = await asyncio.open_connection(*split_address(pair.server.address))
    writer.writelines(len(each).to_bytes(4) + each for each in frames)
    async with asyncio.timeout(calls.PING_S):
        await asyncio.gather(reader.read(), return_exceptions=True)
    writer.close()
    assert (await pair.get("other")).task.id == "other"
