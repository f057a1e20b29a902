"""Broker URLs: validation, secrecy and missing client libraries."""

import sys
from pathlib import Path

import pytest

from coordinator.common.config.loader import load, render
from coordinator.common.model.errors import BackendUnavailable, ConfigError
from coordinator.dev.local_cluster import make_config
from worker_agent.tasks.backends.brokers import make_backlog

VARIABLE = "CLUSTER__TASKS__QUEUES__HIGH"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "cluster.toml"
    path.write_text(render(make_config(1, 0)))
    return path


@pytest.mark.parametrize(
    "url",
    [
        "redis://:hunter2@[::1]:6379/2",
        "rediss+cluster://fleet:hunter2%2F@a:7000,b,c:7000?ssl_ca_certs=/etc/ca.pem",
        "amqps://fleet:hunter2@mq.example.com/vhost",
    ],
)
def test_url_from_the_environment_stays_secret(url: str, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The URL is used, but never shown or written to a file."""
    monkeypatch.setenv(VARIABLE, url)
    config = load(path)
    assert config.tasks.queues.high == url
    assert "hunter2" not in render(config) + repr(config)


@pytest.mark.parametrize(
    "url", ["kafka://:hunter2@a", "redis://:hunter2@a,b", *(f"amqp://fleet:hunter2{c}x@a" for c in "/?#@[ ")]
)
def test_malformed_url_is_rejected_without_showing_it(url: str, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unescaped password never reaches a URL parser, whose errors would quote it."""
    monkeypatch.setenv(VARIABLE, url)
    with pytest.raises(ConfigError, match="percent-encoded") as raised:
        load(path)
    assert "hunter2" not in str(raised.value)


def test_missing_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error has the command that installs it."""
    monkeypatch.setitem(sys.modules, "aio_pika", None)
    with pytest.raises(BackendUnavailable, match=r"pip install 'fleet-coordinator\[rabbitmq\]'"):
        make_backlog("amqp://host", "cluster", "pool.0", "high")
