"""What keeps one handler from holding up the others: a process for P0, and the end of a blocked process."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordinator.dev.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    with app_cluster(directory, "tests.support.apps.blocking:app", workers=1) as running:
        wait_until(lambda: process_of(running, "P0") != process_of(running, "P2"), "P0 has its own process")
        yield running


def process_of(cluster: LocalCluster, priority: str) -> int:
    return int(cluster.client().tasks.submit("process_id", priority=priority).result(WAIT_S))


def test_p0_and_what_it_calls_have_their_own_process(cluster: LocalCluster) -> None:
    """A child that is only submitted, or declares a class, stays with the other classes."""
    urgent = process_of(cluster, "P0")
    shared = process_of(cluster, "P1")
    processes = cluster.client().tasks.submit("voice").result(WAIT_S)
    assert processes == {"own": urgent, "called": urgent, "declared": shared, "submitted": shared}
