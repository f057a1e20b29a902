"""A resident's files over time, on a real cluster: new versions of its program, their size, and repairs."""

import json
import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.client import TaskFailed
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.tls.certificates import Role
from coordinator.local.local_cluster import LocalCluster
from tests.integration.worker_agent.residents.observers import tell, work_between_turns
from tests.support.access import certify, clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until
from worker_agent import App

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

LIMIT_MB = 10
MIGRATING_PROGRAM = """#!{python} -S
import http.server, pathlib, sys
schema = pathlib.Path("schema")
if schema.exists() and int(schema.read_text()) > {schema}:
    sys.exit("my database is from a newer version")
schema.write_text("{schema}")
if {schema} == 11:
    sys.exit("this release is broken")
http.server.HTTPServer(("127.0.0.1", 8000), http.server.SimpleHTTPRequestHandler).serve_forever()
"""
"""Like many programs, it upgrades its data when it starts, and refuses data of a later version."""
APP_MODULE = """
from tests.support.apps.residents import app

program = app.resident("program", command=["{directory}/{{version}}"], version="{version}", port=8000, memory_mb=64)

async def read(http):
    return (await http.get("/schema")).text

@app.task
async def schema(ctx):
    return await program.turn(ctx, read)
"""


def write_app(directory: Path, version: str) -> None:
    (directory / "versioned.py").write_text(APP_MODULE.format(directory=directory / "programs", version=version))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, bubblewrap: None) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("files")
    (programs := directory / "programs").mkdir()
    for schema in (9, 10, 11):
        (programs / f"1.{schema}").write_text(MIGRATING_PROGRAM.format(python=sys.executable, schema=schema))
        os.chmod(programs / f"1.{schema}", 0o755)
    write_app(directory, "1.9")

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            config,
            alerts=replace(config.alerts, interval_s=1),
            sandbox=replace(config.sandbox, read_only_paths=(str(programs),)),
            workspace=replace(config.workspace, bytes_max=LIMIT_MB << 20),
        )

    with app_cluster(directory, "versioned:app", change=change) as running:
        yield running


def deploy(cluster: LocalCluster, version: str) -> None:
    write_app(cluster.directory, version)
    clusterctl(cluster, "releases reload --grace 0")


def schema(cluster: LocalCluster, user: str) -> Any:
    return cluster.client().tasks.submit("schema", user=user).result(WAIT_S)


def is_alerting(cluster: LocalCluster) -> bool:
    return "residents_nearly_full" in clusterctl(cluster, "status -o json")


def test_a_full_resident_alerts_and_still_takes_the_turn_that_deletes_a_file(cluster: LocalCluster) -> None:
    client, user = cluster.client(), unique_name("ann")
    tell(client, user, noise_mb=LIMIT_MB - 1, grow_mb=2)
    assert "9.0 MiB of 10 MiB" in clusterctl(cluster, f"residents list --user {user}")
    wait_until(lambda: is_alerting(cluster), "the alert fires")

    client.residents.restart("notes", user=user)
    wait_until(lambda: "workspace.bytes_max" in client.residents.get("notes", user=user).error, "it is too large")
    tell(client, user, delete="noise")
    assert client.residents.get("notes", user=user).size.bytes < 1 << 20
    wait_until(lambda: not is_alerting(cluster), "the alert ends")


def test_a_command_sees_the_latest_files_and_the_next_turn_sees_its_changes(cluster: LocalCluster) -> None:
    client, user = cluster.client(), unique_name("ann")
    work_between_turns(client, user, say="one", noise_mb=LIMIT_MB - 1)
    assert clusterctl(cluster, f"residents run {user} notes -- head -q messages later") == "one\nby itself"
    assert client.residents.get("notes", user=user).state == "asleep"

    output = clusterctl(cluster, f"residents run {user} notes -- rm noise messages missing", exit_code=1)
    assert "cannot remove 'missing'" in output
    assert "rm exited with status 1" in output
    assert client.residents.get("notes", user=user).size.bytes < 1 << 20
    assert json.loads(clusterctl(cluster, f"residents run -o json {user} notes -- echo hi"))["stdout"] == "hi\n"
    with pytest.raises(TaskFailed, match="its last version is kept"):
        client.residents.run("notes", ["truncate", "-s", f"{LIMIT_MB + 1}M", "starts"], user=user)
    assert tell(client, user, say="two")["messages"] == ["two"]


def test_a_command_repairs_a_resident_that_cannot_start(cluster: LocalCluster) -> None:
    client, user = cluster.client(), unique_name("ann")
    schema(cluster, user)
    client.residents.run("program", ["sh", "-c", "echo 99 > schema"], user=user)
    with pytest.raises(TaskFailed, match="from a newer version"):
        schema(cluster, user)
    client.residents.run("program", ["rm", "schema"], user=user)
    assert schema(cluster, user) == "9"


def test_only_an_operator_runs_a_command_and_it_is_audited(cluster: LocalCluster, tmp_path: Path) -> None:
    tell(cluster.client(), user := unique_name("ann"))
    certify(cluster, tmp_path, Role.SERVICE, "site")
    (tmp_path / "authority.crt").write_bytes((cluster.certificates / "authority.crt").read_bytes())
    assert "operator" in clusterctl(cluster, f"--certificate-directory {tmp_path} residents run {user} notes ls", 1)
    assert "has never run" in clusterctl(cluster, "residents run nobody notes ls", 1)
    clusterctl(cluster, f"residents run {user} notes -- echo password")
    audit = clusterctl(cluster, "events audit -o json")
    assert f"user={user} is_routed=True name=notes" in audit
    assert "password" not in audit


def test_a_command_binds_a_user_to_a_version_only_if_it_names_it(cluster: LocalCluster) -> None:
    client, ann, bob = cluster.client(), unique_name("ann"), unique_name("bob")
    assert (schema(cluster, ann), schema(cluster, bob)) == ("9", "9")
    deploy(cluster, "1.10")
    wait_until(lambda: schema(cluster, unique_name("new")) == "10", "the new version answers")
    client.residents.run("program", ["rm", "schema"], user=ann)
    client.residents.run("program", ["touch", "converted-by-{version}"], user=bob)
    deploy(cluster, "1.9")
    wait_until(lambda: schema(cluster, unique_name("new")) == "9", "the old version answers")
    assert (schema(cluster, ann), schema(cluster, bob)) == ("9", "10")


def test_a_rollback_keeps_each_user_on_the_version_that_wrote_their_files(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    """Version 1.10 is newer than 1.9. Version 1.11 changes the files but never starts, so it binds nobody."""
    client, user, copy = cluster.client(), unique_name("ann"), unique_name("copy")
    assert schema(cluster, user) == "9"
    deploy(cluster, "1.10")
    wait_until(lambda: schema(cluster, user) == "10", "the new version answers")
    deploy(cluster, "1.11")
    client.residents.run("program", ["touch", "by-hand"], user=user)
    with pytest.raises(TaskFailed, match="this release is broken"):
        schema(cluster, user)

    deploy(cluster, "1.9")
    assert (schema(cluster, user), schema(cluster, unique_name("bob"))) == ("10", "9")
    assert client.residents.run("program", ["echo", "{version}"], user=user).stdout == "1.10\n"
    client.users.export(user, tmp_path / "export")
    client.users.import_(copy, tmp_path / "export")
    assert schema(cluster, copy) == "10"

    (cluster.directory / "programs/1.10").unlink()
    with pytest.raises(TaskFailed, match=r"version 1\.10 has written this user's files"):
        schema(cluster, user)


@pytest.mark.parametrize(("command", "version"), [("a-{version}", "2.0-beta"), ("a-{version}", 2), ("a", "2.0")])
def test_a_version_must_have_an_order_and_select_a_program(command: str, version: Any) -> None:
    with pytest.raises(ValueError, match="version"):
        App().resident("notes", command=[command], version=version, port=8000)
