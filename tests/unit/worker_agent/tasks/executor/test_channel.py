"""The channel between the executor and a handler process, tested against a peer that writes raw frames."""

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any, NamedTuple, get_args

import pytest
from msgspec.msgpack import decode, encode

from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.runtime.loop_budget import SLICE_ITEMS
from worker_agent.common.protocol.channel import CALL, NOTE, RAISE, RETURN, ChannelClosed, RuntimeChannel, resolved
from worker_agent.common.protocol.commands import Command
from worker_agent.common.protocol.requests import Now, ReadState, Request, Response, RuntimeRequest


class Peer(NamedTuple):
    channel: RuntimeChannel
    served: list[object]
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, kind: int, number: int, *bodies: object) -> None:
        frame = encode([(kind, each, 0, False, encode(body)) for each, body in enumerate(bodies, number)])
        self.writer.write(len(frame).to_bytes(4) + frame)

    async def receive(self) -> Any:
        *head, body = decode(await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4))))[0]
        return [*head, body if head[-1] else decode(body)]


@pytest.fixture
async def peer() -> AsyncIterator[Peer]:
    served: list[object] = []

    async def serve(key: int, request: object) -> Response:
        served.append(request)
        return Response("\udcff" if request == ReadState("binary") else repr(request))

    def serve_at_once(key: int, request: object) -> asyncio.Future[Any] | None:
        return resolved(served.append(request)) if isinstance(request, Now) else None  # type: ignore[func-returns-value]

    ours, theirs = socket.socketpair()
    channel = RuntimeChannel(RuntimeRequest, serve, serve_at_once)
    await channel.loop.create_connection(lambda: channel, sock=ours)
    peer = Peer(channel, served, *await asyncio.open_connection(sock=theirs))
    yield peer
    peer.writer.close()
    await channel.run()


def test_every_request_is_served_by_one_end() -> None:
    """A request that is missing from both unions would pass mypy and then be refused."""
    served = [*get_args(RuntimeRequest), *get_args(Command)]
    assert sorted(served, key=repr) == sorted(Request.__subclasses__(), key=repr)


async def test_a_call_keeps_its_wire_format(peer: Peer) -> None:
    reply = peer.channel.call(ReadState("key"), 7)
    assert await peer.receive() == [CALL, 0, 7, False, ["ReadState", "key", False, 0]]
    peer.send(RETURN, 0, "value")
    assert await reply == "value"


async def test_undecodable_text_travels_as_json(peer: Peer) -> None:
    """State that is not UTF-8 has lone surrogates, which MessagePack cannot carry."""
    peer.send(CALL, 0, ReadState("binary"))
    assert await peer.receive() == [RETURN, 0, 0, True, b'"\\udcff"']


async def test_a_call_without_a_task_overtakes_no_other(peer: Peer) -> None:
    peer.send(CALL, 0, *(requests := [Now(), ReadState("a"), Now()]))
    await peer.receive()
    while len(peer.served) < len(requests):
        await peer.receive()
    assert peer.served == requests


@pytest.mark.parametrize("body", [["__init__"], ["Ping"], ["ReadState"], ["ReadState", 1], ["ReadState", "a", "b"]])
async def test_an_invalid_call_is_refused(peer: Peer, body: list[object]) -> None:
    """The caller gets an error, and the connection stays usable."""
    peer.send(CALL, 0, body)
    assert (await peer.receive())[:2] == [RAISE, 0]
    peer.send(CALL, 1, ["ReadState", "a"])
    assert await peer.receive() == [RETURN, 1, 0, False, "ReadState(key='a', is_fresh=False, transaction=0)"]


@pytest.mark.parametrize(
    ("kind", "value", "error"),
    [(RETURN, [], ChannelClosed), (RAISE, [], ChannelClosed), (RAISE, ["RefusalReason", ""], CoordinatorError)],
)
async def test_an_invalid_reply_fails_its_call(peer: Peer, kind: int, value: object, error: type[Exception]) -> None:
    """The caller neither gets a value of the wrong type nor waits forever."""
    reply = peer.channel.call(ReadState("key"))
    peer.send(kind, 0, value)
    with pytest.raises(error):
        await reply


@pytest.mark.parametrize("value", ["key", 7, 0.5])
async def test_a_subclass_travels_as_its_builtin_type(peer: Peer, value: object) -> None:
    """NumPy's strings and floats are such subclasses."""
    subclass = type("Subclass", (type(value),), {})
    reply = peer.channel.call(ReadState(subclass(value)), 7)
    assert await peer.receive() == [CALL, 0, 7, False, ["ReadState", value, False, 0]]
    peer.send(RETURN, 0, "value")
    await reply


async def test_an_argument_that_is_not_data_is_refused(peer: Peer) -> None:
    key: Any = object()
    with pytest.raises(InvalidRequest, match="object has no JSON form"):
        await peer.channel.call(ReadState(key), 7)


@pytest.mark.parametrize("per_frame", [1, 100])
async def test_a_burst_is_served_in_order_over_several_iterations(per_frame: int) -> None:
    """The calls that arrive just before the other end closes are served too."""
    served = []

    def serve_at_once(key, request):
        served.append(int(request.key))
        return resolved(None)

    ours, theirs = socket.socketpair()
    channel = RuntimeChannel(RuntimeRequest, None, serve_at_once, burst_max=8)
    await channel.loop.create_connection(lambda: channel, sock=ours)
    with theirs:
        for start in range(0, 100, per_frame):
            numbers = range(start, start + per_frame)
            frame = encode([(NOTE, each, 0, False, encode(ReadState(str(each)))) for each in numbers])
            theirs.sendall(len(frame).to_bytes(4) + frame)
    while not channel.is_closed:
        count_before = len(served)
        await asyncio.sleep(0)
        assert len(served) - count_before <= 8
    assert served == list(range(100))


async def test_a_burst_is_served_although_a_reply_finds_the_other_end_closed() -> None:
    """A handler's last message before it dies may record a step."""
    served = []

    def serve_at_once(key, request):
        served.append(int(request.key))
        return resolved(None)

    channel = RuntimeChannel(RuntimeRequest, None, serve_at_once, burst_max=8)
    channel.on_frame(encode([(NOTE, each, 0, False, encode(ReadState(str(each)))) for each in range(100)]))
    channel.connection_lost(BrokenPipeError())
    assert served == list(range(100))


async def test_the_end_of_a_connection_cancels_many_calls_over_several_iterations() -> None:
    """A handler that dies may have awaited thousands of children."""
    waits = []

    def serve_at_once(key, request):
        waits.append(asyncio.Future())
        return waits[-1]

    channel = RuntimeChannel(RuntimeRequest, None, serve_at_once)
    channel.on_frame(encode([(CALL, each, 0, False, encode(Now())) for each in range(2 * SLICE_ITEMS)]))
    channel.abort()
    assert sum(each.cancelled() for each in waits) == SLICE_ITEMS
    await asyncio.sleep(0)
    assert all(each.cancelled() for each in waits)
