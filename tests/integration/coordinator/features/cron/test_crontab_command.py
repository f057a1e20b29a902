"""An imported crontab line behaves in a real shell, and on a real cluster, as it does under cron."""

from __future__ import annotations

import getpass
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from coordinator.cli.main import cli
from tests.support.app_cluster import app_cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import wait_until
from tests.unit.coordinator.features.cron.test_import import convert

LEAP_DAY = "0 0 29 2 *"


def test_percent_signs_become_standard_input(tmp_path: Path) -> None:
    (job,), _ = convert(tmp_path, r"@daily echo 5\%; cat%it's%done", "--time-zone", "UTC")
    assert subprocess.check_output(job.command, text=True) == "5%\nit's\ndone\n"


@pytest.mark.skipif(sys.platform == "win32", reason="needs a POSIX shell")
@pytest.mark.parametrize(
    ("text", "options", "is_accepted"),
    [
        ("@daily /opt/mine\n", (), True),
        ("@daily /opt/theirs\n", (), False),
        ("@daily /opt/mine\n", ("--user", "somebody-else"), False),
        ("@daily /opt/theirs\n", ("--host", "web1", "--user", "ann"), True),
    ],
)
def test_a_pipe_without_a_host_must_be_this_accounts_crontab(tmp_path, monkeypatch, text, options, is_accepted):
    """Otherwise the crontabs of two servers would get one set, and the second would replace the first."""
    (tmp_path / "crontab").write_text("#!/bin/sh\necho '@daily /opt/mine'\n")
    (tmp_path / "crontab").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    result = CliRunner().invoke(cli, ["cron", "import", "-", "--time-zone", "UTC", *options], input=text)
    assert (result.exit_code == 0) is is_accepted
    assert is_accepted or "add --host and --user" in result.stderr


@pytest.mark.full
@pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX programs")
def test_two_servers_keep_their_own_jobs(tmp_path):
    """The same line runs on each server with its own variables, and an edit replaces only that server's job."""

    def configure(config):
        workers = tuple(
            replace(worker, labels=(("hostname", f"host-{worker.id}"),), allow_root_jobs=True)
            for worker in config.workers
        )
        return replace(config, workers=workers)

    with app_cluster(tmp_path, "tests.support.apps.cron_runs:app", change=configure) as cluster:
        client = cluster.client()

        def cron(*arguments, typed=""):
            done = run_clusterctl("--config", cluster.config_path, "cron", *arguments, typed=typed)
            assert done.returncode == 0, done.stderr
            return done.stdout

        def install(host, crontab):
            options = ("--host", host, "--user", getpass.getuser(), "--time-zone", "UTC")
            (tmp_path / "jobs.yaml").write_text(cron("import", "-", *options, typed=crontab))
            cron("apply", tmp_path / "jobs.yaml")

        def jobs():
            return [view.job for view in client.cron.list().jobs if view.job.spec.id.startswith("host-")]

        line = f'{LEAP_DAY} echo "$DB in $PWD"\n'
        install("host-w1", f"DB=orders\n{line}")
        install("host-w2", f"DB=users\n{line}")
        wait_until(lambda: [job.owner for job in jobs()] == ["w1", "w2"], "each job is on its own server")
        first, second = (job.spec for job in jobs())
        for spec, database in ((first, "orders"), (second, "users")):
            cron("trigger", spec.id)
            expected = f"{database} in {Path('~' + getpass.getuser()).expanduser()}"
            wait_until(lambda spec=spec: "succeeded" in cron("history", spec.id), "the run succeeds")
            assert expected in cron("logs", spec.id)

        install("host-w1", f"{LEAP_DAY} printf edited\n")
        edited, untouched = (job.spec for job in jobs())
        assert (edited.command[-1], untouched) == ("printf edited", second)
