"""Today's code continues the data of earlier releases, as stability.md promises.

If one of these fails, a user's upgrade would too. Change the code, and never the files.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

import coordinator
from coordinator.client import ClusterClient
from coordinator.core.machine.machine import supported_version
from tests.support.access import clusterctl
from tests.support.app_cluster import start_all
from tests.support.cluster import Cluster
from tests.support.frozen.cluster import FROZEN, PHOTO, WRITTEN_AT, extract_data, shop_cluster
from tests.support.servers.scripted_model import ScriptedModel, scripted_model
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

RELEASES = sorted(each.name for each in FROZEN.iterdir() if each.is_dir())


@pytest.fixture
def model() -> Iterator[ScriptedModel]:
    with scripted_model() as running:
        yield running


@pytest.fixture
def cluster(tmp_path: Path, model: ScriptedModel) -> Iterator[Cluster]:
    """A cluster that has not started. By its clock, the frozen sleep, delay and schedules are due."""
    now = WRITTEN_AT + timedelta(minutes=65)  # An hour later, the delayed task's time to live would be over.
    with shop_cluster(tmp_path, model, release="new", now=now) as configured:
        yield configured


def check_values(client: ClusterClient, user: str) -> None:
    assert [each.value for each in client.state.scan(user, prefix="name")] == [b"Ann"]
    assert client.blobs.get(user, "photo") == PHOTO
    assert client.state.tail(user, "orders", 9) == [b'"charged"']


def check_work_continues(client: ClusterClient, model: ScriptedModel, release: str) -> None:
    check_values(client, "ann")
    task_ids = json.loads((FROZEN / release / "tasks.json").read_text())
    tasks = {purpose: client.tasks.handle(task_id) for purpose, task_id in task_ids.items()}

    assert client.tasks.submit("order", user="ann", idempotency_key="order-1").id == task_ids["order"]
    tasks["order"].signal("approval", "bob")
    assert tasks["order"].result(WAIT_S) == "250 charged by old, approved by bob"
    assert client.state.tail("ann", "orders", 9) == [b'"charged"', b'"approved"']
    assert tasks["delivery"].result(WAIT_S) == "packed by old"
    assert client.tasks.submit("read_motto", user="ann").result(WAIT_S)

    assert tasks["greeting"].result(WAIT_S) == "1: hi"
    (approval,) = [event for event in client.threads.read("trip", user="ann").events if event.type == "approval"]
    client.threads.answer("trip", approval.id, True, user="ann")
    assert tasks["booking"].result(WAIT_S) == "2: book it"
    assert not model.requests
    assert client.threads.post("chat", "thanks", user="ann", thread="trip").result(WAIT_S) == "3: thanks"

    def reminders() -> dict[str, bytes]:
        return {each.key: each.value for each in client.state.scan("ann", prefix="reminded/")}

    wait_until(lambda: len(reminders()) >= 3, "the schedules and the delayed task run")
    assert reminders() == {f"reminded/{topic}": b'"new"' for topic in ("daily", "once", "delayed")}
    assert client.schedules.get("paused", user="ann").state == "paused"
    wait_until(lambda: client.status().cluster_version == supported_version(), "the cluster version is current")


def test_every_earlier_minor_release_has_frozen_data() -> None:
    """This release's own data is frozen once it is published."""
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    released = set(re.findall(r"^## (\d+\.\d+\.0)$", changelog, re.MULTILINE))
    assert "0.1.0" in released
    assert released - {coordinator.__version__} <= set(RELEASES)


@pytest.mark.parametrize("release", RELEASES)
def test_every_data_directory_continues(cluster: Cluster, model: ScriptedModel, release: str) -> None:
    """Tasks, threads and schedules go on, and no step or model call is repeated."""
    extract_data(FROZEN / release, cluster.directory)
    start_all(cluster)
    check_work_continues(cluster.client(), model, release)


@pytest.mark.parametrize("release", RELEASES)
def test_every_backup_and_export_continues(cluster: Cluster, model: ScriptedModel, release: str) -> None:
    """A restored cluster goes on like the original, and an imported user keeps the thread and the schedules."""
    backup = FROZEN / release / "state.backup"
    clusterctl(cluster, f"restore masters {backup} --all --user-state")
    cluster.start()
    cluster.wait_leader()
    clusterctl(cluster, f"restore shards {backup}")
    clusterctl(cluster, "resume")
    client = cluster.client()
    check_work_continues(client, model, release)

    client.users.import_("copy", FROZEN / release / "ann.export")
    check_values(client, "copy")
    assert client.threads.post("chat", "again", user="copy", thread="trip").result(WAIT_S) == "3: again"
    assert [each.name for each in client.schedules.list(user="copy")] == ["daily", "once", "paused"]
    client.schedules.resume("once", user="copy")
    wait_until(lambda: client.state.get("copy", "reminded/once"), "the imported schedule runs")
