"""Data from the version that kept tasks in dispatchers' shards. It wrote the files in tests/support/old_data."""

import shutil
from pathlib import Path

import pytest

from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tools.dev.environment import ROOT

OLD = ROOT / "tests/support/old_data"


@pytest.mark.parametrize(("daemon_id", "name"), [("m1", "vote.json"), ("w1", "assignment.bin")])
def test_an_old_data_directory_is_refused_and_kept(tmp_path: Path, daemon_id: str, name: str) -> None:
    """The daemon exits with the steps of the upgrade."""
    with Cluster(tmp_path, masters=1, workers=1) as cluster:
        (directory := tmp_path / "data" / daemon_id).mkdir(parents=True)
        shutil.copy(OLD / name, directory)
        (daemon := cluster.process(daemon_id)).start()
        wait_until(lambda: daemon.exit_status, "it fails")
        assert f"{directory} was written by an earlier version" in daemon.last_log_line()
        assert "`clusterctl users import`" in daemon.last_log_line()
    assert (directory / name).read_bytes() == (OLD / name).read_bytes()
