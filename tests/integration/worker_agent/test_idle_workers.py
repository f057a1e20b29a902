"""What idle workers cost the masters."""

import re
import sys
import time
from collections.abc import Iterator
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import psutil
import pytest

from coordinator.common.runtime.priority import BACKGROUND_NICE
from coordinator.dev.local_cluster import LocalCluster
from tests.support.app_cluster import wait_for_instances
from tests.support.gateway import gateway_address, gateway_cluster
from tests.support.waiting import WAIT_S, wait_until

POLLS = "GetAccessPolicy|GetCatalog|GetQuotaPolicy|SyncTokens"
QUIET_S = 2.5
"""Longer than the interval of each poll."""


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with gateway_cluster(tmp_path_factory.mktemp("idle"), {}, {"stateless": True}) as cluster:
        yield cluster


@pytest.fixture
def cluster(started: LocalCluster) -> LocalCluster:
    """Return the cluster with both workers running."""
    started.start()
    started.wait_ready()
    wait_for_instances(started)
    return started


def count_polls(cluster: LocalCluster, methods: str = POLLS) -> float:
    pattern = re.compile(rf'^coordinator_grpc_calls_total\{{method="\w+/(?:{methods})".* (\S+)$', re.MULTILINE)
    total = 0.0
    for master in cluster.config.masters:
        with urlopen(f"http://{master.http_address}/metrics", timeout=WAIT_S) as response:
            total += sum(map(float, pattern.findall(response.read().decode())))
    return total


def wait_until_polls_stop(cluster: LocalCluster) -> None:
    first_seen_s: dict[float, float] = {}

    def is_quiet() -> bool:
        now_s, count = time.monotonic(), count_polls(cluster)
        return count > 0 and now_s - first_seen_s.setdefault(count, time.monotonic()) >= QUIET_S

    wait_until(is_quiet, "the workers stop polling")


def is_accepted(cluster: LocalCluster, worker_id: str, token: str) -> bool:
    url = f"http://{gateway_address(cluster, worker_id)}/v1/tasks"
    try:
        with urlopen(Request(url, headers={"Authorization": f"Bearer {token}"}), timeout=WAIT_S):
            return True
    except HTTPError as error:
        error.close()
        return error.code != 401


def test_idle_workers_stop_polling_and_still_learn_of_changes(cluster: LocalCluster) -> None:
    """Lease grants confirm the workers' caches, and a revoked token is noticed without a poll in between."""
    tokens = cluster.client().tokens
    token = tokens.create("website")
    assert all(is_accepted(cluster, name, token) for name in cluster.worker_ids)
    wait_until_polls_stop(cluster)
    tokens.revoke("website")
    wait_until(lambda: not any(is_accepted(cluster, name, token) for name in cluster.worker_ids), "refusal")


@pytest.mark.full
def test_workers_do_not_fetch_the_changes_of_other_instances(cluster: LocalCluster) -> None:
    """Otherwise a rolling restart of n instances would cost the masters n * n catalog fetches."""
    wait_until_polls_stop(cluster)
    before = count_polls(cluster, "GetCatalog")
    cluster.stop(cluster.worker_ids[1:])
    wait_until_polls_stop(cluster)
    assert count_polls(cluster, "GetCatalog") == before


@pytest.mark.skipif(sys.platform != "linux", reason="the priority is lowered only on Linux")
def test_only_stateless_workers_yield_the_cpu(cluster: LocalCluster) -> None:
    stateful, stateless = (psutil.Process(cluster.process(name).process_id) for name in cluster.worker_ids)
    normal = psutil.Process().nice()
    wait_until(lambda: stateless.nice() >= BACKGROUND_NICE, "a lower priority")
    assert all(child.nice() >= BACKGROUND_NICE for child in stateless.children())
    assert stateful.nice() == normal
