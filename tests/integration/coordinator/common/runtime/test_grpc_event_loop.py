"""gRPC's notifications do not pile up on a busy daemon's event loop, which would stop all its calls for seconds."""

import asyncio
import socket
from collections.abc import Callable

import pytest
from grpc import aio

from coordinator.common.runtime.entry_point import new_event_loop
from tests.support.waiting import WAIT_S

event_loop = pytest.importorskip("coordinator.common.runtime.grpc.event_loop", reason="needs uvloop")


def test_one_call_reads_all_notifications() -> None:
    source, sink = socket.socketpair()
    with source, sink:
        source.setblocking(False)
        sink.sendall(bytes(300))
        read = bytearray()
        event_loop.call_for_each_byte(source, lambda: read.extend(source.recv(1)))
        assert len(read) == 300


def test_another_loop_may_take_the_notifications() -> None:
    source, sink = socket.socketpair()
    with source, sink:
        source.setblocking(False)
        event_loop.call_for_each_byte(source, lambda: pytest.fail("nothing waits"))


def test_a_daemons_loop_recognizes_grpc(monkeypatch: pytest.MonkeyPatch) -> None:
    """This fails if a release of gRPC changes how it notifies the loop. Check then whether the loop is still needed."""
    was_notified = asyncio.Event()
    call_for_each_byte = event_loop.call_for_each_byte

    def observe(source: socket.socket, read_byte: Callable[[], None]) -> None:
        was_notified.set()
        call_for_each_byte(source, read_byte)

    async def call() -> None:
        server = aio.server()
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        async with aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            missing: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/no/method")
            # Another loop of this process may take a notification first.
            while not was_notified.is_set():
                with pytest.raises(aio.AioRpcError, match="UNIMPLEMENTED"):
                    await missing(b"")
        await server.stop(None)

    monkeypatch.setattr(event_loop, "call_for_each_byte", observe)
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        runner.run(asyncio.wait_for(call(), WAIT_S))
