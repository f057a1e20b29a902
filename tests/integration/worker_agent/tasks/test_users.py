"""One user as a whole. The handlers are on a stateless instance, and Redis holds a cache tier."""

import gzip
import json
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from coordinator.api.v1.state_pb2 import ScanRequest
from coordinator.apps.threads.model import channel_directory_users
from coordinator.cli.main import cli
from coordinator.client import ClusterClient, CoordinatorError, CorruptData, ErasureIncomplete, Refused, TaskNotFound
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.config.settings import ClusterConfig, StateSettings
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.apps.large import noise
from tests.support.files import list_files
from tests.support.servers.brokers import RedisServer, running
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

DATA = noise((1 << 20) + 5)
SECRET = {"text": "secret"}


@pytest.fixture(scope="module")
def redis(tmp_path_factory: pytest.TempPathFactory, redis_binary: Path) -> Iterator[RedisServer]:
    with running(RedisServer(redis_binary, tmp_path_factory.mktemp("redis"))) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, redis: RedisServer) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        first, *others = config.workers
        return replace(
            config,
            placement=replace(config.placement, replicas=1),
            worker=replace(config.worker, app=""),
            workers=(replace(first, stateless=True), *(replace(each, app="") for each in others)),
            tasks=replace(
                config.tasks,
                pools=(PoolSettings(name="default", cross_user_instances=True),),
            ),
            cache=replace(config.cache, redis_url=redis.url),
        )

    with app_cluster(tmp_path_factory.mktemp("users"), "tests.support.apps.erasure:app", change=change) as up:
        yield up


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def clusterctl(cluster: LocalCluster, *arguments: object) -> str:
    result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *map(str, arguments)])
    assert result.exit_code == 0, result.output
    return result.output


def row_keys(client: ClusterClient, user: str) -> list[str]:
    return [item.key for item in client.internal.send_state(ScanRequest(user=user, include_hidden=True)).items]


def private_entries(cluster: LocalCluster, redis: RedisServer) -> tuple[int, int]:
    (path,) = [each for each in list_files(cluster.directory) if each.name == "entries.db"]
    with closing(sqlite3.connect(path)) as database:
        (on_disk,) = database.execute("SELECT count(*) FROM fleet_cache").fetchone()
    return len(redis.call("KEYS", "fleet_cache:user-*")), on_disk


def test_erasing_leaves_nothing_and_new_tasks_start_empty(
    cluster: LocalCluster, client: ClusterClient, redis: RedisServer, tmp_path: Path
) -> None:
    """Another user keeps everything, and that user's redrive does not bring a child back."""
    submit, marker = client.tasks.submit, tmp_path / "held"
    kept = submit("remember", {"text": "kept"}, user="bob")
    handles = [submit("remember", SECRET, user="ann", idempotency_key="first")]
    for priority in ("P2", "P4"):
        handles += [submit(name, SECRET, user="ann", priority=priority) for name in ("remember", "fail", "wait")]
    handles.append(submit("hold", SECRET | {"marker": str(marker)}, user="ann"))
    parent = submit("notify", SECRET | {"to": "ann"}, user="bob")
    client.blobs.put("ann", "photo", DATA)
    expected = {"failed": 2, "running": 1, "succeeded": 3, "waiting": 5}
    wait_until(lambda: marker.exists() and client.users.show("ann").tasks == expected, "all kinds of task exist")
    assert "2 failed" in clusterctl(cluster, "users", "show", "ann")
    assert private_entries(cluster, redis) == (2, 2)

    assert clusterctl(cluster, "users", "erase", "ann").startswith("erased ann\nthe erased data is gone")
    assert "had NO data" in clusterctl(cluster, "users", "erase", "annn")
    assert not client.users.show("ann").exists
    assert row_keys(client, "ann") == [GENERATION_KEY]
    assert private_entries(cluster, redis) == (1, 1)
    for handle in handles:
        with pytest.raises(TaskNotFound):
            handle.result(WAIT_S)
    parent.signal("go")
    assert parent.result(WAIT_S) == "UserErased"
    assert "user=ann" in clusterctl(cluster, "events", "audit")

    again = submit("remember", {"text": "new"}, user="ann", idempotency_key="first")
    assert again.result(WAIT_S) == [[], None]
    assert submit("remember", {"text": "new"}, user="ann", idempotency_key="first").id == again.id
    with pytest.raises(TaskNotFound, match="erased"):
        handles[0].result(WAIT_S)
    assert submit("remember", SECRET, user="ann", priority="P4").result(WAIT_S) == [["new"], "new"]
    assert kept.result(WAIT_S) == [[], None]
    assert submit("remember", SECRET, user="bob").result(WAIT_S) == [["kept"], "kept"]


@pytest.mark.behaviour
def test_a_copy_has_the_data_and_paused_schedules(cluster: LocalCluster, client: ClusterClient, tmp_path: Path) -> None:
    """It also keeps the positions of a trimmed log."""
    path, entries = tmp_path / "cid.gz", [b"%d" % number for number in range(2500)]
    client.state.append("cid", "history", *entries)
    client.state.trim("cid", "history", before=7)
    client.state.put("cid", "binary", b"\xff")
    client.state.put("cid", "large", DATA)
    client.blobs.put("cid", "photo", DATA[::-1])
    client.blobs.put("cid", "empty", b"")
    client.schedules.create("daily", "remember", SECRET, user="cid", cron="0 9 * * *")
    assert "log entries: 2,493" in clusterctl(cluster, "users", "export", "cid", path)
    clusterctl(cluster, "users", "import", "twin", path)
    assert client.state.positions("twin", "history") == range(7, 2500)
    assert client.state.page("twin", "history", 0, 3000).values == entries[7:]
    assert [each.value for each in client.state.read("twin", ["binary", "large"]).entries] == [b"\xff", DATA]
    assert [client.blobs.get("twin", name) for name in ("photo", "empty")] == [DATA[::-1], b""]
    assert [each.state for each in client.schedules.list(user="twin")] == ["paused"]
    assert client.schedules.resume("daily", user="twin") == 1

    with pytest.raises(Refused, match="already exists"):
        client.users.import_("twin", path)
    (cut := tmp_path / "cut.gz").write_bytes(path.read_bytes()[:-4])
    with pytest.raises(CorruptData, match="cut off"):
        client.users.import_("twin", cut, replace=True)
    assert client.users.show("twin").generation == 0

    lines = gzip.decompress(path.read_bytes()).splitlines(keepends=True)
    cut.write_bytes(gzip.compress(b"".join(each for each in lines if json.loads(each)["type"] != "part")))
    with pytest.raises(CorruptData, match="is incomplete"):
        client.users.import_("twin", cut, replace=True)
    values = [
        b'{"type": "value", "key": "%d", "value": ""}\n' % number for number in range(StateSettings().user_keys_max)
    ]
    cut.write_bytes(gzip.compress(b"".join([lines[0], *values, *lines[1:]]), 1))
    with pytest.raises(Refused, match="user_keys_max"):
        client.users.import_("twin", cut, replace=True)
    assert client.users.show("twin").generation == 0

    cut.write_bytes(gzip.compress(b"".join([lines[0], values[0], values[0], lines[-1]])))  # Only the shard refuses it.
    with pytest.raises(CoordinatorError, match=r"unfinished.*earlier data is erased"):
        client.users.import_("twin", cut, replace=True)
    assert client.users.show("twin").unfinished == "import"
    client.users.import_("twin", path)
    assert (client.state.length("twin", "history"), client.users.show("twin").unfinished) == (2493, "")
    with pytest.raises(Refused, match="has no state"):
        client.users.export("nobody", tmp_path / "nobody.gz")
    assert {each.name for each in tmp_path.iterdir()} == {"cid.gz", "cut.gz"}


def test_an_erasure_reaches_the_directory_of_a_channel_that_was_removed(client: ClusterClient) -> None:
    """This app has no channel."""
    directory_user = channel_directory_users()[7]
    client.state.put(directory_user, "telegram/address", b'{"user": "fay", "since_ms": 1}')
    client.users.erase("fay")
    assert not list(client.state.scan(directory_user))


@pytest.mark.behaviour
def test_an_erasure_names_what_it_missed_and_can_be_repeated(
    cluster: LocalCluster, client: ClusterClient, redis: RedisServer
) -> None:
    """The entry on the disk of an instance that was down is never served again."""
    client.tasks.submit("remember", SECRET, user="dee", priority="P4").result(WAIT_S)
    cluster.kill(instance := cluster.worker_ids[0])
    redis.kill()
    with pytest.raises(ErasureIncomplete, match=f"cache of worker {instance}.*cache tier redis"):
        client.users.erase("dee")
    redis.start()
    cluster.start([instance])
    wait_for_instances(cluster)
    assert client.tasks.submit("remember", {"text": "new"}, user="dee").result(WAIT_S) == [[], None]
    client.users.erase("dee")
    assert not client.users.show("dee").exists
