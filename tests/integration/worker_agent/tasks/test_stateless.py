"""Secrets, and messages during a turn. The gateway and the handlers are on a stateless instance."""

from __future__ import annotations

import base64
import gzip
import hashlib
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import requests
from click.testing import CliRunner

from coordinator.api.v1.state_pb2 import Mutation, ReadRequest, WriteRequest
from coordinator.cli.main import cli
from coordinator.client import ClusterClient, InvalidRequest, Retraction, TaskFailed, mint_user_token
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import key_hash
from coordinator.common.model.keys import SECRET_PREFIX
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.backups import backup_bytes
from tests.support.cluster import Cluster, unique_name
from tests.support.files import read_files
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address
from tests.support.handles import first_output
from tests.support.terminal import at_keyboard
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.behaviour
APP = "tests.support.apps.user_secrets:app"
VALUE = "pässword 7f3a9c1e5b"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        workers = replace(first, app=""), replace(second, stateless=True)
        placement = replace(config.placement, replicas=1)
        return replace(config, placement=placement, worker=replace(config.worker, app=""), workers=workers)

    with app_cluster(tmp_path_factory.mktemp("stateless"), "tests.support.apps.messages:app", change=change) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture
def user() -> str:
    return unique_name("user")


# Secrets


def has_value(client: ClusterClient, user: str, value: str | None, name: str = "mail") -> bool:
    """Return whether a task of the user reads this value."""
    found: object = client.tasks.submit("digest", {"name": name}, user=user).result(WAIT_S)
    return found == (value and hashlib.sha256(value.encode()).hexdigest())


def clusterctl(cluster: LocalCluster, *arguments: str | Path, typed: str = "", status: int = 0) -> str:
    done = run_clusterctl("--config", cluster.config_path, *arguments, typed=typed, merges_output=True)
    assert done.returncode == status, done.stdout
    assert VALUE not in done.stdout
    return done.stdout


@pytest.mark.full
def test_the_cli_sets_lists_and_deletes(cluster: LocalCluster, client: ClusterClient, user: str) -> None:
    """A value comes from a pipe or a hidden prompt. One among the arguments is refused, and not repeated."""
    clusterctl(cluster, "secrets", "set", user, "mail", typed=f"{VALUE}\n")
    assert has_value(client, user, VALUE)
    assert has_value(client, f"{user}-other", None)
    for arguments in (["mail", VALUE], ["mail", f"--value={VALUE}"], [f"mail={VALUE}"]):
        assert "standard input" in clusterctl(cluster, "secrets", "set", user, *arguments, status=2)
    assert "empty" in clusterctl(cluster, "secrets", "set", user, "mail", status=1)
    with at_keyboard(program("clusterctl"), "--config", cluster.config_path, "secrets", "set", user, "bot") as keyboard:
        keyboard.read_to("Value of bot: ")
        keyboard.type("typed-token")
        assert "typed-token" not in keyboard.read_to("set secret")
    assert has_value(client, user, "typed-token", "bot")
    listed = json.loads(clusterctl(cluster, "-o", "json", "secrets", "list", user))["secrets"]
    assert [(each["name"], len(each)) for each in listed] == [("bot", 2), ("mail", 2)]
    clusterctl(cluster, "secrets", "delete", user, "mail")
    assert "has no secret" in clusterctl(cluster, "secrets", "delete", user, "mail", status=1)
    assert "mail" not in clusterctl(cluster, "secrets", "list", user)
    assert has_value(client, user, None)


@pytest.mark.smoke("tokens and stateless instances")
def test_a_token_reaches_only_its_own_user(cluster: LocalCluster, client: ClusterClient, user: str) -> None:
    """Over HTTP, a user sets, lists and deletes. Others, limited tokens and suspended users are refused."""
    url, service = f"http://{gateway_address(cluster, 'w2')}/v1/secrets", client.tokens.create(unique_name("site"))

    def send(token: str, method: str, path: str = "", body: bytes = b"") -> requests.Response:
        headers = {"Authorization": f"Bearer {token}", "Connection": "close"}
        return requests.request(method, url + path, data=body, headers=headers, timeout=WAIT_S)

    own = mint_user_token(service, user)
    assert send(own, "PUT", "/mail", VALUE.encode()).status_code == 204
    refused = (
        mint_user_token(service, "other"),
        mint_user_token(service, user, tasks=["digest"]),
        client.tokens.create(unique_name("viewer"), role="reader"),
    )
    for token in refused:
        for method, path in ("PUT", "/mail"), ("DELETE", "/mail"), ("GET", ""):
            assert send(token, method, f"{path}?user={user}", b"x").status_code == 403
    for path, body, status in ("/a%20b", b"x", 400), ("/mail", b"\xff", 400), ("/mail", b"x" * 16_385, 413):
        assert send(own, "PUT", path, body).status_code == status
    assert send(own, "GET", "/mail").status_code == 405
    (listed,) = client.secrets.list(user=user)
    assert send(service, "GET", f"?user={user}").json() == {
        "secrets": [{"name": "mail", "updated_unix_ms": listed.updated_unix_ms}]
    }
    client.users.suspend(user)
    assert send(own, "DELETE", "/mail").status_code == 403
    client.users.resume(user)
    assert has_value(client, user, VALUE)
    assert send(own, "DELETE", "/mail").status_code == 204
    assert send(own, "GET").json() == {"secrets": []}
    audited = [
        line for line in clusterctl(cluster, "events", "audit", "--kind", "secrets").splitlines() if user in line
    ]
    assert ["SetSecret" in line for line in audited] == [True, False]


@pytest.mark.full
def test_a_rotation_encrypts_every_secret_again(cluster: LocalCluster, client: ClusterClient, user: str) -> None:
    """Values and times stay. A row that no key decrypts is counted, and holds up no other."""

    def read_row() -> bytes:
        read: Any = client.internal.send_state(
            ReadRequest(user=user, keys=[f"{SECRET_PREFIX}mail"], include_hidden=True)
        )
        return bytes(read.items[0].value)

    client.secrets.set("mail", VALUE, user=user)
    old_row = read_row()
    copy = Mutation(key=f"{SECRET_PREFIX}copy", put=old_row)
    client.internal.send_state(WriteRequest(user=user, mutations=[copy], include_hidden=True))
    listed = client.secrets.list(user=user)
    assert "cannot be decrypted" in clusterctl(cluster, "secrets", "rotate-key")
    assert read_row()[8:] != old_row[8:]
    assert client.secrets.list(user=user) == listed
    assert has_value(client, user, VALUE)


@pytest.mark.full
def test_a_full_user_can_still_replace_a_secret(client: ClusterClient, user: str) -> None:
    """The limits are 100 secrets and 16 KiB."""
    for number in range(100):
        client.secrets.set(str(number), "x", user=user)
    with pytest.raises(InvalidRequest, match="already has 100 secrets"):
        client.secrets.set("more", "x", user=user)
    with pytest.raises(InvalidRequest, match="exceeds 16384 bytes"):
        client.secrets.set("0", "x" * 16_385, user=user)
    client.secrets.set("0", "y" * 16_384, user=user)
    assert has_value(client, user, "y" * 16_384, "0")


def test_no_file_holds_a_value(cluster: LocalCluster, client: ClusterClient, user: str) -> None:
    """Search the data, logs, audit logs and a backup after a task has read a value and failed."""
    client.secrets.set("searched", VALUE, user=user)
    with pytest.raises(TaskFailed, match="after the read"):
        client.tasks.submit("digest", {"name": "searched", "fails": True}, user=user).result(WAIT_S)
    clusterctl(cluster, "backup", "create", backup := cluster.directory / "backup")
    files = read_files(cluster.directory)
    files[backup] = backup_bytes(backup)
    assert {backup} < {path for path, data in files.items() if b"secret/searched" in data}
    forms = VALUE[-10:].encode(), base64.b64encode(VALUE.encode())[:-4], VALUE.encode().hex().encode()
    assert not [path for path, data in files.items() if any(form in data for form in forms)]
    assert [path.parent.name for path in files if path.name == "cluster-keys.bin"] == ["w1"]


@pytest.mark.full
def test_a_row_does_not_decrypt_for_another_user_or_name(client: ClusterClient, user: str) -> None:
    """An operator who reads the hidden row gets ciphertext, and gains nothing by copying it."""
    client.secrets.set("mail", VALUE, user=user)
    read: Any = client.internal.send_state(ReadRequest(user=user, keys=[f"{SECRET_PREFIX}mail"], include_hidden=True))
    assert VALUE.encode() not in read.items[0].value
    for owner, name in (user, "copy"), (f"{user}-thief", "mail"):
        copy = Mutation(key=SECRET_PREFIX + name, put=read.items[0].value)
        client.internal.send_state(WriteRequest(user=owner, mutations=[copy], include_hidden=True))
        with pytest.raises(TaskFailed, match=r"cannot decrypt.*set it again"):
            has_value(client, owner, VALUE, name)


@pytest.mark.full
def test_export_import_and_erasure(cluster: LocalCluster, client: ClusterClient, user: str, tmp_path: Path) -> None:
    """An export has no secret, an import keeps them even if it replaces the user, and an erasure deletes them."""
    file, copy, bare = tmp_path / "export", f"{user}-copy", f"{user}-bare"
    client.state.put(user, "note", b"1")
    client.secrets.set("mail", VALUE, user=user)
    client.users.export(user, file)
    assert b"mail" not in gzip.decompress(file.read_bytes())
    client.secrets.set("mail", "the copy's own", user=copy)
    client.users.import_(copy, file)
    client.state.put(copy, "later", b"1")
    client.users.import_(copy, file, replace=True)
    assert [each.key for each in client.state.scan(copy)] == ["note"]
    assert has_value(client, copy, "the copy's own")
    client.users.erase(copy)
    assert has_value(client, copy, None)
    client.secrets.set("mail", VALUE, user=bare)
    assert "NO data" not in clusterctl(cluster, "users", "erase", bare)
    assert not client.secrets.list(user=bare)


@pytest.mark.full
def test_a_secret_outlives_its_machines_and_its_cluster(tmp_path: Path) -> None:
    """It is read after a master's failover, by a worker that joined later, and in a cluster restored from a backup."""
    with app_cluster(tmp_path / "old", APP, masters=3, workers=1) as old:
        client = old.client()
        client.secrets.set("mail", VALUE, user="ann")
        assert client.secrets.rotate_key().reencrypted == 1
        old.kill(leader := old.wait_leader())
        old.wait_leader(other_than=leader)
        old.add_worker("w2")
        wait_for_instances(old)
        clusterctl(old, "nodes", "drain", "w1", "--wait")
        (shard,) = (each for each in client.shards.list().shards if each.lo <= key_hash("ann") < each.hi)
        assert shard.primary == "w2"
        assert has_value(client, "ann", VALUE)
        clusterctl(old, "backup", "create", tmp_path / "backup")

    def change(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(each, app=APP) for each in config.workers)
        return replace(config, placement=replace(config.placement, shards=4, replicas=1), workers=workers)

    with Cluster(tmp_path / "new", masters=1, workers=1, change=change) as new:
        clusterctl(new, "restore", "masters", tmp_path / "backup", "--all", "--user-state")
        new.start()
        new.wait_leader()
        clusterctl(new, "restore", "shards", tmp_path / "backup")
        clusterctl(new, "resume")
        wait_for_instances(new)
        assert has_value(new.client(), "ann", VALUE)


# Messages


class User:
    def __init__(self, client: ClusterClient, directory: Path) -> None:
        self.client, self.name, self.gate = client, unique_name("ann"), directory / "gate"

    def chat(self, text: str, on_busy: str = "", **arguments: Any) -> TaskHandle:
        return self.client.tasks.submit("chat", {"text": text, **arguments}, user=self.name, on_busy=on_busy)

    def queue(self, first: str, *others: str) -> list[TaskHandle]:
        """Queue messages behind another task, so that all are there when the first one starts. It holds at the gate."""
        start = self.gate.with_name("start")
        self.client.tasks.submit("pause", {"gate": str(start)}, user=self.name)
        handles = [self.chat(first, gate=str(self.gate)), *map(self.chat, others)]
        start.touch()
        return handles

    def history(self) -> Any:
        return next(json.loads(each.value) for each in self.client.state.scan(self.name))


@pytest.fixture
def ann(cluster: LocalCluster, tmp_path: Path) -> User:
    return User(cluster.client(), tmp_path)


def test_a_user_interrupts_a_turn_over_http(cluster: LocalCluster, ann: User) -> None:
    """The turn starts again with both messages, and retracts its first answer."""
    turn = ann.chat("a", gate=str(ann.gate))
    stream = turn.stream(WAIT_S)
    assert next(stream) == "a"
    url = f"http://{gateway_address(cluster, 'w2')}/v1/tasks"
    token = mint_user_token(ann.client.tokens.create(unique_name("site")), ann.name)
    options: Any = {"headers": {"Authorization": f"Bearer {token}", "Connection": "close"}, "timeout": WAIT_S}
    message_id = requests.post(f"{url}/chat?on_busy=interrupt", json={"text": "b"}, **options).json()["id"]
    assert [next(stream), next(stream)] == [Retraction(["a"], [0]), "ab"]
    ann.gate.touch()
    message = requests.get(f"{url}/{message_id}?wait_s=45", **options).json()
    assert (message["result"], message["taken_by"], list(stream)) == ("ab", turn.id, [])
    assert requests.post(f"{url}/leaf?on_busy=interrupt", json={"gate": ""}, **options).status_code == 400


@pytest.mark.full
def test_a_turn_that_takes_nothing_steps_aside(cluster: LocalCluster, ann: User) -> None:
    """It continues after the message that interrupted it."""
    turn = ann.chat("a", gate=str(ann.gate), takes=False)
    first_output(turn)
    command = ["tasks", "submit", "chat", "--user", ann.name, "--args", '{"text":"b"}', "--on-busy", "interrupt"]
    assert CliRunner().invoke(cli, ["--config", str(cluster.config_path), *command, "--wait"]).stdout == "b\n"
    ann.gate.touch()
    assert (turn.result(WAIT_S), ann.history()) == ("a", ["b", "a"])


@pytest.mark.full
def test_a_turn_that_is_suspended_for_a_child_is_interrupted(ann: User) -> None:
    """It still holds its user's line. It steps aside, because starting again could submit a second child."""
    turn = ann.client.tasks.submit("delegate", {"gate": str(ann.gate)}, user=ann.name)
    wait_until(lambda: (task := turn.get()).wait.children and task.state == "waiting", "it is suspended")
    assert ann.client.tasks.submit("delegate", {"gate": ""}, user=ann.name).result(WAIT_S) == 1
    ann.gate.touch()
    assert turn.result(WAIT_S) == 1


@pytest.mark.full
def test_taken_messages_get_the_turns_outcome_after_a_restart(cluster: LocalCluster, ann: User) -> None:
    """Their callers see its output as it happens, and `tasks show` names it."""
    taker, *taken = ann.queue("a", "b", "c")
    assert first_output(taken[0]) == "abc"
    shown = CliRunner().invoke(cli, ["--config", str(cluster.config_path), "tasks", "show", taken[1].id]).output
    assert ["taken", "by", taker.id] in [line.split() for line in shown.splitlines()]
    later = ann.chat("d")
    cluster.kill("w1")
    cluster.start(["w1"])
    ann.gate.touch()
    assert [each.result(WAIT_S) for each in (taker, *taken, later)] == ["abc", "abc", "abc", "d"]
    assert (list(taken[1].stream(WAIT_S)), ann.history()) == (["abc"], ["abc", "d"])
