"""The limits of every HTTP port, on real sockets. Deadlines are shortened, and the port holds 16 connections."""

from __future__ import annotations

import asyncio
import gzip
import os
import random
import select
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import pytest
from aiohttp import web

from coordinator.common.config.addresses import split_address
from coordinator.common.model.errors import Overloaded
from coordinator.common.runtime.http import connection as http_connection
from coordinator.common.runtime.http import listener as http_listener
from coordinator.common.runtime.http.listener import PUBLIC_PORT, HttpListener, admit_caller, hold_refusal
from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.common.tls.provision import ensure
from tests.support.waiting import WAIT_S, eventually

CONNECTIONS_MAX = 16
BODY_BYTES_MAX = 100_000
LARGE_BYTES = 32 << 20
"""More than the kernel's buffers hold."""
FUZZ_ROUNDS = int(os.environ.get("FUZZ_ROUNDS", "200"))
Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def request(path: str = "/echo", caller: str = "", body: bytes = b"", header: str = "X: y") -> bytes:
    """Return a POST request."""
    head = f"POST {path} HTTP/1.1\r\nHost: a\r\nCaller: {caller}\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n"
    return head.encode() + body


CHUNKED = b"POST /echo HTTP/1.1\r\nHost: a\r\nCaller: ann\r\nTransfer-Encoding: chunked\r\n\r\n"


class Port(AsyncExitStack):
    """A listener whose routes trust the Caller header."""

    address = ""
    waiting = 0
    client_tls: ssl.SSLContext | None = None

    async def start(self, tls: ssl.SSLContext | None = None, stop_timeout_s: float = 0.01) -> None:
        self.refusals: list[str] = []
        self.may_answer = asyncio.Event()
        application = web.Application(client_max_size=BODY_BYTES_MAX)
        application.router.add_post("/{action}", self._handle)
        self.listener = HttpListener(
            application, PUBLIC_PORT, lambda *each: self.refusals.append(each[2]), stop_timeout_s, tls
        )
        self.address = await self.listener.start("127.0.0.1:0")
        self.push_async_callback(self.listener.close)

    async def send(self, data: bytes = b"") -> Stream:
        reader, writer = await asyncio.open_connection(*split_address(self.address), ssl=self.client_tls)
        # Keep the writer itself: newer versions of Python close the connection when it is collected.
        self.callback(lambda: writer.transport.abort())
        writer.write(data)
        return reader, writer

    async def ask(self, data: bytes) -> bytes:
        """Return the response to a request."""
        return await next_response(await self.send(data))

    async def open_requests(self, path: str, count: int, *, caller: str = "") -> list[Stream]:
        """Send requests that stay open, one after the other. By default, each has a caller of its own."""
        streams = []
        for _ in range(count):
            number = self.waiting + 1
            streams.append(await self.send(request(path, caller or f"user{number}")))
            await eventually("the request is open", lambda number=number: self.waiting == number)  # type: ignore[misc]
        return streams

    async def refused(self, reason: str) -> None:
        await eventually(reason, lambda: any(reason in each for each in self.refusals))

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        try:
            if caller := request.headers.get("Caller"):
                admit_caller(request, caller, is_end_user=caller == "limited")
        except Overloaded:
            return web.Response(status=429, text="no bytes.")
        if request.path == "/wait":
            self.waiting += 1
            await self.may_answer.wait()
        if request.path == "/hold":
            self.waiting += 1
            await hold_refusal(request, 10 * WAIT_S)
            return web.Response(status=429, text="no bytes.")
        if request.path == "/ignore":
            return web.Response(status=401, text="no bytes.")
        if request.path == "/large":
            return web.Response(body=bytes(LARGE_BYTES))
        if request.path == "/stream":
            await (response := web.StreamResponse()).prepare(request)
            while True:
                await response.write(bytes(1 << 20))
        return web.Response(text=f"{len(await request.read())} bytes.")


@pytest.fixture
async def port(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Port]:
    monkeypatch.setattr(http_listener, "open_file_limit", lambda: CONNECTIONS_MAX / PUBLIC_PORT.kept_share)
    async with Port() as running:
        await running.start()
        yield running


async def closed(stream: Stream) -> bytes:
    """Wait until the server closes a connection, and return what it sent."""
    with suppress(ConnectionError):
        return await asyncio.wait_for(stream[0].read(), WAIT_S)
    return b""


async def next_response(stream: Stream) -> bytes:
    """Return the next response."""
    return await asyncio.wait_for(stream[0].readuntil(b"bytes."), WAIT_S)


@pytest.mark.parametrize(
    ("deadline", "data", "reason"),
    [
        ("HEAD_S", b"", "no request"),
        ("HEAD_S", request()[:-2], "no request"),
        ("HEAD_S", request(caller="ann") + b"POST", "no complete headers"),
        ("BODY_S", request(caller="ann", body=b"abc")[:-1], "no complete body"),
        ("BODY_S", CHUNKED + b"1\r\na\r\n", "no complete body"),
        ("BODY_S", request(body=bytes(50_000)), "no complete body"),  # An anonymous caller's large body is not read.
        ("WRITE_S", request("/stream", "ann"), "not read"),
        ("IDLE_S", request(caller="ann"), ""),
    ],
    ids=range(8),
)
async def test_every_phase_has_a_deadline(
    port: Port, monkeypatch: pytest.MonkeyPatch, deadline: str, data: bytes, reason: str
) -> None:
    """A client that stalls is disconnected."""
    monkeypatch.setattr(http_connection, deadline, 0.1)
    stream = await port.send(data)
    if reason:
        await port.refused(reason)
    await closed(stream)


async def test_a_response_resumes_when_the_client_reads(port: Port) -> None:
    """The handler writes until the buffers are full, and the client reads more than they hold."""
    reader, _writer = await port.send(request("/stream", "ann"))
    for _ in range(32):
        await asyncio.wait_for(reader.readexactly(1 << 20), WAIT_S)
    assert not port.refusals


async def test_a_tls_handshake_counts_and_has_a_deadline(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """Unfinished handshakes displace each other, and the rest time out."""
    await port.start(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    streams = [await port.send(b"\x16\x03\x01") for _ in range(CONNECTIONS_MAX + 1)]
    await closed(streams[0])
    monkeypatch.setattr(http_connection, "HEAD_S", 0.05)
    await closed(await port.send(b"\x16\x03\x01"))
    assert {"too many connections", "no request within 0.05 s"} == set(port.refusals)


async def test_sizes_are_limited_and_nothing_is_decompressed(port: Port) -> None:
    """Large headers get 431 and large bodies 413. A handler sees a compressed body as it was sent."""
    headers = "\r\n".join(f"X-{index}: {'a' * 8_000}" for index in range(5))
    assert b" 431 " in await (await port.send(request(header=headers)))[0].readline()
    for data in (request(caller="ann", body=bytes(4 << 20)), CHUNKED + b"400000\r\n" + bytes(4 << 20)):
        assert b" 413 " in await (await port.send(data))[0].readline()
    body = gzip.compress(bytes(1 << 20))
    assert (await port.ask(request(body=body, header="Content-Encoding: gzip"))).endswith(b"\n%d bytes." % len(body))


async def test_callers_share_a_connection_with_anonymous_ones(port: Port) -> None:
    """Pipelined requests are answered in order, however they are split. A proxy then needs no new connection."""
    data = request(caller="ann", body=b"\r\n\r\n") + request(body=b"ab") + request()
    data += request(caller="bob", body=b"a", header="Connection: close")
    for size in (1, 3, len(data)):
        stream = await port.send()
        for start in range(0, len(data), size):
            stream[1].write(data[start : start + size])
            await asyncio.sleep(0)
        responses = (await closed(stream)).split(b"HTTP/1.1 ")[1:]
        assert [each[-8:] for each in responses] == [b"4 bytes.", b"2 bytes.", b"0 bytes.", b"1 bytes."]


async def test_a_refusal_keeps_its_connection_during_a_flood(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """The budget is then used up, and a handler that does not wait for the body must not overtake it."""
    monkeypatch.setattr("coordinator.common.runtime.loop_budget.BUDGET_S", 0.000_2)
    streams = [await port.send() for _ in range(CONNECTIONS_MAX // 2)]
    for _ in range(20):
        for _reader, writer in streams:
            writer.write(request("/ignore", body=b"{}"))
        for stream in streams:
            assert b"Connection: close" not in await next_response(stream)


async def test_an_anonymous_request_inherits_nothing_from_the_one_before(port: Port) -> None:
    """Its large body is not read, and so nothing in that body can be taken for a request."""
    hidden = request("/wait", "mallory")
    body = bytes(http_connection.ANONYMOUS_BODY_BYTES_MAX + 1) + hidden
    stream = await port.send(request(caller="ann") + request("/ignore", body=body))
    _, refusal = (await closed(stream)).split(b"HTTP/1.1 ")[1:]
    assert b"Connection: close" in refusal
    assert port.waiting == 0


async def test_idle_anonymous_connections_give_way_without_an_audit_record(port: Port) -> None:
    """Every browser that has loaded a page leaves some behind."""
    streams = []
    for _ in range(CONNECTIONS_MAX):
        streams.append(await port.send(request()))
        await next_response(streams[-1])
    assert await closed(streams[0]) == b""
    assert not port.refusals


@pytest.mark.parametrize("data", [b"", request("/wait"), request(caller="mallory")], ids=["idle", "served", "kept"])
async def test_a_full_port_lets_new_callers_in(port: Port, monkeypatch: pytest.MonkeyPatch, data: bytes) -> None:
    """Whoever fills the port loses their own connections, and another caller's open request survives."""
    monkeypatch.setattr(http_listener, "LAST_REQUEST_S", 0)
    (other,) = await port.open_requests("/wait", 1)
    flood = []
    for _ in range(3 * CONNECTIONS_MAX):
        flood.append(await port.send(data))
        await asyncio.sleep(0.001)
    await closed(flood[0])
    assert b" 200 " in await port.ask(request(caller="bob"))
    port.may_answer.set()
    assert b" 200 " in await next_response(other)


async def test_a_full_port_never_closes_an_admitted_request(port: Port) -> None:
    """Newcomers get a refusal that they can read, a health check is served, and room that comes free is used again."""
    admitted = await port.open_requests("/wait", CONNECTIONS_MAX)
    for _ in range(3 * CONNECTIONS_MAX):
        await port.send()
    for _ in range(2 * CONNECTIONS_MAX):
        assert b" 429 " in await closed(await port.send(request(caller="late", header="Connection: close")))
    assert b" 200 " in await port.ask(request())

    port.may_answer.set()
    for stream in admitted:
        assert b" 200 " in await next_response(stream)
        stream[1].write_eof()
        await closed(stream)
    assert b" 200 " in await port.ask(request(caller="late"))


async def test_a_full_port_closes_an_idle_connection_before_it_ends_a_hold(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Of each kind, the oldest goes first. A held refusal is answered in full."""
    monkeypatch.setattr(http_listener, "LAST_REQUEST_S", 0)
    admitted = await port.open_requests("/wait", CONNECTIONS_MAX - 4)
    held = await port.open_requests("/hold", 2)
    idle = []
    for _ in range(2):
        idle.append(await port.send(request(caller="ann")))
        await next_response(idle[-1])

    for stream in idle:
        admitted += await port.open_requests("/wait", 1)
        assert await closed(stream) == b""
    for stream in held:
        admitted += await port.open_requests("/wait", 1)
        refusal = await closed(stream)
        assert b" 429 " in refusal
        assert b"Connection: close" in refusal
    assert b" 429 " in await port.ask(request(caller="late"))

    port.may_answer.set()
    for stream in admitted:
        assert b" 200 " in await next_response(stream)


async def test_a_full_port_keeps_a_connection_that_was_just_used(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its next request may be on its way, and the client could not tell whether that was carried out."""
    monkeypatch.setattr(http_listener, "LAST_REQUEST_S", 10 * WAIT_S)
    await port.open_requests("/wait", CONNECTIONS_MAX - 1)
    stream = await port.send(request(caller="ann"))
    await next_response(stream)
    assert b" 429 " in await port.ask(request(caller="late"))
    stream[1].write(request(caller="ann"))
    assert b" 200 " in await next_response(stream)


@pytest.mark.parametrize("uses_tls", [False, True], ids=["plain", "TLS"])
async def test_a_full_port_finishes_a_response_that_is_read_slowly(
    port: Port, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, uses_tls: bool
) -> None:
    """Its handler has returned, so the connection looks idle."""
    monkeypatch.setattr(http_listener, "LAST_REQUEST_S", 0)
    if uses_tls:
        ensure(tmp_path, "test", [(Role.WORKER, "w1")])
        files = leaf_files(tmp_path, Role.WORKER, "w1")
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(files.certificate, files.key)
        await port.start(tls)
        port.client_tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        port.client_tls.check_hostname = False
        port.client_tls.verify_mode = ssl.CERT_NONE
    slow = await port.send(request("/large", "ann"))
    await slow[0].readuntil(b"\r\n\r\n")
    await port.open_requests("/wait", CONNECTIONS_MAX)
    assert len(await closed(slow)) == LARGE_BYTES


async def test_a_caller_gets_half_of_the_connections_that_others_leave(port: Port) -> None:
    """Further long polls are refused, but only for that caller. So two callers cannot lock the others out either."""
    for caller, share in (("mallory", CONNECTIONS_MAX // 2), ("trudy", CONNECTIONS_MAX // 4)):
        await port.open_requests("/wait", share, caller=caller)
        assert b" 429 " in await port.ask(request(caller=caller))
    assert b" 200 " in await port.ask(request(caller="ann"))


async def test_held_refusals_do_not_reduce_another_callers_share(port: Port) -> None:
    """All phone calls have one caller, and must get in while a crowd retries."""
    await port.open_requests("/hold", CONNECTIONS_MAX)
    await port.open_requests("/wait", CONNECTIONS_MAX // 2, caller="phone")


async def test_held_refusals_do_not_reduce_their_own_callers_share(port: Port) -> None:
    """A backend has one token for all its users, of whom only some retry."""
    await port.open_requests("/hold", CONNECTIONS_MAX, caller="backend")
    await port.open_requests("/wait", CONNECTIONS_MAX // 2, caller="backend")


async def test_an_end_user_has_few_requests_even_if_they_are_queued(
    port: Port, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_listener, "USER_REQUESTS_MAX", 2)
    await port.open_requests("/hold", 2, caller="limited")
    assert b" 429 " in await port.ask(request(caller="limited"))


async def test_an_end_user_leaves_few_connections_idle(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is not refused, because they may be a proxy's. A connection counts for whoever has used it last."""
    monkeypatch.setattr(http_listener, "USER_KEPT_MAX", 2)
    streams = [await port.send(request(caller="limited")) for _ in range(3)]
    responses = [await next_response(each) for each in streams]
    assert [b" 200 " in each for each in responses] == [True] * 3
    assert sum(b"Connection: close" in each for each in responses) == 1
    kept = next(stream for stream, each in zip(streams, responses, strict=True) if b"Connection: close" not in each)
    await closed(next(stream for stream, each in zip(streams, responses, strict=True) if b"Connection: close" in each))
    kept[1].write(request(caller="ann"))
    await next_response(kept)
    assert b"Connection: close" not in await port.ask(request(caller="limited"))


async def test_little_may_be_sent_ahead_of_a_response(port: Port) -> None:
    [stream] = await port.open_requests("/wait", 1)
    stream[1].write(bytes(1 << 20))
    await port.refused("ahead of a response")


async def test_few_refused_bodies_keep_arriving(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_listener, "LINGERING_MAX", 1)
    monkeypatch.setattr(http_listener, "LINGER_S", 10 * WAIT_S)
    async with Port() as patient:
        await patient.start()
        unfinished = request("/no/route", body=bytes(1_000))[:-1]
        older = await patient.send(unfinished)
        assert b" 404 " in await older[0].readline()
        assert b" 404 " in await (await patient.send(unfinished))[0].readline()
        await closed(older)


async def test_bodies_in_tiny_chunks_keep_no_other_body_waiting(port: Port, monkeypatch: pytest.MonkeyPatch) -> None:
    """They take turns with each other. Here, no turn ever ends."""
    monkeypatch.setattr("coordinator.common.runtime.http.connection.TINY_CHUNKS_PAUSE_S", 10 * WAIT_S)
    tiny, _ = await port.send(CHUNKED + b"1\r\na\r\n" * 5_000 + b"0\r\n\r\n")
    answering = asyncio.ensure_future(tiny.read(1))
    assert b"80000 bytes." in await port.ask(CHUNKED + b"64\r\n%s\r\n" % bytes(100) * 800 + b"0\r\n\r\n")
    assert b"80000 bytes." in await port.ask(request(caller="ann", body=bytes(80_000)))
    assert not answering.done()
    answering.cancel()


async def test_fuzzed_requests_are_cheap(port: Port, caplog: pytest.LogCaptureFixture) -> None:
    """Mutated requests log nothing and take little CPU time, and the port still serves."""
    rng = random.Random(FUZZ_ROUNDS)
    seeds = [request(), request(caller="ann", body=bytes(99)), CHUNKED + b"1\r\na\r\n0\r\n\r\n"]
    seeds += [
        request(header=each) for each in ("Expect: 100-continue", "Expect: a", "Upgrade: a\r\nConnection: upgrade")
    ]
    for _ in range(FUZZ_ROUNDS):
        data, started_s = rng.choice(seeds) * rng.choice([1, 2]), time.thread_time()
        for _ in range(rng.randrange(3)):
            start = rng.randrange(len(data))
            piece = rng.choice([rng.randbytes(3), data[start : start + rng.randrange(40)], b"\r\n", b"1\r\na\r\n"])
            data = data[:start] + piece * rng.choice([1, 100, 20_000]) + data[start + rng.randrange(3) :]
        stream = await port.send(data)
        with suppress(OSError):
            stream[1].write_eof()
        await asyncio.wait([reading := asyncio.create_task(closed(stream))], timeout=0.02)
        reading.cancel()
        stream[1].transport.abort()
        assert time.thread_time() - started_s < 1, data[:200]
    assert b" 200 " in await port.ask(request(caller="ann"))
    assert not caplog.records


@pytest.mark.parametrize("sent_bytes", [0, 10, -1], ids=["idle", "in the head", "in the body"])
async def test_a_closing_port_answers_a_request_that_is_arriving(
    port: Port, monkeypatch: pytest.MonkeyPatch, sent_bytes: int
) -> None:
    """The response also tells the client not to send another."""
    monkeypatch.setattr(http_listener, "LAST_REQUEST_S", 0 if sent_bytes < 0 else WAIT_S)
    await port.start(stop_timeout_s=WAIT_S)
    data = request(caller="ann", body=b"abc")
    reader, writer = stream = await port.send(data + data[:sent_bytes])
    await reader.readuntil(b"bytes.")
    closing = asyncio.create_task(port.listener.close())
    await eventually("the port is closed", lambda: port.listener._sockets[0].fileno() < 0)
    writer.write(data[sent_bytes:])
    response = await closed(stream)
    await closing
    assert response.endswith(b"3 bytes.")
    assert b"Connection: close" in response


@pytest.mark.skipif(os.name == "nt", reason="cancelling an accept can drop its connection")
@pytest.mark.parametrize("iterations", range(5))
async def test_a_closing_port_answers_a_connection_that_it_is_accepting(
    port: Port, monkeypatch: pytest.MonkeyPatch, iterations: int
) -> None:
    """The client has sent its request, so it could not safely try another server."""
    monkeypatch.setattr(http_listener, "LAST_REQUEST_S", WAIT_S)
    await port.start(stop_timeout_s=WAIT_S)
    await asyncio.sleep(0)
    with socket.socket() as client:
        client.setblocking(False)
        client.connect_ex(split_address(port.address))
        select.select(port.listener._sockets, [], [], WAIT_S)  # Without letting the event loop run.
        client.send(request())
        for _ in range(iterations):
            await asyncio.sleep(0)
        await port.listener.close()
        assert b" 200 " in await asyncio.get_running_loop().sock_recv(client, 100)
