"""Users are exported, imported and erased while their shard splits, moves or fails over."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from coordinator.api.v1.state_pb2 import ScanRequest
from coordinator.client import ClusterClient, CoordinatorError, TaskNotFound
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.apps.large import noise
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(600)]

DATA = noise(300_000)
ENTRIES = [b"%d" % number for number in range(1500)]
KEYS = [f"key{number}" for number in range(600)]
"""An erasure deletes them in several writes."""
USERS = 4


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with app_cluster(tmp_path_factory.mktemp("chaos"), "tests.support.apps.erasure:app", workers=3) as running:
        yield running


def repeat(call: Callable[[], object]) -> None:
    """Call again after a CoordinatorError, as the errors advise."""

    def has_worked() -> bool:
        call()
        return True

    wait_until(has_worked, "the call succeeds", timeout_s=3 * WAIT_S)


def populate(client: ClusterClient, user: str, path: Path) -> list[TaskHandle]:
    """Give a user the exported data, a dead letter, a waiting task with a delayed child, and a schedule."""
    client.users.import_(user, path)
    handles = [client.tasks.submit(name, {"text": user}, user=user) for name in ("remember", "fail", "wait")]
    handles[0].result(WAIT_S)
    return handles


def check_data(client: ClusterClient, user: str) -> None:
    assert client.state.page(user, "log", 0, 2000).values == ENTRIES
    assert [each.value for each in client.state.read(user, KEYS).entries] == [each.encode() for each in KEYS]
    assert client.blobs.get(user, "photo") == DATA


def check_erased(client: ClusterClient, user: str) -> None:
    assert not client.users.show(user).exists
    rows = client.internal.send_state(ScanRequest(user=user, include_hidden=True)).items
    assert [each.key for each in rows] == [GENERATION_KEY]


def primary(client: ClusterClient, key: str) -> str:
    shard_id = client.shards.locate([key]).locations[0].shard_id
    return next(shard.primary for shard in client.shards.list().shards if shard.id == shard_id)


def split(cluster: LocalCluster, client: ClusterClient, key: str) -> None:
    parent = client.shards.locate([key]).locations[0].shard_id
    repeat(lambda: client.shards.split(parent))
    wait_until(lambda: client.shards.locate([key]).locations[0].shard_id != parent, "the shard is split")


def move(cluster: LocalCluster, client: ClusterClient, key: str) -> None:
    worker = primary(client, key)
    repeat(lambda: client.nodes.drain(worker))
    wait_until(lambda: not client.shards.list(node_id=worker).shards, "its shards have moved", timeout_s=3 * WAIT_S)
    client.nodes.undrain(worker)


def kill(cluster: LocalCluster, client: ClusterClient, key: str) -> None:
    cluster.kill(worker := primary(client, key))
    wait_until(lambda: primary(client, key) not in ("", worker), "the shard has failed over")
    cluster.start([worker])


@pytest.mark.parametrize("fault", [split, move, kill])
def test_nothing_of_an_erased_user_remains_and_others_lose_nothing(
    cluster: LocalCluster, tmp_path: Path, fault: Callable[[LocalCluster, ClusterClient, str], None]
) -> None:
    """All three operations go on for as long as the fault lasts, and so do the turns of another user."""
    cluster.wait_ready()
    wait_for_instances(cluster)
    client, path, prefix = cluster.client(), tmp_path / "seed.gz", fault.__name__
    client.state.append(seed := f"{prefix}-seed", "log", *ENTRIES)
    with ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda key: client.state.put(seed, key, key.encode()), KEYS))
    client.blobs.put(seed, "photo", DATA)
    client.users.export(seed, path)
    shard_id = client.state.describe_user(seed).shard_id
    located = client.shards.locate(names := [f"{prefix}-{number}" for number in range(1000)]).locations
    kept, copy, *erased = [name for name, at in zip(names, located, strict=True) if at.shard_id == shard_id][
        : USERS + 2
    ]
    kept_handles = populate(client, kept, path)
    handles = [handle for user in erased for handle in populate(client, user, path)]
    handles += [
        client.tasks.submit("hold", {"text": user, "marker": str(tmp_path / user)}, user=user) for user in erased
    ]
    for user in erased:
        client.schedules.create("often", "remember", {"text": user}, user=user, every_s=60)
    is_over, turns = threading.Event(), [kept]

    def rounds() -> Iterator[int]:
        return itertools.takewhile(lambda number: number < USERS or not is_over.is_set(), itertools.count())

    def erase(user: str) -> None:
        repeat(lambda: client.users.erase(user))
        repeat(lambda: check_erased(client, user))  # Now, because the next erasure would hide what this one has left.

    def erase_in_turn() -> None:
        for number in rounds():
            erase(user := erased[number % USERS])
            if not is_over.is_set():  # So that each erasure has something to do.
                with suppress(CoordinatorError):
                    handles.append(client.tasks.submit("wait", {"text": user}, user=user))
                    client.users.import_(user, path, replace=True)
                erase(user)

    def make_copies() -> None:
        for _ in rounds():
            repeat(lambda: client.users.export(seed, tmp_path / "again.gz"))
            repeat(lambda: client.users.import_(copy, tmp_path / "again.gz", replace=True))
            repeat(lambda: check_data(client, copy))

    def take_turn(text: str) -> None:
        client.tasks.submit("remember", {"text": text}, user=kept, idempotency_key=text).result(WAIT_S)

    def take_turns() -> None:
        for text in map(str, rounds()):
            repeat(partial(take_turn, text))
            turns.append(text)

    with ThreadPoolExecutor() as threads:
        jobs = [threads.submit(job) for job in (erase_in_turn, make_copies, take_turns)]
        try:
            fault(cluster, client, erased[0])
        finally:
            is_over.set()
        for job in jobs:
            job.result()

    cluster.wait_ready()
    wait_for_instances(cluster)
    for user in erased:
        check_erased(client, user)
    for handle in handles:
        with pytest.raises(TaskNotFound):
            handle.get()
    for user in (seed, kept, copy):
        check_data(client, user)
    history = [value for page in client.state.pages(kept, "history") for value in page.values]
    assert history == [f'"{text}"'.encode() for text in turns]
    assert client.users.show(kept).schedules == 1
    kept_handles[2].signal("never")
    kept_handles[2].result(WAIT_S)
    assert client.users.show(kept).tasks == {"failed": 1, "succeeded": len(turns) + 1, "waiting": 1}
