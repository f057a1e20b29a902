"""Job secrets in a real cluster: what each role and each local user can see."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.model.errors import Forbidden
from coordinator.common.runtime.files import read_if_exists
from coordinator.common.tls.certificates import Role, leaf_files
from coordinator.common.tls.credentials import load
from coordinator.common.tls.provision import ensure
from coordinator.local.local_cluster import LocalCluster
from tests.support.backups import backup_bytes
from tests.support.cluster import unique_name
from tests.support.files import list_files
from tests.support.forking import run_clusterctl
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(os.name != "posix", reason="needs sh and file modes")
JOB = unique_name("leaky")
SECRET = "inline-hunter2"
FILE_SECRET = "file-hunter2"
OUTPUT = f"{SECRET} {len(FILE_SECRET)}\n".encode()


def clusterctl(cluster: LocalCluster, *arguments: str, status: int = 0) -> str:
    """Run clusterctl, as the operator by default, and return all its output."""
    result = run_clusterctl("--config", cluster.config_path, *arguments)
    assert result.returncode == status, result.stderr
    return result.stdout + result.stderr


def run_job(cluster: LocalCluster) -> bytes:
    """Trigger the job and return its output as the operator sees it."""
    client = cluster.client()
    client.cron.trigger(JOB)
    return wait_until(lambda: client.cron.history(job_id=JOB).launches[0].output, "the job has run")


@pytest.fixture(scope="module")
def cluster(shared_cluster: LocalCluster, tmp_path_factory: pytest.TempPathFactory) -> LocalCluster:
    """Return the cluster, with a job that has printed its secret and failed."""
    key = tmp_path_factory.mktemp("secrets") / "key"
    key.write_text(f"{FILE_SECRET}\n")
    job = records.CronJobSpec(
        id=JOB,
        schedule="0 0 29 2 *",
        command=["sh", "-c", "echo $API_KEY ${#FROM_FILE}; exit 1"],
        environment={"API_KEY": SECRET},
        secret_files={"FROM_FILE": str(key)},
    )
    client = shared_cluster.client()
    assert SECRET not in str(client.cron.apply([job]))
    wait_until(lambda: client.cron.list(job_id=JOB).jobs[0].job.owner, "the job has an owner")
    assert run_job(shared_cluster) == OUTPUT
    return shared_cluster


@pytest.mark.parametrize("role", [Role.READER, Role.SERVICE, Role.WORKER])
def test_other_roles_see_no_values_and_no_output(cluster: LocalCluster, role: Role) -> None:
    """Definitions and history are readable but contain no secret, and the output is refused."""
    ensure(cluster.certificates, cluster.config.name, [(role, "bob")])
    credentials = load(leaf_files(cluster.certificates, role, "bob"))
    with ClusterClient([cluster.config.masters[0].grpc_address], credentials=credentials) as client:
        history = client.cron.history(job_id=JOB)
        assert history.output_redacted
        assert SECRET not in f"{history} {client.cron.list()} {client.status()}"
        with pytest.raises(Forbidden):
            list(client.cron.logs(JOB, history.launches[0].scheduled_at_unix_ms))


def test_show_edit_apply_keeps_the_secret(cluster: LocalCluster, tmp_path: Path) -> None:
    """Applying a redacted definition keeps the stored value. A copy under a new id has none and is refused."""
    shown = clusterctl(cluster, "cron", "show", JOB, "-o", "json")
    assert SECRET not in shown
    file = tmp_path / "job.json"
    file.write_text(shown.replace("exit 1", "exit 2"))
    diff = json.loads(clusterctl(cluster, "cron", "apply", str(file), "-o", "json"))
    assert [change["field"] for change in diff["changes"]] == ["command"]
    assert run_job(cluster) == OUTPUT
    file.write_text(shown.replace(JOB, "copy"))
    assert "environment.API_KEY is <redacted>" in clusterctl(cluster, "cron", "apply", str(file), status=1)


def test_files_are_private_and_logs_are_clean(cluster: LocalCluster, tmp_path: Path) -> None:
    """Only the owner can read data files and backups. A secret from a worker's file is in none of them."""
    assert "hunter2" not in clusterctl(cluster, "events")
    for log in (cluster.directory / "logs").iterdir():
        assert "hunter2" not in log.read_text(), log
    clusterctl(cluster, "backup", "create", str(tmp_path / "backup"))
    data = cluster.directory / "data"
    files = [path for path in [*list_files(data), tmp_path / "backup"] if "lock" not in path.name]
    for path in [*data.iterdir(), *files]:
        with suppress(FileNotFoundError):  # The daemons are running.
            assert not path.stat().st_mode & 0o077, path
    contents = [read_if_exists(path) or b"" for path in files]
    contents.append(backup_bytes(tmp_path / "backup"))
    assert any(SECRET.encode() in content for content in contents)
    assert not any(FILE_SECRET.encode() in content for content in contents)
