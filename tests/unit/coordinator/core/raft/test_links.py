"""Which peer connections a master admits and how it closes them. The sockets below the links are replaced."""

from __future__ import annotations

import asyncio
import ssl
from unittest.mock import Mock

import pytest

from coordinator.core.raft.transport import peers
from coordinator.core.raft.transport.address import PeerAddress
from coordinator.core.raft.transport.frames import KEEP_ALIVE
from coordinator.core.raft.transport.link import PeerLink
from coordinator.core.raft.transport.peers import REFUSALS_LOGGED_MAX, UNIDENTIFIED_MAX, PeerTransport
from tests.support.raft.peer_port import hello

HELLO = hello("m2", "m1", "test")


def make_transport(credentials: Mock | None = None) -> PeerTransport:
    """Return the transport of m1, whose only peer is m2."""
    own = PeerAddress("m1", "127.0.0.1", 1)
    peer = PeerAddress("m2", "127.0.0.1", 2)
    transport = PeerTransport(own, (peer,), "test", 5.0, credentials=credentials)
    transport.loop = asyncio.get_running_loop()
    return transport


def accept(transport: PeerTransport, *, has_certificate: bool = False) -> PeerLink:
    """Return a new inbound link."""
    extra_info = {"ssl_object": Mock(getpeercert=Mock(return_value=b"certificate"))} if has_certificate else {}
    link = PeerLink(transport, "")
    link.connection_made(Mock(get_extra_info=extra_info.get))
    return link


async def test_a_closed_link_ignores_what_still_arrives(caplog: pytest.LogCaptureFixture) -> None:
    """A late hello does not connect it, and only the first reason for closing it is logged."""
    transport = make_transport()
    link = accept(transport)
    link.data_received(KEEP_ALIVE)
    link.data_received(HELLO)
    link.reject("a second reason")
    assert transport.connected_ids == ()
    assert "first frame is not a hello" in caplog.text
    assert "a second reason" not in caplog.text


async def test_a_tls_alert_after_the_handshake_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    """The link also tolerates a second report of its end."""
    link = accept(make_transport())
    alert = ssl.SSLError()
    alert.reason = "TLSV1_ALERT_UNKNOWN_CA"
    link.connection_lost(alert)
    link.connection_lost(None)
    assert link.lost.done()
    assert caplog.text.count("closed the connection") == 1


async def test_a_closed_transport_admits_no_link(caplog: pytest.LogCaptureFixture) -> None:
    """A handshake can complete while the master shuts down."""
    transport = make_transport()
    await transport.close()
    assert accept(transport).closed.done()
    assert "shutting down" in caplog.text


async def test_a_certificate_that_is_no_longer_accepted_closes_its_link(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same certificate cannot open a new link either."""
    monkeypatch.setattr(peers, "parse_peer", lambda _: Mock())
    monkeypatch.setattr(peers, "audit", Mock())
    credentials = Mock(find_problem=Mock(return_value=""), peer=Mock(return_value=None))
    transport = make_transport(credentials)
    accept(transport, has_certificate=True).data_received(HELLO)
    assert list(transport.connected_ids) == ["m2"]
    credentials.find_problem.return_value = "it was revoked"
    transport.check(transport.loop.time())
    assert not transport.connected_ids
    assert accept(transport, has_certificate=True).closed.done()


async def test_a_new_connection_displaces_the_oldest_silent_one() -> None:
    """Idle connections cannot lock a master out, and a shutdown closes a socket that is still in its handshake."""
    transport = make_transport()
    links = [accept(transport) for _ in range(UNIDENTIFIED_MAX)]
    connection = Mock()
    transport._accept(connection, "a new client")
    assert [link for link in links if link.closed.done()] == links[:1]
    for link in links:
        link.connection_lost(None)
    await transport.close()
    connection.close.assert_called_once_with()


async def test_a_flood_of_refusals_does_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    """Anyone who can reach the port can cause a refusal."""
    transport = make_transport()
    for _ in range(REFUSALS_LOGGED_MAX + 1):
        transport.log_refusal("a client", "no hello")
    assert caplog.text.count("closed the connection to a client") == REFUSALS_LOGGED_MAX
