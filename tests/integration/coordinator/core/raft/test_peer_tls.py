"""The peer port under mutual TLS: two transports in one process, on asyncio's loop and on uvloop's."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import logging
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest
from pysyncobj.node import Node

from coordinator.common.tls.certificates import CertificateFiles, Identity, Role, create_ca, issue
from coordinator.common.tls.credentials import Credentials
from coordinator.core.raft.transport import peers as transport_module
from coordinator.core.raft.transport.address import PeerAddress, parse_address
from coordinator.core.raft.transport.frames import Message
from coordinator.core.raft.transport.link import SEND_BYTES_MAX
from coordinator.core.raft.transport.peers import CONGESTED_BYTES, PeerTransport
from coordinator.local.ports import free_ports
from tests.support.waiting import WAIT_S

NOW = datetime.datetime.now(datetime.UTC)
CLUSTER = "fleet"
BIG = 3 << 20


def loops() -> list[Any]:
    """Return each event loop implementation that a daemon may use here."""
    found: list[Any] = [pytest.param(asyncio.new_event_loop, id="asyncio")]
    with contextlib.suppress(ImportError):
        import uvloop

        found.append(pytest.param(uvloop.new_event_loop, id="uvloop"))
    return found


def party(directory: Path, identifier: str, role: Role = Role.MASTER, **changes: Any) -> Credentials:
    """Issue credentials from the CA in `directory`, creating the CA if needed."""
    if not directory.exists():
        create_ca(directory, CLUSTER, NOW - datetime.timedelta(days=30))
    identity = Identity(CLUSTER, role, identifier)
    return Credentials(identity, issue(directory, identity, changes.pop("now", NOW), **changes))


class Pair:
    """Master m2, which dials, and master m1."""

    def __init__(self, first: Credentials | None, second: Credentials | None) -> None:
        ports = free_ports(2)
        one, two = (PeerAddress(f"m{number}", "127.0.0.1", port) for number, port in enumerate(ports, 1))
        self.first = PeerTransport(one, (two,), CLUSTER, 5.0, credentials=first)
        self.second = PeerTransport(two, (one,), CLUSTER, 5.0, credentials=second)
        self.port = one.port
        self.received: list[Message] = []
        self.changed = asyncio.Event()
        for transport in (self.first, self.second):
            transport.setOnMessageReceivedCallback(self._on_message)
            transport.setOnNodeConnectedCallback(self._on_node)
            transport.setOnNodeDisconnectedCallback(self._on_node)

    def _on_message(self, node: Node, message: Message) -> None:
        self.received.append(message)
        self.changed.set()

    def _on_node(self, node: Node) -> None:
        self.changed.set()

    @property
    def is_connected(self) -> bool:
        """Return whether each side has received the other's hello."""
        return self.first.connected_ids == ("m2",) and self.second.connected_ids == ("m1",)

    async def until(self, so: Callable[[], bool]) -> None:
        """Wait until the condition holds."""
        async with asyncio.timeout(WAIT_S):
            while not so():
                self.changed.clear()
                await self.changed.wait()


@contextlib.asynccontextmanager
async def running(first: Credentials | None, second: Credentials | None) -> AsyncIterator[Pair]:
    """Yield a pair of open transports."""
    pair = Pair(first, second)
    try:
        for transport in (pair.first, pair.second):
            await transport.bind()
            await transport.open()
        yield pair
    finally:
        await pair.first.close()
        await pair.second.close()


class Said(logging.Handler):
    """Waits for a line in the log."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []
        self._came = asyncio.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())
        self._came.set()

    async def wait_for(self, *words: str) -> str:
        """Return the first line that contains all the words, or fail with the lines logged."""
        try:
            async with asyncio.timeout(WAIT_S):
                while True:
                    for line in self.lines:
                        if all(word in line for word in words):
                            return line
                    self._came.clear()
                    await self._came.wait()
        except TimeoutError:
            raise AssertionError(f"nobody said {words}, only {self.lines}") from None


def append(size: int) -> Message:
    """Return an append with one entry of the given size."""
    places = {"term": 1, "commit_index": 0, "prevLogIdx": 1, "prevLogTerm": 1, "sent_at_us": 0}
    return {"type": "append_entries", **places, "entries": [(b"\0" * size, 2, 1)]}


@pytest.mark.parametrize("new_loop", loops())
def test_frames_arrive_complete_and_in_order(tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    """Small and large messages of one turn arrive whole, in order, both ways, on both kinds of loop."""

    async def scene() -> None:
        first, second = party(tmp_path / "ca", "m1"), party(tmp_path / "ca", "m2")
        async with running(first, second) as pair:
            await pair.until(lambda: pair.is_connected)
            sizes = [10, BIG, 20, 0, BIG, 30]
            for sender, node in ((pair.first, "m2"), (pair.second, "m1")):
                pair.received.clear()
                for size in sizes:
                    assert sender.send(sender.nodes[node], append(size))
                await pair.until(lambda: len(pair.received) == len(sizes))
                assert [len(message["entries"][0][0]) for message in pair.received] == sizes

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scene())


@pytest.mark.parametrize("new_loop", loops())
def test_messages_of_one_loop_iteration_share_one_write(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """The messages of one turn go into TLS as one write, so that they share records and packets."""

    async def scene() -> None:
        async with running(party(tmp_path / "ca", "m1"), party(tmp_path / "ca", "m2")) as pair:
            await pair.until(lambda: pair.is_connected)
            link = pair.second._links["m1"]
            inner: Any = link.transport
            writes: list[int] = []

            class Counting:
                def __getattr__(self, name: str) -> Any:
                    return getattr(inner, name)

                def write(self, data: bytes) -> None:
                    writes.append(len(data))
                    inner.write(data)

            link.transport = Counting()  # type: ignore[assignment]
            for _ in range(50):
                pair.second.send(pair.second.nodes["m1"], append(100))
            await pair.until(lambda: len(pair.received) == 50)
            assert len(writes) == 1

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scene())


REFUSALS: list[Any] = [
    pytest.param(
        lambda place: party(place, "m1"),
        lambda place: party(place, "m9"),
        ("m1: closed", "identifies as 'm2'", "certificate is for coordinator://fleet/master/m9"),
        id="dialler-with-another-masters-certificate",
    ),
    pytest.param(
        lambda place: party(place, "m9"),
        lambda place: party(place, "m2"),
        ("m2: cannot connect to master m1", "not accepted", "m1.master.fleet.coordinator"),
        id="answerer-with-another-masters-certificate",
    ),
    pytest.param(
        lambda place: party(place, "m1"),
        lambda place: Credentials(Identity(CLUSTER, Role.MASTER, "m2"), party(place, "m2", Role.WORKER).files),
        ("m1: closed", "certificate is for coordinator://fleet/worker/m2"),
        id="worker-as-master",
    ),
    pytest.param(
        lambda place: party(place, "m1"),
        lambda place: party(place.with_name("foreign"), "m2"),
        ("m2: cannot connect to master m1", "not accepted"),
        id="foreign-authority",
    ),
    pytest.param(
        lambda place: party(place, "m1"),
        lambda place: mixed(place, party(place.with_name("foreign"), "m2")),
        ("m1: closed the connection to 127.0.0.1:", "peer certificate not accepted"),
        id="foreign-certificate-of-one-who-trusts-us",
    ),
    pytest.param(
        lambda place: party(place, "m1"),
        lambda place: party(place, "m2", now=NOW - datetime.timedelta(days=10), days=5),
        ("m1: closed the connection to 127.0.0.1:", "certificate has expired"),
        id="expired",
    ),
    pytest.param(
        lambda place: party(place, "m1"),
        lambda place: None,
        ("m1: closed the connection to 127.0.0.1:", "peer uses plaintext"),
        id="plain-text-dialler",
    ),
    pytest.param(
        lambda place: None,
        lambda place: party(place, "m2"),
        ("m1: closed the connection to master 127.0.0.1:", "frame of"),
        id="plain-text-answerer",
    ),
]


def mixed(place: Path, foreign: Credentials) -> Credentials:
    """Return a foreign certificate whose holder trusts our CA, so that our side must be the one to reject."""
    ours = party(place, "m1").files.ca
    return Credentials(foreign.identity, CertificateFiles(ours, foreign.files.certificate, foreign.files.key))


@pytest.mark.parametrize("new_loop", loops())
@pytest.mark.parametrize(("first", "second", "words"), REFUSALS)
def test_an_impostor_is_rejected_and_logged(
    tmp_path: Path,
    new_loop: Callable[[], asyncio.AbstractEventLoop],
    first: Callable[[Path], Credentials | None],
    second: Callable[[Path], Credentials | None],
    words: tuple[str, ...],
) -> None:
    """A wrong or missing certificate prevents the connection, and the log says why."""

    async def scene() -> None:
        async with heard() as said, running(first(tmp_path / "ca"), second(tmp_path / "ca")) as pair:
            await said.wait_for(*words)
            assert not pair.first.connected_ids
            assert not pair.second.connected_ids

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scene())


@contextlib.asynccontextmanager
async def heard() -> AsyncIterator[Said]:
    """Capture the transport's log inside an event loop."""
    log = logging.getLogger("coordinator.core.raft.transport.peers")
    handler = Said()
    log.addHandler(handler)
    try:
        yield handler
    finally:
        log.removeHandler(handler)


@pytest.mark.parametrize("new_loop", loops())
def test_an_invalid_address_does_not_end_the_dialling(
    tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """An invalid peer address is logged, and dialing resumes once it is corrected."""

    async def scene() -> None:
        async with running(party(tmp_path / "ca", "m1"), party(tmp_path / "ca", "m2")) as pair, heard() as said:
            await pair.until(lambda: pair.is_connected)
            pair.second.set_members([parse_address("m1", "10.0.0..7:7152")])
            pair.second._links["m1"].abort()
            await said.wait_for("m2: cannot connect to master m1 at 10.0.0..7:7152")
            pair.second.set_members([])
            await pair.until(lambda: pair.is_connected)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scene())


@pytest.mark.parametrize("new_loop", loops())
def test_unidentified_clients_in_the_handshake_are_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, new_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    """Connections that never handshake are limited in number, time out, and do not lock peers out."""
    monkeypatch.setattr(transport_module, "UNIDENTIFIED_MAX", 5)
    monkeypatch.setattr(transport_module, "HELLO_S_MAX", 0.3)

    async def scene() -> None:
        first, second = party(tmp_path / "ca", "m1"), party(tmp_path / "ca", "m2")
        pair = Pair(first, second)
        async with heard() as said:
            with contextlib.ExitStack() as stack:
                try:
                    await pair.first.bind()
                    await pair.first.open()
                    for _ in range(8):
                        await asyncio.sleep(0)
                        stack.enter_context(await connected(pair.port))
                    await said.wait_for("too many unidentified connections")
                    await said.wait_for("no TLS handshake within 0.3 s")
                    await pair.second.bind()
                    await pair.second.open()
                    await pair.until(lambda: pair.is_connected)
                finally:
                    await pair.first.close()
                    await pair.second.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scene())


async def connected(port: int) -> socket.socket:
    """Open a connection that sends nothing."""
    silent = socket.socket()
    silent.setblocking(False)
    await asyncio.get_running_loop().sock_connect(silent, ("127.0.0.1", port))
    return silent


@pytest.mark.parametrize("new_loop", loops())
def test_the_send_queue_is_bounded(tmp_path: Path, new_loop: Callable[[], asyncio.AbstractEventLoop]) -> None:
    """A peer that stops reading is congested above 2 MiB, and is disconnected and logged above 64 MiB."""

    async def scene() -> None:
        said = Said()
        logging.getLogger("coordinator.core.raft.transport.peers").addHandler(said)
        unsent: list[Message] = []
        async with running(party(tmp_path / "ca", "m1"), party(tmp_path / "ca", "m2")) as pair:
            await pair.until(lambda: pair.is_connected)
            sender, node = pair.second, pair.second.nodes["m1"]
            sender.on_unsent = lambda node, message: unsent.append(message)
            reader: Any = pair.first._links["m2"].transport
            reader.pause_reading()
            held: list[int] = []
            while sender.send(node, append(BIG)):
                await asyncio.sleep(0)
                held.append(sender.queued_bytes["m1"])
                assert sender.is_congested(node) is (held[-1] > CONGESTED_BYTES)
            # The message that crosses the limit is accepted; the next one is not.
            assert SEND_BYTES_MAX < max(held) <= SEND_BYTES_MAX + 2 * BIG
            assert len(unsent) == 1
            assert "m1" in await said.wait_for("closed the connection", "bytes unread")
            await pair.until(lambda: pair.is_connected)
            assert sender.queued_bytes["m1"] < CONGESTED_BYTES
        logging.getLogger("coordinator.core.raft.transport.peers").removeHandler(said)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(scene())
