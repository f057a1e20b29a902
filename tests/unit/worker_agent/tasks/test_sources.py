"""The settings and messages of sources."""

import sys
from pathlib import Path

import pytest

from coordinator.common.config.loader import load, render
from coordinator.common.config.sections.tasks import SourceSettings
from coordinator.common.model.errors import BackendUnavailable, ConfigError, InvalidRequest
from coordinator.features.blobs.reference import Reference
from coordinator.local.local_cluster import make_config
from worker_agent.tasks.sources.host import _make_broker
from worker_agent.tasks.sources.message import parse_message

VARIABLE = "CLUSTER__TASKS__SOURCES__INBOX__URL"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    path = tmp_path / "cluster.toml"
    path.write_text(render(make_config(1, 0)) + '[tasks.sources.inbox]\ntasks = ["chat"]\n')
    return path


@pytest.mark.parametrize(
    "url",
    [
        "redis://:hunter2@[::1]:6379/2",
        "rediss://fleet:hunter2%2F@a:7000?ssl_ca_certs=/etc/ca.pem",
        "amqps://fleet:hunter2@mq.example.com/vhost",
    ],
)
def test_url_from_the_environment_stays_secret(url: str, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The URL is used, but never shown or written to a file."""
    monkeypatch.setenv(VARIABLE, url)
    config = load(path)
    assert config.tasks.sources[0].url == url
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
    monkeypatch.delitem(sys.modules, "worker_agent.tasks.sources.rabbitmq", raising=False)
    with pytest.raises(BackendUnavailable, match=r"install 'fleet-coordinator\[rabbitmq\]'"):
        _make_broker(SourceSettings("inbox", "amqp://host"))


def test_a_source_must_list_its_tasks(path: Path) -> None:
    """An empty list must not mean all."""
    path.write_text(path.read_text().replace('tasks = ["chat"]', 'queue = "a"'))
    with pytest.raises(ConfigError, match="list the tasks"):
        load(path)


@pytest.mark.parametrize(
    "fields",
    [
        '"user": ""',
        '"user": "\\ud800"',
        '"parent_id": "default.0.a"',
        '"priority": "P9"',
        '"attempts_max": 99999999999',
        '"delay_s": NaN',
        '"delay_s": ' + "9" * 100_000,
        '"arguments": {"a": ' + "[" * 100_000,
        f'"arguments": {Reference("a" * 32, 1)}',
    ],
    ids=lambda fields: fields[:30],
)
def test_a_hostile_message_is_an_invalid_request(fields: str) -> None:
    """Any other exception would stop its source for good."""
    body = f'{{"id": "1", "task": "chat", "user": "ann", {fields}}}'.encode()
    with pytest.raises(InvalidRequest):
        parse_message(body, SourceSettings("inbox", tasks=("chat",)))
