"""Resident programs through kills, wiped disks, freezes, partitions, shard moves, a scale-in and a reload."""

import random
import shutil
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from coordinator.apps.dev.quickstart import save_directory
from coordinator.client import ClusterClient, connect
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster, make_config
from tests.integration.coordinator.apps.dev.test_quickstart import Running
from tests.integration.worker_agent.residents.observers import APP, Beacon, tell
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.apps import residents
from tests.support.cluster import unique_name
from tests.support.faults import hosts
from tests.support.owners import owner_of
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.hosts import OPERATOR, address_of

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(5 * WAIT_S), pytest.mark.usefixtures("bubblewrap")]

USERS, KILLS = 10, 3


@pytest.fixture(scope="module")
def beacon() -> Iterator[Beacon]:
    with Beacon.serving() as serving:
        yield serving


def with_sandbox(config: ClusterConfig, beacon: Beacon) -> ClusterConfig:
    """Give each worker room for two residents."""
    sandbox = replace(config.sandbox, residents_bytes_max=2 * residents.MEMORY_MB << 20)
    return replace(config, sandbox=replace(sandbox, allowed_hosts=(beacon.address,)))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, bubblewrap: None, beacon: Beacon) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("chaos")
    with app_cluster(directory, APP, workers=3, change=lambda config: with_sandbox(config, beacon)) as running:
        yield running


def wait_until_whole(cluster: LocalCluster, client: ClusterClient) -> None:
    cluster.wait_ready()
    wait_for_instances(cluster)
    wait_until(lambda: all(len(each.in_sync) == 2 for each in client.shards.list().shards), "two replicas")


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    wait_until_whole(cluster, client := cluster.client())
    return client


def test_the_same_run_answers_after_its_shard_has_moved(client: ClusterClient) -> None:
    first = tell(client, user := unique_name("ann"), say="one")
    while (owner := owner_of(client, user)) == first["holder"]:
        first = tell(client, user := unique_name("ann"), say="one")
    client.nodes.drain(owner)
    wait_until(lambda: not client.nodes.list(node_id=owner).nodes[0].replicas, "its shards have moved")
    client.nodes.undrain(owner)
    second = tell(client, user, say="two")
    assert (second["run"], second["messages"]) == (first["run"], ["one", "two"])


@contextmanager
def frozen_machine(worker: psutil.Process) -> Iterator[None]:
    """Freeze a worker with all that it has started. The program and its proxies are thawed first."""
    with ExitStack() as stack:
        for each in (worker, *worker.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                each.suspend()
                stack.enter_context(suppress(psutil.NoSuchProcess))
                stack.callback(each.resume)
            if each is worker:
                stack.callback(time.sleep, 1)
        yield


def test_a_frozen_machine_stays_cut_off_when_it_thaws(
    cluster: LocalCluster, client: ClusterClient, beacon: Beacon
) -> None:
    first = beacon.start(client, user := unique_name("ann"), say="one")
    worker = psutil.Process(cluster.process(first["holder"]).process_id)
    beacon.assert_fenced(client, user, first, frozen_machine(worker))
    client.users.suspend(user)


def test_slow_handlers_do_not_evict_each_others_residents_forever(client: ClusterClient) -> None:
    tasks = [client.tasks.submit("tell_slowly", {"delay_s": 4}, user=unique_name("user")) for _ in range(USERS)]
    assert [len(each.result(WAIT_S)["starts"]) for each in tasks] == [1] * USERS


def test_every_message_is_kept_once_through_kills_and_wiped_disks(cluster: LocalCluster, client: ClusterClient) -> None:
    """Ten users share six places. Each kill hits the holder of a turn whose program has just stored its message."""
    done, turns = threading.Event(), dict.fromkeys((unique_name("user") for _ in range(USERS)), 0)

    def chat(user: str) -> None:
        while not done.is_set():
            reply = tell(client, user, say=str(turns[user]), pause_s=random.uniform(0, 0.3))
            turns[user] += 1
            assert reply["messages"] == [str(each) for each in range(turns[user])]
            done.wait(random.uniform(0, 5))

    with ThreadPoolExecutor(USERS) as pool:
        chats = [pool.submit(chat, user) for user in turns]
        try:
            for count in range(1, KILLS + 1):
                task = client.tasks.submit("tell", {"order": {"say": str(count), "pause_s": 1}}, user="victim")
                next(iter(task.stream()))
                time.sleep(0.2)
                cluster.kill(holder := task.get().attempts[-1].instance_id)
                shutil.rmtree(cluster.directory / "data" / holder)
                assert task.result(WAIT_S)["messages"] == [str(each + 1) for each in range(count)]
                cluster.start([holder])
                wait_until_whole(cluster, client)
        finally:
            done.set()
    for each in chats:
        each.result()
    replies = [tell(client, user) for user in turns]
    assert [each["messages"] for each in replies] == [list(map(str, range(count))) for count in turns.values()]
    print(f"{sum(turns.values())} turns, {sum(len(each['starts']) for each in replies)} starts")  # noqa: T201


def test_only_the_last_checkpoint_is_kept(tmp_path: Path) -> None:
    with app_cluster(tmp_path, APP, workers=1, change=lambda c: replace(c, blobs=replace(c.blobs, grace_s=2))) as one:
        client = one.client()
        for text in "abcd":
            tell(client, "ann", say=text, noise_mb=4)
        wait_until(lambda: client.users.show("ann").blob_bytes < 5 << 20, "the older checkpoints are collected")
        client.users.suspend("ann")
        time.sleep(3 * one.config.blobs.grace_s)
        client.users.resume("ann")
        last = tell(client, "ann")
        assert (last["messages"], len(last["starts"])) == (list("abcd"), 2)


def partition(directory: Path) -> None:
    addresses = [f"10.9.0.{each}" for each in (*hosts.MASTERS, *hosts.WORKERS)]
    command = [str(program("clusterctl")), "init", "machines", str(directory), *addresses, f"--app={APP}"]
    subprocess.run(command, check=True, capture_output=True)
    with Beacon.serving(address_of(OPERATOR)) as beacon:
        for path in directory.glob("machines/*/cluster.toml"):
            path.write_text(f'{path.read_text()}\n[sandbox]\nallowed_hosts = ["{beacon.address}"]\n')
        for host in (*hosts.MASTERS, *hosts.WORKERS):
            hosts.start(directory, host, None)
        with connect(config=directory / "cluster.toml") as client:
            wait_until(lambda: [pool for pool in client.pools.list() if len(pool.instances) == 3], "three instances")
            for is_owner in (False, True):
                wait_until(lambda: all(len(each.in_sync) == 3 for each in client.shards.list().shards), "replication")
                first = tell(client, user := unique_name("ann"))
                while (owner_of(client, user) == first["holder"]) != is_owner:
                    first = tell(client, user := unique_name("ann"))
                first = beacon.start(client, user, say="one")
                holder = int(first["holder"][1:])
                links = [(holder, each) for each in (*hosts.MASTERS, *hosts.WORKERS) if each != holder]
                beacon.assert_fenced(client, user, first, hosts.cut(*links))
                client.users.suspend(user)


def test_a_partitioned_holder_is_cut_off_although_it_could_reach_the_network(tmp_path: Path) -> None:
    """The holder is once another worker than the user's owner, and once the same."""
    hosts.run_on_hosts(partition, tmp_path / "cluster")


def test_a_scale_in_puts_it_to_sleep_first(tmp_path: Path, beacon: Beacon) -> None:
    def change(config: ClusterConfig) -> ClusterConfig:
        scaling = ScalingSettings((PoolScalingSettings("default", instances_min=0),))
        return replace(with_sandbox(config, beacon), scaling=scaling, workers=(replace(config.workers[0], app=""),))

    with app_cluster(tmp_path, APP, workers=1, change=change) as cluster:
        client = cluster.client()

        def scale_in_and_out(_: str) -> None:
            client.scaling.set_size("default", 0)
            wait_until(lambda: not client.instances.list().instances, "the instance is gone")
            client.scaling.set_size("default", 1)

        wait_until(lambda: client.scaling.set_paused("default", True) is None, "the pool is paused")
        client.scaling.set_size("default", 1)
        wait_until(lambda: [pool for pool in client.pools.list() if pool.instances], "an instance")
        beacon.assert_sleeps_first(client, scale_in_and_out)


def test_a_reload_puts_it_to_sleep_first(tmp_path: Path, beacon: Beacon) -> None:
    (path := tmp_path / "mine.py").write_text(source := Path(residents.__file__).read_text())
    config = with_sandbox(make_config(1, 1), beacon)
    save_directory(tmp_path / "cluster", replace(config, placement=replace(config.placement, shards=4, replicas=1)))
    dev = Running(tmp_path / "cluster", tmp_path / "output.log", "--app", "mine:app")
    try:
        dev.wait_for("Ctrl-C stops everything")
        with connect(config=dev.directory / "cluster.toml") as client:
            beacon.assert_sleeps_first(client, lambda _: path.write_text(f"{source}\nVERSION = 2\n"))
    finally:
        assert dev.end() == 0
