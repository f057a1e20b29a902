"""The choice of bind and advertised addresses."""

import socket
from dataclasses import replace

import pytest

from coordinator.common.config.loader import validate
from coordinator.common.config.settings import ClusterConfig, MasterSettings, SecuritySettings, WorkerSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.endpoints import check_master, worker_endpoints

LOCAL = MasterSettings("m1", "127.0.0.1:7101", "127.0.0.1:7151", "127.0.0.1:7201")
REMOTE = MasterSettings("m2", "10.0.0.2:7101", "10.0.0.2:7151", "10.0.0.2:7201")


@pytest.fixture(autouse=True)
def machine(monkeypatch: pytest.MonkeyPatch) -> None:
    """Act as the host "alpha" at 10.0.0.9, with Debian's hosts file."""
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda host, port, **options: resolve(host.replace("alpha", "127.0.1.1"), port, **options),
    )
    monkeypatch.setattr(socket.socket, "connect", lambda *_: None)
    monkeypatch.setattr(socket.socket, "getsockname", lambda _: ("10.0.0.9", 1))


@pytest.mark.parametrize(
    ("master", "address", "bind", "expected"),
    [
        (LOCAL, "127.0.0.1:0", "", ("127.0.0.1:0", "127.0.0.1:99")),
        (REMOTE, "127.0.0.1:0", "", ("10.0.0.9:0", "10.0.0.9:99")),
        (REMOTE, "[::]:99", "", ("0.0.0.0:99", "10.0.0.9:99")),
        (REMOTE, "0.0.0.0:99", "", ("0.0.0.0:99", "10.0.0.9:99")),
        (REMOTE, "127.0.0.1:0", "0.0.0.0:99", ("0.0.0.0:99", "10.0.0.9:99")),
        (REMOTE, "127.0.0.1:0", "127.0.0.1:0", ("127.0.0.1:0", "127.0.0.1:99")),
        (REMOTE, "127.0.0.1:99", "", ("127.0.0.1:99", "127.0.0.1:99")),
        (REMOTE, "alpha:17", "[::]:99", ("[::]:99", "alpha:17")),
    ],
)
def test_worker_addresses(master: MasterSettings, address: str, bind: str, expected: tuple[str, str]) -> None:
    """Only the default and wildcards are replaced by the detected address."""
    endpoint = worker_endpoints(WorkerSettings(http_address=address, http_bind=bind), [master])["http"]
    assert (endpoint.bind, endpoint.advertised("host:99")) == expected


@pytest.mark.parametrize(
    ("address", "error"), [("localhost:1", "a master is at 10"), ("alpha:1", "127.0.1.1.*grpc_bind")]
)
def test_loopback_is_refused_with_remote_masters(address: str, error: str) -> None:
    """Both daemons explain why nobody could reach them."""
    with pytest.raises(ConfigError, match=error):
        worker_endpoints(WorkerSettings(grpc_address=address), [REMOTE])
    with pytest.raises(ConfigError, match=error):
        check_master(replace(REMOTE, grpc_address=address), [REMOTE])


def test_configuration_rules() -> None:
    """Workers may share a wildcard. A bind address may not expose plaintext, or miss the advertised port."""
    workers = tuple(WorkerSettings(name, grpc_address="0.0.0.0:7301") for name in ("w1", "w2"))
    validate(ClusterConfig(masters=(REMOTE,), workers=workers))
    with pytest.raises(ConfigError, match=r"peer_bind.*full access"):
        validate(
            ClusterConfig(masters=(replace(LOCAL, peer_bind="0.0.0.0:1"),), security=SecuritySettings("plaintext"))
        )
    with pytest.raises(ConfigError, match="needs a fixed port"):
        validate(ClusterConfig(masters=(LOCAL,), worker=WorkerSettings(grpc_address="alpha:1", grpc_bind="0.0.0.0:0")))
