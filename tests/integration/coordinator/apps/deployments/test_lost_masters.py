"""A worker keeps its release while the masters are away, or have forgotten it."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.cluster import restart_with
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

SOURCE = """
import os, pathlib
from worker_agent import App

app = App()
ANSWER = "{word} " + os.environ.get("GREETING", "")

@app.on_startup
async def note_start():
    pathlib.Path({started!r}).write_text(ANSWER)

@app.task
async def answer() -> str:
    return ANSWER
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    started = tmp_path_factory.mktemp("disk") / "started"
    (directory / "shop.py").write_text(SOURCE.format(word="disk", started=str(started)))
    with app_cluster(directory, "shop:app", workers=1) as running:
        yield running


def clusterctl(cluster: LocalCluster, *arguments: str | Path, status: int = 0, directory: Path = Path()) -> str:
    done = run_clusterctl("--config", cluster.config_path, *arguments, directory=directory, merges_output=True)
    assert done.returncode == status, done.stdout
    return " ".join(done.stdout.split())


def deploy(cluster: LocalCluster, scratch: Path, word: str) -> None:
    directory = scratch / word
    directory.mkdir()
    (directory / "shop.py").write_text(SOURCE.format(word=word, started=str(scratch / "started")))
    (scratch / "app.env").write_text(f"GREETING=hello-{word}\n")
    clusterctl(cluster, "deploy", "--env-file", scratch / "app.env", directory=directory)


def test_a_worker_restarts_without_masters(cluster: LocalCluster, tmp_path: Path) -> None:
    """It starts its last release with the deployed variables, and not the code on its disk."""
    deploy(cluster, tmp_path, "one")
    cluster.kill("m1")
    cluster.kill("w1")
    started = tmp_path / "started"
    started.unlink()
    cluster.start(["w1"])
    assert wait_until(lambda: started.exists() and started.read_text(), "the release starts") == "one hello-one"
    cluster.start()
    cluster.wait_ready()
    assert cluster.client().tasks.submit("answer", {}).result(WAIT_S) == "one hello-one"


def test_resume_refuses_while_a_worker_has_a_newer_release(cluster: LocalCluster, tmp_path: Path) -> None:
    """The operator must choose, and the choice takes effect although it gets the number of the forgotten release."""
    deploy(cluster, tmp_path, "saved")
    clusterctl(cluster, "backup", "create", tmp_path / "backup", "--masters-only")
    deploy(cluster, tmp_path, "newer")
    cluster.kill("m1")
    cluster.kill("w1")
    shutil.rmtree(cluster.directory / "data" / "m1")
    clusterctl(cluster, "restore", "masters", tmp_path / "backup", "--all")
    cluster.start(["m1"])
    cluster.wait_leader()
    client = cluster.client()
    restart_with(cluster, "w1", "--accept-cluster", client.status().cluster_id)
    warning = "on w1 is newer than the backup"
    wait_until(lambda: warning in " ".join(client.status().problems), "the status names the worker")
    assert warning in clusterctl(cluster, "resume", status=1)
    assert client.status().settings.is_on_hold

    clusterctl(cluster, "releases", "reload")
    clusterctl(cluster, "resume")
    assert client.tasks.submit("answer", {}).result(WAIT_S) == "saved hello-saved"
