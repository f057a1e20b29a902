"""What an idle cluster costs."""

import os
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import psutil
import pytest

from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import wait_for_instances
from tests.support.gateway import gateway_address, gateway_cluster
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.process.priority import BACKGROUND_NICE

pytestmark = pytest.mark.full

POLLS = "GetAccessPolicy|GetCatalog|GetQuotaPolicy|SyncTokens"
QUIET_S = 2.5
"""Longer than the interval of each poll."""
WINDOW_S = 6.0
WORKER_TIMERS = {
    "SessionDriver._set_timer",
    "Shards._renew_leases",
    "Streams._watch",
    "Streams._follow_map",
    "InstanceQuotas.keep_renewing",
    "HealthProbes._repeat",
    "GatewaySupervisor._keep_informed",
    "StallMonitor._tick",
}
MASTER_TIMERS = {
    "RaftNode._set_timer",
    "LeaderDriver._run_step",
    "MembershipChanges.run",
    "Monitor.lead",
    "Histograms.lead",
    "Histograms.watch",
    "Histograms.write",
    "StallMonitor._tick",
}
"""The timers that may fire more than twice in a window. worker_agent/README.md gives the reasons."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    site = tmp_path_factory.mktemp("site")
    if sys.platform != "win32":
        shutil.copy(Path(__file__).parents[2] / "support" / "timer_log.py", site / "sitecustomize.py")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(site), prepend=os.pathsep)
        with gateway_cluster(tmp_path_factory.mktemp("idle"), {}, {"stateless": True}) as cluster:
            wait_for_instances(cluster)
            yield cluster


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


@pytest.mark.skipif(sys.platform == "win32", reason="needs uvloop")
def test_idle_processes_have_only_the_known_frequent_timers(cluster: LocalCluster) -> None:
    """A poll fires in every window, unlike a timeout on a slow machine. A worker's log includes its children's."""

    def count() -> Counter[tuple[str, str, str]]:
        logs = {name: cluster.process(name).log.read_text() for name in (*cluster.master_ids, *cluster.worker_ids)}
        fired = re.compile(r"timer fired: (\S+) in (\d+)")
        return Counter((name, timer, pid) for name, log in logs.items() for timer, pid in fired.findall(log))

    polls: set[tuple[str, str]] | None = None
    for _ in range(int(WAIT_S / WINDOW_S)):
        before = count()
        time.sleep(WINDOW_S)
        frequent = {
            (name, timer)
            for (name, timer, _), fired in (count() - before).items()
            if fired > 2 and timer not in (MASTER_TIMERS if name in cluster.master_ids else WORKER_TIMERS)
        }
        if not (polls := frequent if polls is None else polls & frequent):
            break
    assert not polls
    assert count()["w1", "SessionDriver._set_timer", str(cluster.process("w1").process_id)], "timers are being logged"


@pytest.mark.skipif(sys.platform != "linux", reason="the priority is lowered only on Linux")
def test_only_stateless_workers_yield_the_cpu(cluster: LocalCluster) -> None:
    stateful, stateless = (psutil.Process(cluster.process(name).process_id) for name in cluster.worker_ids)
    normal = psutil.Process().nice()
    assert stateless.nice() >= BACKGROUND_NICE
    assert all(child.nice() >= BACKGROUND_NICE for child in stateless.children())
    assert stateful.nice() == normal


def test_workers_do_not_fetch_the_changes_of_other_instances(cluster: LocalCluster) -> None:
    """Otherwise a rolling restart of n instances would cost the masters n * n catalog fetches.

    This test comes last, because it stops a worker.
    """
    wait_until_polls_stop(cluster)
    before = count_polls(cluster, "GetCatalog")
    cluster.stop(cluster.worker_ids[1:])
    wait_until_polls_stop(cluster)
    assert count_polls(cluster, "GetCatalog") == before
