"""Data from before the first release is refused and left as it is, but its exports still import."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from coordinator.common.model.errors import Refused
from coordinator.local.daemons import program
from tests.support.access import clusterctl
from tests.support.app_cluster import start_all
from tests.support.cluster import Cluster
from tests.support.frozen.cluster import PHOTO, UNRELEASED, WRITTEN_AT, extract_data, shop_cluster
from tests.support.samples import block
from tests.support.servers.scripted_model import scripted_model
from tests.support.waiting import WAIT_S, wait_until

NOW = WRITTEN_AT + timedelta(minutes=65)
"""The schedule that runs once is due."""
APP = "worker_agent.examples.agent:app"


@pytest.fixture
def stopped(tmp_path: Path) -> Iterator[Cluster]:
    """A configured cluster without data."""
    with Cluster(tmp_path, masters=1, workers=1) as cluster:
        yield cluster


def describe_files(directory: Path) -> dict[Path, object]:
    described: dict[Path, object] = {}
    for path in directory.rglob("*"):
        status = path.stat()
        content = path.read_bytes() if path.is_file() else None
        described[path] = (status.st_mode, status.st_mtime_ns, content)
    return described


def check_refused(command: str, directory: Path) -> None:
    """Run a program in `directory`. It must print one error with the advice, and change nothing there."""
    before = describe_files(directory)
    name, *arguments = command.split()
    result = subprocess.run([program(name), *arguments], cwd=directory, capture_output=True, text=True, timeout=WAIT_S)
    assert result.returncode == 1, result.stderr
    message = " ".join(result.stderr.split())
    assert message.count("was written before release 0.1.0") == 1, message
    assert "let the waiting tasks finish, and export the users" in message
    assert "Traceback" not in message
    assert describe_files(directory) == before


@pytest.mark.parametrize(
    "command",
    [
        "coordinator --id m1",
        "worker-agent --id w1",
        "worker-agent --id w1 --join 127.0.0.1:1 --dir .",
        "clusterctl nodes join w1 --join 127.0.0.1:1 --dir .",
        "clusterctl backup create new.backup --from data/m1",
    ],
)
def test_a_daemons_directory_is_refused(stopped: Cluster, command: str) -> None:
    """Not even the lock file is touched."""
    extract_data(UNRELEASED, stopped.directory)
    check_refused(command, stopped.directory)


@pytest.mark.parametrize(("command", "marker"), [("serve", "serve.json"), ("dev", "quickstart.json")])
def test_a_machines_directory_is_refused(tmp_path: Path, command: str, marker: str) -> None:
    """The error comes before one about an option that no longer exists, and no daemon is started."""
    extract_data(UNRELEASED, tmp_path)
    (tmp_path / marker).write_text('{"master": "m1", "worker": "w1"}')
    (tmp_path / "cluster.toml").write_text("[cluster]\nremoved_option = 1\n")
    check_refused(f"clusterctl {command} --dir . --app {APP}", tmp_path)


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("masters.backup", "restore masters {} --all"),
        ("state.backup", "restore masters {} --all --user-state"),
        ("state.backup", "restore shards {}"),
        ("state.backup", "users restore ann {}"),
    ],
)
def test_a_backup_is_refused(stopped: Cluster, name: str, command: str) -> None:
    """No directory is created, and no cluster is asked."""
    check_refused(f"clusterctl {command.format(UNRELEASED / name)}", stopped.directory)


def test_no_cluster_is_rebuilt_from_a_backup(tmp_path: Path) -> None:
    """The command's own directory stays empty."""
    directory = tmp_path / "new"
    directory.mkdir(mode=0o700)
    check_refused(f"clusterctl restore cluster {UNRELEASED / 'state.backup'} .", directory)


def test_an_export_imports(tmp_path: Path) -> None:
    """The user keeps state, files, threads and schedules. The turn that waited for an approval is not continued."""
    with scripted_model() as model, shop_cluster(tmp_path, model, release="new", now=NOW) as cluster:
        start_all(cluster)
        client = cluster.client()
        clusterctl(cluster, f"users import ann {UNRELEASED / 'ann.export'}")

        assert [each.value for each in client.state.scan("ann", prefix="name")] == [b"Ann"]
        assert client.state.tail("ann", "orders", 9) == [b'"charged"']
        large = client.state.get("ann", "large")
        assert large is not None
        assert large.value == b"\xff" * (2 << 20)
        assert client.blobs.get("ann", "photo") == PHOTO
        assert client.tasks.list(user="ann").tasks == []
        notes = client.tasks.submit("note", {"text": "Call Bob."}, user="ann").result(WAIT_S)
        assert notes == "Buy milk.\nCall Bob.\n"

        (notice,) = client.threads.read("news", user="ann").events
        assert (notice.type, notice.text, notice.is_markdown) == ("notice", "**Sale**", True)
        *earlier, approval = client.threads.read("trip", user="ann").events
        assert [each.text for each in earlier if each.text] == ["hi", "1: hi", "book it", "2: book it"]
        assert approval.text == "Book the trip?"
        with pytest.raises(Refused):
            client.threads.answer("trip", approval.id, True, user="ann")
        assert client.threads.post("chat", "again", user="ann", thread="trip").result(WAIT_S) == "3: again"

        schedules = {each.name: each.state for each in client.schedules.list(user="ann")}
        assert schedules == {"daily": "paused", "once": "paused", "paused": "paused"}
        client.schedules.resume("once", user="ann")
        wait_until(lambda: client.state.get("ann", "reminded/once"), "the imported schedule runs")


@pytest.mark.full
def test_the_conversations_of_frameworks_continue_after_an_import(tmp_path: Path) -> None:
    """The model gets both earlier turns, with the result of their tool call."""
    with (
        scripted_model() as model,
        shop_cluster(tmp_path, model, release="new", now=NOW, module="frameworks") as cluster,
    ):
        start_all(cluster)
        client = cluster.client()
        client.users.import_("bob", UNRELEASED / "bob.export")
        for framework in ("langgraph", "openai_agents", "pydantic_ai"):
            turn = client.threads.post(f"with_{framework}", "again", user="bob", thread=framework)
            assert "3: again" in turn.result(WAIT_S)
            assert str(model.requests[-1]).count("250 cents") == 1


@pytest.mark.full
def test_the_guide_moves_every_user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its scripts also find a user who has no state. Here both run on this code."""
    export_script = block("operate/old-data.md", "With the old code")
    import_script = block("operate/old-data.md", "With the new code")
    with scripted_model() as model, shop_cluster(tmp_path, model, release="new", now=NOW) as cluster:
        monkeypatch.setenv("CLUSTER_CONFIG", str(cluster.config_path))
        start_all(cluster)
        client = cluster.client()
        client.blobs.put("a/b", "photo", PHOTO)
        client.tasks.submit("announce", user="ann").result(WAIT_S)
        clusterctl(cluster, f"backup create {tmp_path / 'old.backup'}")

        subprocess.run([sys.executable, "-c", export_script], cwd=tmp_path, check=True)
        for user in ("a/b", "ann"):
            client.users.erase(user)
        for _ in range(2):  # An interrupted import is simply run again.
            subprocess.run([sys.executable, "-c", import_script], cwd=tmp_path, check=True)

        assert client.blobs.get("a/b", "photo") == PHOTO
        assert client.threads.read("news", user="ann").events
