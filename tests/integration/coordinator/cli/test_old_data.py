"""Data from the version that kept tasks in dispatchers' shards. It wrote the files in tests/support/old_data.

Its cluster ran `tests.support.apps.guarantees`. User ann has a value, a log, a blob and the paused schedule `rest`. Of
four unfinished tasks, one is the run of cy's schedule `stuck`.
"""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.keys import SYSTEM_PREFIX
from tests.integration.worker_agent.tasks.guarantees.support import APP, history
from tests.support.access import clusterctl
from tests.support.app_cluster import wait_for_instances
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

OLD = ROOT / "tests/support/old_data"
BACKUP = OLD / "state.backup"


@pytest.mark.parametrize(("daemon_id", "name"), [("m1", "vote.json"), ("w1", "assignment.bin")])
def test_an_old_data_directory_is_refused_and_kept(tmp_path: Path, daemon_id: str, name: str) -> None:
    """The daemon exits with the steps of the upgrade."""
    with Cluster(tmp_path, masters=1, workers=1) as cluster:
        (directory := tmp_path / "data" / daemon_id).mkdir(parents=True)
        shutil.copy(OLD / name, directory)
        (daemon := cluster.process(daemon_id)).start()
        wait_until(lambda: daemon.exit_status, "it fails")
        assert f"{directory} was written by an earlier version" in daemon.last_log_line()
        assert "`clusterctl restore FILE --all --user-state`" in daemon.last_log_line()
    assert (directory / name).read_bytes() == (OLD / name).read_bytes()


@pytest.mark.full
def test_old_backups_and_exports_load_without_their_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """State and schedules continue, and the commands say how many tasks they skip."""

    def change(config: ClusterConfig) -> ClusterConfig:
        workers = tuple(replace(each, app=APP) for each in config.workers)
        return replace(config, workers=workers, placement=replace(config.placement, replicas=1))

    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    with Cluster(tmp_path, masters=1, workers=1, change=change) as cluster:
        assert "skips its 4 unfinished tasks" in " ".join(clusterctl(cluster, f"backup verify {BACKUP}").split())
        clusterctl(cluster, f"restore {BACKUP} --all --user-state")
        cluster.start()
        cluster.wait_leader()
        assert "skips its 4 unfinished tasks" in " ".join(clusterctl(cluster, f"restore {BACKUP} --load").split())
        clusterctl(cluster, "resume")
        wait_for_instances(cluster)
        client = cluster.client()
        client.users.import_("copy", OLD / "ann.export")
        for user in ("ann", "copy"):
            assert [(each.key, each.value) for each in client.state.scan(user, prefix="name")] == [("name", b"Ann")]
            assert client.blobs.get(user, "photo") == b"pixels" * 1000
            assert not client.tasks.list(user=user).tasks
            assert client.schedules.get("rest", user=user).state == "paused"
            client.tasks.submit("nap", {"seconds": 0}, user=user).result(WAIT_S)
            assert history(client, user) == ["woke", "woke"]

        def has_gone_on() -> bool:
            run = client.schedules.get("stuck", user="cy").last_run
            return bool(client.tasks.list(user="cy").tasks or (run and run.finished_unix_ms))

        wait_until(has_gone_on, "the schedule stops waiting for its skipped run")
        clusterctl(cluster, f"backup create {tmp_path / 'new'}")
    for old_row in ("journal/head/", "journal/rows/", "journal/open/", "tasks/default"):
        assert (SYSTEM_PREFIX + old_row).encode() in BACKUP.read_bytes()
        assert (SYSTEM_PREFIX + old_row).encode() not in (tmp_path / "new").read_bytes()
