"""clusterctl as a process, and against an address where nothing listens."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from coordinator.api.records import CronJobSpec
from coordinator.cli import main as cli_main
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.provision import ensure
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import unique_name
from tests.support.forking import run_clusterctl
from tests.support.terminal import at_keyboard
from tests.unit.coordinator.cli.test_cli import free_address


def test_unencodable_value_is_a_usage_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A lone surrogate or a number beyond 64 bits gives one error line and exit status 2."""
    ensure(tmp_path, "fleet", [(Role.OPERATOR, "ann")])
    where = ["--address", free_address(), "--certificate-directory", str(tmp_path)]
    for arguments in (["shards", "show", "9" * 20], ["shards", "locate", "caf\udce9"]):
        assert cli_main.run([*where, *arguments]) == 2
        assert capsys.readouterr().err.startswith("error: ")


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_script(shell: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Each shell gets a script that asks clusterctl."""
    assert cli_main.run(["completion", shell]) == 0
    assert "_CLUSTERCTL_COMPLETE" in capsys.readouterr().out


def test_completion_asks_the_cluster(shared_cluster: LocalCluster) -> None:
    """Shell completion fetches worker and job names from the cluster, and offers those that match."""
    prefix = unique_name("job")
    jobs = {f"{prefix}-1", f"{prefix}-2"}
    shared_cluster.client().cron.apply(
        CronJobSpec(id=job, schedule="0 0 29 2 *", command=["true"]) for job in (*jobs, f"other-{prefix}")
    )
    for words, wanted in (("nodes show ", {"w1", "w2"}), (f"cron show {prefix}", jobs)):
        line = f"clusterctl --config {shared_cluster.config_path} {words}"
        variables = {"_CLUSTERCTL_COMPLETE": "bash_complete", "COMP_WORDS": line, "COMP_CWORD": str(line.count(" "))}
        assert {answer.split(",")[1] for answer in run_clusterctl(variables=variables).stdout.splitlines()} == wanted


def test_only_a_terminal_gets_wrapped_tables(shared_cluster: LocalCluster) -> None:
    """The row of a job with a long id is one line in a pipe, and a block of lines on a terminal."""
    job_id = unique_name("long" * 12)
    shared_cluster.client().cron.apply([CronJobSpec(id=job_id, schedule="0 0 29 2 *", command=["true"])])
    arguments = ("--config", shared_cluster.config_path, "cron", "list")
    try:
        (row,) = [line for line in run_clusterctl(*arguments).stdout.splitlines() if job_id in line]
        assert "0 0 29 2 *" in row
        with at_keyboard(program("clusterctl"), *arguments) as keyboard:
            keyboard.read_to(f"{job_id}\nSCHEDULE")
    finally:
        shared_cluster.client().cron.delete(job_id)


def test_completion_without_a_cluster_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    """With an unreachable cluster, completion prints neither candidates nor an error."""
    monkeypatch.setenv("COMP_WORDS", f"clusterctl --address {free_address()} nodes show w")
    monkeypatch.setenv("COMP_CWORD", "5")
    result = CliRunner().invoke(cli_main.cli, [], prog_name="clusterctl", env={"_CLUSTERCTL_COMPLETE": "bash_complete"})
    assert result.output.strip() == ""


def test_help_lists_every_exit_status(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli_main.run(["--help"]) == 0
    statuses = capsys.readouterr().out.partition("Exit status:")[2].partition("Options:")[0]
    assert re.findall(r"\d+", statuses) == ["0", "1", "2", "3", "4", "5"]


def test_help_imports_no_commands() -> None:
    """The top-level help lists feature commands without importing them or any slow library."""
    code = "import sys; from coordinator.cli.main import run; run(['--help']); print(*sys.modules)"
    *lines, modules = subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()
    assert any(line.startswith("  cron ") for line in lines)
    assert not {"grpc", "rich", "pydantic", "asyncio", "coordinator.features.cron"} & set(modules.split())


@pytest.mark.parametrize("command", ["nodes list", "state put ann a 1"])
def test_unreachable_cluster_gives_a_one_line_error(
    command: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """An unreachable cluster gives exit status 3 and an error with the address tried and the next step."""
    address = free_address()
    ensure(tmp_path, "fleet", [(Role.OPERATOR, "ann")])
    shown = ["--certificate-directory", str(tmp_path)]
    assert cli_main.run(["--address", address, *shown, "--timeout", "0.5", *command.split()]) == 3
    captured = capsys.readouterr()
    assert captured.out == ""
    said = " ".join(captured.err.split())
    assert said.startswith(f"error: cannot reach the cluster at {address} (from --address)")
    assert said.endswith("--config FILE (see tools/docs/reference/errors.md#unreachable)")
