"""No command leaves a directory unusable by its owner, and a spoiled one gives one error with its repair."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordinator.local.daemons import program
from tests.integration.coordinator.cli.test_unknown_formats import APP, check_refused
from tests.support.accounts import ACCOUNT, as_account, can_switch_accounts
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.full

BACKUP = ROOT / "tests/data/frozen/0.1.0/state.backup"
RESTORE = f"clusterctl restore masters {BACKUP} --all"
UNKNOWN_ID = 54321
"""No account has it, like the owner of a container's volume."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A configured cluster without data, whose directory belongs to the service's account."""
    if not can_switch_accounts():
        pytest.skip("needs root, and mount namespaces")
    with Cluster(tmp_path, masters=1, workers=1) as cluster:
        give(tmp_path, ACCOUNT)
        yield cluster


def give(path: Path, account: str | int) -> None:
    subprocess.run(["chown", "-R", str(account), path], check=True)


def command_line(command: str) -> list[str]:
    name, *arguments = command.split()
    return [str(program(name)), *arguments]


def run_as_root(command: str, directory: Path) -> None:
    subprocess.run(command_line(command), cwd=directory, check=True, timeout=WAIT_S)


def run_as_service(command: str, directory: Path) -> subprocess.CompletedProcess[str]:
    arguments = [*as_account(directory), *command_line(command)]
    return subprocess.run(arguments, capture_output=True, text=True, timeout=WAIT_S)


def repair_as_advised(command: str, directory: Path) -> None:
    """Run a command as the service, which must fail with one line. Then run the `chown` of that line."""
    failed = run_as_service(command, directory)
    assert failed.returncode == 1, failed.stderr
    message = " ".join(failed.stderr.split())
    assert message.count(f"belongs to root, and {ACCOUNT} cannot") == 1, message
    assert "Errno" not in message
    (repair,) = re.findall(r"`sudo (chown .*?)`", message)
    subprocess.run(shlex.split(repair), check=True)


@contextmanager
def running(cluster: Cluster, prefix: list[str]) -> Iterator[None]:
    """Run the master and the worker until the block ends, and enter it once the cluster takes a write."""
    commands = [[*prefix, *command_line(each)] for each in ("coordinator --id m1", "worker-agent --id w1")]
    daemons = [subprocess.Popen(command, cwd=cluster.directory) for command in commands]
    try:
        client = cluster.client()
        wait_until(lambda: client.state.put("ann", "name", b"Ann"), "the cluster takes a write")
        yield
    finally:
        for daemon in reversed(daemons):
            daemon.terminate()
            daemon.wait(WAIT_S)


@pytest.mark.parametrize("has_directories", [False, True], ids=["new", "existing"])
@pytest.mark.parametrize(
    "command",
    [
        "coordinator --id m1",
        "worker-agent --id w1",
        "worker-agent --id w1 --join 127.0.0.1:1 --dir place",
        "clusterctl nodes join w1 --join 127.0.0.1:1 --dir place",
        f"clusterctl serve --dir place --app {APP}",
        f"clusterctl dev --dir place --app {APP}",
        pytest.param(RESTORE, id="restore masters"),
        pytest.param(f"clusterctl restore cluster {BACKUP} place", id="restore cluster"),
    ],
)
def test_root_is_refused_in_another_accounts_directory(cluster: Cluster, command: str, has_directories: bool) -> None:
    """Nothing changes, and the error says how to run the command."""
    if has_directories:
        for name in ("data/m1", "data/w1", "place"):
            (cluster.directory / name).mkdir(parents=True)
        give(cluster.directory, ACCOUNT)
    check_refused(command, cluster.directory, f"repeat the command with `sudo -u {ACCOUNT}`")


def test_what_root_may_do_leaves_every_file_to_its_owner(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """It renews and issues certificates, and takes a backup from a master that has never run."""
    assert run_as_service(f"{RESTORE} --config cluster.toml", cluster.directory).returncode == 0
    run_as_root("clusterctl certs issue --role master --id m1", cluster.directory)
    run_as_root("clusterctl certs issue --role worker --id w2", cluster.directory)
    run_as_root(f"clusterctl backup create {tmp_path_factory.mktemp('root')}/b --from data/m1", cluster.directory)
    assert {path.owner() for path in cluster.directory.rglob("*")} == {ACCOUNT}


def test_one_command_repairs_what_a_start_as_root_has_left(cluster: Cluster) -> None:
    """Root may use the directories that it has created for itself. The service then runs on the same data."""
    data = cluster.directory / "data"
    for name in ("m1", "w1"):
        (data / name).mkdir(parents=True)
    shutil.chown(data, ACCOUNT)
    with running(cluster, prefix=[]):
        pass
    repair_as_advised("coordinator --id m1", cluster.directory)
    repair_as_advised("worker-agent --id w1", cluster.directory)
    with running(cluster, as_account(cluster.directory)):
        pass

    shard = next(data.glob("w1/shards/*.sqlite"))
    for daemon, spoiled in (
        ("worker-agent --id w1", shard),
        ("worker-agent --id w1", cluster.certificates / "worker-w1.key"),
        ("coordinator --id m1", data / "m1/lock"),
        ("coordinator --id m1", data / "m1/vote.json"),
    ):
        give(spoiled, "root")
        repair_as_advised(daemon, cluster.directory)
        assert spoiled.owner() == ACCOUNT


@pytest.mark.parametrize(("command", "marker"), [("serve", "serve.json"), ("dev", "quickstart.json")])
@pytest.mark.parametrize("spoiled", [".", "cluster.toml", "data/m1"])
def test_a_spoiled_machine_starts_no_daemon(cluster: Cluster, command: str, marker: str, spoiled: str) -> None:
    """`serve` would otherwise restart a failing master forever."""
    place = cluster.directory / "place"
    place.mkdir(0o700)
    (place / "data/m1").mkdir(0o700, parents=True)
    (place / marker).write_text('{"master": "m1", "worker": "w1"}')
    config = cluster.config_path.read_text()
    (place / "cluster.toml").touch(0o600)
    (place / "cluster.toml").write_text(config)
    give(place, ACCOUNT)
    give(place / spoiled, "root")
    repair_as_advised(f"clusterctl {command} --dir place --app {APP}", cluster.directory)
    assert {path.owner() for path in place.rglob("*")} == {ACCOUNT}


@pytest.mark.parametrize(
    "command",
    [
        "worker-agent --id w1 --join 127.0.0.1:1 --dir place",
        "clusterctl nodes join w1 --join 127.0.0.1:1 --dir place",
        pytest.param(f"clusterctl restore cluster {BACKUP} place", id="restore cluster"),
    ],
)
def test_a_closed_directory_is_explained(cluster: Cluster, command: str) -> None:
    """The command line's parser would only say that it is not readable."""
    (cluster.directory / "place").mkdir(0o700)
    repair_as_advised(command, cluster.directory)


def test_a_volume_that_is_shared_through_a_group_is_used(cluster: Cluster) -> None:
    """As with Kubernetes' fsGroup, the directories are root's. So is lost+found, which stays closed."""
    group = int(subprocess.check_output(["id", "-g", ACCOUNT]))
    for name in ("data", "data/w1"):
        directory = cluster.directory / name
        directory.mkdir()
        (directory / "lost+found").mkdir(0o700)
        os.chown(directory, 0, group)
        directory.chmod(0o2770)
    with running(cluster, as_account(cluster.directory)):
        pass


def test_root_uses_a_new_volume_of_an_unknown_account_but_not_its_data(cluster: Cluster) -> None:
    """A container that runs as root often has such a volume. Data shows that a container with that id uses it."""
    give(cluster.directory, UNKNOWN_ID)
    run_as_root(RESTORE, cluster.directory)
    give(cluster.directory, UNKNOWN_ID)
    check_refused("coordinator --id m1", cluster.directory, f"`sudo -u '#{UNKNOWN_ID}'`")
