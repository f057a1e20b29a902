"""Quotas on real clusters: the client, tasks, the gateway, clusterctl and failover."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random

import aiohttp
import pytest

from coordinator.api.v1.quota_pb2 import ApplyQuotaRequest, QuotaOperation, ReserveQuota
from coordinator.cli.main import run
from coordinator.client import AsyncClusterClient, ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import QuotaTooSmall, Refused, TaskFailed
from coordinator.common.rpc.workers import WorkerLinks
from coordinator.fleet.quotas.client import AsyncQuotasClient
from coordinator.fleet.quotas.model import LEDGER_KEY
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.cluster import Cluster
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until


@contextmanager
def running(directory: Path, size: int) -> Iterator[LocalCluster]:
    """Run `size` masters and workers. Only w1 has the app."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            placement=replace(config.placement, shards=1, replicas=size),
            workers=(replace(config.workers[0], app="tests.support.apps.quota:app"), *config.workers[1:]),
        )

    with Cluster(directory, masters=size, workers=size, change=configure) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        wait_until(lambda: client.tasks.catalog().instances and client.quotas.set("user") is None, "all is ready")
        yield cluster
        for log in (directory / "logs").iterdir():
            assert "Traceback" not in log.read_text(), log


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running(tmp_path_factory.mktemp("quotas"), 1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def replicated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with running(tmp_path_factory.mktemp("replicated"), 3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def connect(cluster: LocalCluster, master_id: str = "") -> AsyncClusterClient:
    addresses = [each.grpc_address for each in cluster.config.masters if master_id in ("", each.id)]
    return AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S)


@pytest.fixture
async def quotas(cluster: LocalCluster) -> AsyncIterator[AsyncQuotasClient]:
    async with connect(cluster) as client:
        yield client.quotas


def settled_tokens(client: ClusterClient, user: str) -> float:
    """Wait until a user has no open calls, and return its tokens of this month."""
    wait_until(lambda: "concurrency" not in client.quotas.usage(user).accounts[0].usage, "all is settled")
    return client.quotas.usage(user).accounts[0].usage.get("tokens_per_month", 0)


async def test_simultaneous_reservations_are_exact(quotas: AsyncQuotasClient) -> None:
    """Three of twenty calls for 300 of 1,000 tokens are admitted. A settlement returns the unused part, once."""
    await quotas.set("user", "ann", limits={"tokens_per_min": 1000})
    decisions = await asyncio.gather(*(quotas.reserve("ann", 300) for _ in range(20)))
    first, _, _ = (each for each in decisions if each.allowed)
    await quotas.settle(first.reservation_id, 100)
    with pytest.raises(Refused, match="was settled"):
        await quotas.settle(first.reservation_id, 100)
    assert (await quotas.reserve("ann", 300)).allowed
    with pytest.raises(QuotaTooSmall, match="tokens_burst of user 'ann' is 1,000"):
        await quotas.reserve("ann", 1001)


async def test_a_reservation_can_be_renewed_until_it_is_settled(quotas: AsyncQuotasClient) -> None:
    await quotas.set("user", "patient", limits={"concurrency": 1})
    decision = await quotas.reserve("patient")
    await quotas.renew(decision.reservation_id)
    assert not (await quotas.reserve("patient")).allowed
    await quotas.settle(decision.reservation_id, 0)
    with pytest.raises(Refused, match="was settled"):
        await quotas.renew(decision.reservation_id)


async def test_a_cancelled_caller_leaves_no_reservation(quotas: AsyncQuotasClient) -> None:
    """The client releases what the ledger granted after the caller gave up."""
    await quotas.set("user", "hasty", limits={"concurrency": 1})
    call = asyncio.create_task(quotas.reserve("hasty"))
    await asyncio.sleep(0)
    call.cancel()
    await asyncio.wait([call])
    assert (await quotas.reserve("hasty")).allowed


async def test_unused_slices_are_returned(cluster: LocalCluster, quotas: AsyncQuotasClient) -> None:
    """After one client has leased more than it used, another gets exactly the rest."""
    await quotas.set("user", "lessee", limits={"requests_per_month": 1000})
    async with connect(cluster) as other:
        assert all([(await other.quotas.check("lessee")).allowed for _ in range(50)])
    assert sum(each.allowed for each in await asyncio.gather(*(quotas.check("lessee") for _ in range(1000)))) == 950


@pytest.mark.behaviour
@pytest.mark.smoke("quotas")
def test_a_throttled_task_resumes_when_there_is_room(client: ClusterClient) -> None:
    """It has one attempt, yet succeeds after being throttled. An impossible one fails at once."""
    client.quotas.set("user", "bob", limits={"tokens_per_month": 100, "concurrency": 1})
    blocker = client.quotas.reserve("bob", 1)
    task = client.tasks.submit("ask", user="bob")
    wait_until(lambda: any("Throttled: concurrency" in each.error for each in task.get().attempts), "throttled")
    client.quotas.settle(blocker.reservation_id, 0)
    task.result(WAIT_S)
    with pytest.raises(TaskFailed, match=r"tokens_per_month .* can never be allowed"):
        client.tasks.submit("ask", {"tokens": 101}, user="bob", attempts_max=1000).result(WAIT_S)
    assert settled_tokens(client, "bob") == 5


@pytest.mark.behaviour
def test_a_task_can_fan_out_beyond_its_concurrency(client: ClusterClient) -> None:
    """Its calls take turns, and none is abandoned or charged twice."""
    client.quotas.set("user", "wide", limits={"concurrency": 2})
    client.tasks.submit("ask", {"calls": 8, "sleep_s": 0.02}, user="wide").result(WAIT_S)
    assert settled_tokens(client, "wide") == 40


@pytest.mark.behaviour
@pytest.mark.parametrize(("scope", "limit"), [("user", "tasks"), ("instance", "network_mbps")])
def test_allocations_govern_admission(client: ClusterClient, scope: str, limit: str) -> None:
    """With room for one task, tasks never overlap, and a parent does not block its children."""
    client.quotas.set(scope, limits={limit: 1})
    try:
        tasks = [client.tasks.submit("work", {"children": children}, user=scope) for children in (2, 0, 0, 0)]
        spans = sorted(task.result(WAIT_S) for task in tasks)
        assert all(earlier[1] <= later[0] for earlier, later in pairwise(spans))
    finally:
        client.quotas.set(scope, reset=True)


@pytest.mark.behaviour
async def test_the_gateway_answers_429_with_retry_after(cluster: LocalCluster, client: ClusterClient) -> None:
    """Only the user who exceeded the rate is refused, and no task is created."""
    client.quotas.set("user", "web", limits={"submissions_per_min": 0.1, "submissions_burst": 2})
    headers = {"Authorization": f"Bearer {client.tokens.create('web')}"}
    async with aiohttp.ClientSession(f"http://{gateway_address(cluster, 'w1')}", headers=headers) as http:
        for user, status in (("web", 202), ("web", 202), ("other", 202), ("web", 429)):
            async with http.post(f"/v1/tasks/work?user={user}", json={}) as response:
                assert response.status == status
                body = await response.text()
    assert 500 < int(response.headers["Retry-After"]) <= 600
    assert "submissions_burst of user 'web' is 2" in body
    assert len(client.tasks.list(user="web").tasks) == 2


def test_clusterctl_sets_shows_and_ranks_quotas(
    cluster: LocalCluster, client: ClusterClient, capsys: pytest.CaptureFixture[str]
) -> None:
    """Limits can be set, shown and ranked. Invalid commands change nothing."""

    def clusterctl(command: str, status: int = 0) -> str:
        assert run(["--config", str(cluster.config_path), *command.split()]) == status
        return " ".join(capsys.readouterr().out.split())

    clusterctl("quota set user zoe --tier enterprise tokens_per_month=1e6 cpu_cores=2 tokens_per_min=unlimited")
    before = client.quotas.policy()
    for bad, status in (("--tier gold", 2), ("tasks=x", 2), ("", 2), ("tasks=1 cpu_cores=nan", 1), ("task=1", 1)):
        clusterctl(f"quota set user zoe {bad}", status)
    assert client.quotas.policy() == before
    client.quotas.settle(client.quotas.reserve("zoe").reservation_id, 12_345)
    shown = clusterctl("quota show zoe")
    assert "user zoe tokens_per_month 12,345 1,000,000" in shown
    assert "P0 2/8 16/16" in shown
    assert "each user tokens_per_min - 2,000,000" in clusterctl("quota show")
    assert "tier=enterprise" in clusterctl("quota rules")
    assert "OPEN CALLS zoe enterprise 12,345" in clusterctl("quota top")
    assert json.loads(clusterctl("-o json quota top"))["accounts"][0]["name"] == "zoe"
    clusterctl("quota set user zoe --defaults")
    assert "zoe" not in clusterctl("quota rules")
    assert settled_tokens(client, "zoe") == 12_345


def charge_a_million(client: ClusterClient, user: str) -> None:
    client.quotas.settle(client.quotas.reserve(user, 1, cost_usd=1).reservation_id, 1, cost_usd=1_000_000)


def test_an_operator_corrects_a_charge_that_has_stopped_everybody(
    cluster: LocalCluster, client: ClusterClient, capsys: pytest.CaptureFixture[str]
) -> None:
    """The status names the command and then recovers, and the audit log has the amounts."""

    def clusterctl(command: str) -> str:
        run(["--config", str(cluster.config_path), *command.split()])
        return " ".join("".join(capsys.readouterr()).split())

    client.quotas.set("cluster", limits={"usd_per_month": 5_000})
    try:
        charge_a_million(client, "mallory")
        assert "`clusterctl quota reset`" in client.quotas.reserve("honest", 1, cost_usd=1).reason
        wait_until(lambda: "`clusterctl quota reset`" in clusterctl("status"), "the status names the command")
        assert "mallory" in clusterctl("quota usage --by user")
        assert "unknown budget 'usd_per_year'" in clusterctl("quota reset user mallory usd_per_year=1")
        assert "user mallory usd_per_month 1,000,000 2" in clusterctl("quota reset user mallory usd_per_month=2")
        client.quotas.settle(client.quotas.reserve("honest", 1, cost_usd=1).reservation_id, 0)
        wait_until(lambda: "shared budget" not in clusterctl("status"), "the status recovers")
        assert "QuotaCorrection ok usd_per_month=2 was=1000000 scope=user name=mallory" in clusterctl("events audit")
    finally:
        client.quotas.set("cluster", reset=True)


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_an_instances_limits_confine_its_handlers(client: ClusterClient) -> None:
    """The operating system enforces them until they are removed."""

    def expect(*limits: int) -> None:
        wait_until(lambda: tuple(client.tasks.submit("probe_limits").result()) == limits, f"{limits}")

    client.quotas.set("instance", "w1", limits={"cpu_cores": 0.5, "memory_gb": 1.5})
    expect(1, False)
    client.quotas.set("instance", "w1", reset=True)
    expect(len(os.sched_getaffinity(0)), True)


@pytest.mark.behaviour
def test_a_crashed_handler_leaves_no_reservation(client: ClusterClient) -> None:
    """The executor settles it at its estimate."""
    with pytest.raises(TaskFailed):
        client.tasks.submit("crash", user="unlucky").result(WAIT_S)
    assert settled_tokens(client, "unlucky") == 70


@pytest.mark.campaign
def test_a_killed_worker_does_not_throttle_its_tasks_next_attempt(tmp_path: Path) -> None:
    """The user has room for one task and one call, and the dead attempt held both."""
    with app_cluster(tmp_path, "tests.support.apps.quota:app", workers=3) as cluster:
        client = cluster.client(timeout_s=WAIT_S)
        client.quotas.set("user", limits={"tasks": 1, "concurrency": 1})
        task = client.tasks.submit("hold", user="ann")
        assert next(task.stream(WAIT_S)) == "holding"
        cluster.kill(task.get().attempts[0].instance_id)
        task.result(WAIT_S)
        assert not [each.error for each in task.get().attempts if "of user 'ann'" in each.error]
        assert settled_tokens(client, "ann") == 140


@pytest.mark.full
async def test_concurrency_is_shared_by_all_masters_and_workers(replicated: LocalCluster) -> None:
    """A user with four parallel calls gets four in all, however it reaches the cluster."""
    admin = replicated.client()
    admin.quotas.set("user", "ann", limits={"concurrency": 4})
    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(replicated, each)) for each in replicated.master_ids]
        decisions = await asyncio.gather(*(each.quotas.reserve("ann") for each in clients * 4))
        assert sum(each.allowed for each in decisions) == 4
        stack.push_async_callback((links := WorkerLinks(replicated.credentials())).close)
        operation = QuotaOperation(reservation_id="r", reserve=ReserveQuota(user="ann", hold={"concurrency": 1}))
        for view in admin.nodes.list().nodes:
            link = await links.connect(view.node.grpc_address, WAIT_S)
            (decision,) = (await link.quotas.ApplyQuota(ApplyQuotaRequest(operations=[operation]))).decisions
            assert (decision.allowed, decision.current_usage) == (False, 4)
        await asyncio.gather(*(clients[0].quotas.settle(each.reservation_id, 0) for each in decisions if each.allowed))


@pytest.mark.cpu_bound
@pytest.mark.full
async def test_64_clients_share_one_budget_through_a_failover(replicated: LocalCluster) -> None:
    """The ledger's worker and the leader are killed under load. Every token is counted once, and nothing stays open."""
    admin, budget, spent, rng = replicated.client(timeout_s=WAIT_S), 100_000, 0, Random(1)
    admin.quotas.set("cluster", limits={"tokens_per_month": budget})
    victims = [admin.shards.locate([LEDGER_KEY]).locations[0].primary, admin.status().leader_id]

    async def spend(quotas: AsyncQuotasClient, number: int) -> None:
        nonlocal spent
        while spent <= budget - 100:
            if number % 8 == 0:
                used, decision = 100, await quotas.check(f"user{number}", "tokens", 100)
            else:  # The time to live exceeds the test, so expiry cannot hide a leak.
                used, decision = rng.randint(50, 100), await quotas.reserve(f"user{number}", 100, ttl_s=3600)
            spent += used * decision.allowed
            while victims and spent > budget / 3:
                replicated.kill(victims.pop(0))
            if decision.reservation_id:
                await quotas.settle(decision.reservation_id, used)
            await asyncio.sleep(0.01 if decision.allowed else 0.2)
        assert not (await quotas.reserve(f"user{number}", 100)).allowed

    async with AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(connect(replicated)) for _ in range(64)]
        await asyncio.gather(*(spend(each.quotas, number) for number, each in enumerate(clients)))
    usage = admin.quotas.usage()
    assert spent <= budget
    assert (usage.accounts[1].usage.get("tokens_per_month", 0), usage.open_reservations) == (spent, 0)
