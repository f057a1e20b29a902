"""The channel between the executor and a handler process, tested against a peer that writes raw frames."""

import asyncio
import json
import socket
from collections.abc import AsyncIterator
from typing import Any, NamedTuple, get_args

import pytest

from coordinator.common.model.errors import CoordinatorError
from worker_agent.sdk.runtime import ReadState, Request, Response, RuntimeRequest
from worker_agent.tasks.executor.channel import Channel, ChannelClosed, RequestDecoder
from worker_agent.tasks.executor.commands import Command


class Peer(NamedTuple):
    channel: Channel
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, *message: object) -> None:
        frame = json.dumps([message]).encode()
        self.writer.write(len(frame).to_bytes(4) + frame)

    async def receive(self) -> Any:
        return json.loads(await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4))))[0]


@pytest.fixture
async def peer() -> AsyncIterator[Peer]:
    async def serve(method: str, arguments: list[Any]) -> Response:
        return Response(repr(RequestDecoder[RuntimeRequest](RuntimeRequest).decode(method, arguments)))

    ours, theirs = [await asyncio.open_connection(sock=end) for end in socket.socketpair()]
    peer = Peer(Channel(*ours, serve), *theirs)
    running = asyncio.create_task(peer.channel.run())
    yield peer
    peer.writer.close()
    await running


def test_every_request_is_served_by_one_end() -> None:
    """A request that is missing from both unions would pass mypy and then be refused."""
    served = [*get_args(RuntimeRequest), *get_args(Command)]
    assert sorted(served, key=repr) == sorted(Request.__subclasses__(), key=repr)


async def test_a_call_keeps_its_wire_format_and_undecodable_text(peer: Peer) -> None:
    """State that is not UTF-8 travels as lone surrogates, which validation must not refuse."""
    reply = peer.channel.call(ReadState("key"), 7)
    assert await peer.receive() == [0, "read_state", [7, "key", False]]
    peer.send(0, "return", "\udcff")
    assert await reply == "\udcff"


@pytest.mark.parametrize(
    ("method", "arguments"),
    [("__init__", []), ("ping", []), ("read_state", []), ("read_state", [1]), ("read_state", ["a", "b"])],
)
async def test_an_invalid_call_is_refused(peer: Peer, method: str, arguments: list[object]) -> None:
    """The caller gets an error, and the connection stays usable."""
    peer.send(0, method, arguments)
    assert (await peer.receive())[:2] == [0, "raise"]
    peer.send(1, "read_state", ["a"])
    assert await peer.receive() == [1, "return", "ReadState(key='a', is_fresh=False)"]


@pytest.mark.parametrize(
    ("kind", "value", "error"),
    [("return", [], ChannelClosed), ("raise", [], ChannelClosed), ("raise", ["RefusalReason", ""], CoordinatorError)],
)
async def test_an_invalid_reply_fails_its_call(peer: Peer, kind: str, value: object, error: type[Exception]) -> None:
    """The caller neither gets a value of the wrong type nor waits forever."""
    reply = peer.channel.call(ReadState("key"))
    peer.send(0, kind, value)
    with pytest.raises(error):
        await reply
