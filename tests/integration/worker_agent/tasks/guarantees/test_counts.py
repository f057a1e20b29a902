"""Counts and lists of tasks name the shards that did not answer, and never show the unknown as zero."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import Unreachable
from coordinator.local.local_cluster import LocalCluster
from tests.integration.worker_agent.tasks.guarantees.support import APP
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, start_all
from tests.support.dashboard import Visitor
from tests.support.owners import spread_users
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@contextmanager
def with_dead_letters(directory: Path, replicas: int) -> Iterator[LocalCluster]:
    """Start two workers that own three dead letters each."""

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, placement=replace(config.placement, replicas=replicas))

    with app_cluster(directory / "cluster", APP, change=change) as cluster:
        client, arguments = cluster.client(), {"gate": str(directory / "gate"), "label": "dead"}
        # A later move would take some of the dead letters to the other worker.
        wait_until(lambda: [each.primary for each in client.shards.list().shards].count("w2") == 2, "a balance")
        for user in spread_users(client, 3):
            assert client.tasks.submit("fragile", arguments, user=user, attempts_max=1).wait(WAIT_S).state == "failed"
        yield cluster


@pytest.fixture(scope="module")
def single_copies(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with with_dead_letters(tmp_path_factory.mktemp("single_copies"), replicas=1) as running:
        yield running


@pytest.fixture
def cluster(single_copies: LocalCluster) -> LocalCluster:
    """Return the cluster with one copy of each shard, once it has recovered from the previous test."""
    start_all(single_copies)
    return single_copies


def run(cluster: LocalCluster, command: str) -> str:
    return " ".join(clusterctl(cluster, command).split())


def wait_for_all_six(cluster: LocalCluster) -> None:
    """Until then, `status` must mark its count as incomplete."""

    def is_complete() -> bool:
        (count,) = re.findall(r"waiting, (\S+) dead", text := run(cluster, "status"))
        assert count == "6" or (re.fullmatch(r"[1-6]\+|\?", count) and "did not answer" in text), text
        return bool(count == "6")

    wait_until(is_complete, "all dead letters are counted")


def test_every_display_names_the_shards_that_are_unavailable(cluster: LocalCluster) -> None:
    """Their worker has the only copies. Its restart completes the counts."""
    with running_dashboard(cluster) as address:
        client = cluster.client()
        visitor = Visitor(f"http://{address}").sign_in(client.tokens.create("ops", role="operator"))
        silent = [each.id for each in sorted(client.shards.list().shards, key=lambda s: s.lo) if each.primary == "w2"]
        warning = f"shards {silent[0]}, {silent[1]} did not answer"
        cluster.kill("w2")
        for command, shown in {
            "status": "? waiting, 3+ dead",
            "pools show default": "? ? 3+",
            "queues list": "default high ? ? ? ? 3+",
        }.items():
            text = run(cluster, command)
            assert shown in text, command
            assert warning in text, command
        for command, shown in {
            "queues dead": "ConnectionError",
            "tasks list --state waiting": "cannot list all tasks",
            "-o json tasks list --state waiting": "cannot list all tasks",
            "residents list": "cannot list all residents",
        }.items():
            text = " ".join(clusterctl(cluster, command, exit_code=1).split())
            assert shown in text, command
            assert warning in text, command
        with pytest.raises(Unreachable, match=warning):
            cluster.client(timeout_s=WAIT_S / 10).tasks.list()
        pool = json.loads(clusterctl(cluster, "-o json pools show default"))
        assert (pool["dead"], pool["waiting"], pool["silent_shards"]) == (None, None, silent)
        dead = client.queues.dead(allow_partial=True)
        assert (len(dead.tasks), dead.silent_shards) == (3, silent)
        wait_until(lambda: all(each in visitor.get("/tasks").text for each in (">3+<", warning)), "the page is marked")
        wait_until(lambda: warning in visitor.get("/").text, "the overview is marked")
        cluster.start(["w2"])
        wait_for_all_six(cluster)


def test_a_complete_list_waits_for_a_shard_like_any_other_call(cluster: LocalCluster) -> None:
    """It outlasts two partial lists, which give up after a few seconds each."""
    with ThreadPoolExecutor(1) as pool:
        client = cluster.client(timeout_s=2 * WAIT_S)
        cluster.kill("w2")
        complete = pool.submit(client.queues.dead)
        for _ in range(2):
            assert client.queues.dead(allow_partial=True).silent_shards
        cluster.start(["w2"])
        assert len(complete.result().tasks) == 6


def test_dead_letters_are_never_counted_as_fewer_in_a_failover_or_restart(tmp_path: Path) -> None:
    """One worker is killed, and then the other is restarted."""
    with with_dead_letters(tmp_path, replicas=2) as cluster:
        cluster.kill("w1")
        wait_for_all_six(cluster)
        cluster.kill("w2")
        assert "? running in ? slots, ? waiting, ? dead" in run(cluster, "status")
        cluster.start(["w1", "w2"])
        wait_for_all_six(cluster)
