"""tools/quickstart with real processes: the self-check, a start, a restart, and errors."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.dev.check import STEPS
from coordinator.apps.dev.conversations import verify_history
from coordinator.apps.dev.quickstart import (
    MARKER_NAME,
    default_config,
    save_directory,
    with_example_jobs,
    with_workers,
)
from coordinator.client import connect
from coordinator.common.config.loader import load
from coordinator.local.daemons import running_with
from coordinator.local.errors import LocalError
from coordinator.local.local_cluster import make_config
from coordinator.local.machine import load_config
from tests.support.cluster import with_relaxed_elections
from tests.support.dashboard import Visitor
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.bootstrap import clusterctl_arguments
from tools.dev.environment import ROOT

CLUSTERCTL = str(Path(sys.executable).with_name("clusterctl"))


def run_quickstart(*arguments: str, timeout_s: float = WAIT_S) -> subprocess.CompletedProcess[str]:
    """Run quickstart until it exits."""
    return run_clusterctl(*clusterctl_arguments("quickstart", list(arguments)), timeout_s=timeout_s)


class Running:
    """A quickstart running in the background, on the free ports configured in its directory."""

    def __init__(self, directory: Path, log: Path, *arguments: str) -> None:
        self.directory = directory
        self.log = log
        with open(log, "ab") as output:
            command = [CLUSTERCTL, "dev", *arguments, "--dir", str(directory)]
            self.process = subprocess.Popen(command, stdout=output, stderr=subprocess.STDOUT, cwd=log.parent)

    def wait_for(self, text: str, timeout_s: float = WAIT_S) -> str:
        """Wait until the output contains `text`, and return the output."""
        give_up_at_s = time.monotonic() + timeout_s
        while True:
            said = self.log.read_text()
            if text in said:
                return said
            assert self.process.poll() is None, f"it ended: {said}"
            assert time.monotonic() < give_up_at_s, f"no {text!r} in: {said}"
            time.sleep(0.1)

    def ctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run clusterctl against this cluster."""
        return run_clusterctl("--config", self.directory / "cluster.toml", *arguments)

    def json(self, *arguments: str) -> object:
        """Run clusterctl and return its parsed JSON output."""
        done = self.ctl("-o", "json", *arguments)
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    def submit_printed_task(self) -> str:
        """Run the task command that the quickstart suggests, and return its output."""
        (command,) = re.findall(r".* tasks submit .*", self.log.read_text())
        done = subprocess.run(shlex.split(command), capture_output=True, text=True, timeout=WAIT_S, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def run_loop(self, job: str) -> None:
        """Trigger a job and wait until it succeeds."""
        self.json("cron", "trigger", job)
        self.wait_for_success(job)

    def wait_for_success(self, job: str) -> None:
        """Poll with a client, because each clusterctl costs a process."""
        with connect(config=self.directory / "cluster.toml") as client:
            wait_until(lambda: "succeeded" in [each.state for each in client.cron.history(job_id=job).launches], job)

    def end(self, number: signal.Signals = signal.SIGTERM) -> int:
        """Send a stop signal, wait, and return the exit status."""
        if self.process.poll() is None:
            self.process.send_signal(number)
        return self.process.wait(WAIT_S)


@pytest.fixture
def prepared(tmp_path: Path) -> Path:
    """Create a quickstart directory with two workers on free ports, as an earlier start would have left it."""
    directory, config = tmp_path / "quickstart", with_example_jobs(make_config(1, 2))
    save_directory(directory, replace(config, placement=replace(config.placement, shards=4)))
    return directory


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    """Run one quickstart for the tests at the end of this file, which start no other cluster."""
    directory = tmp_path_factory.mktemp("running") / "quickstart"
    save_directory(directory, with_example_jobs(with_relaxed_elections(make_config(3, 2))))
    quickstart = Running(directory, directory.with_name("output.log"))
    try:
        quickstart.wait_for("Ctrl-C stops everything")
        yield quickstart
    finally:
        quickstart.end()
        assert list(running_with(directory / "cluster.toml")) == []


@pytest.mark.cpu_bound
@pytest.mark.full
def test_check_option_passes_every_step(tmp_path: Path) -> None:
    """The check passes every step on real processes, exits with status 0, and leaves nothing running."""
    directory = tmp_path / "check"
    done = run_quickstart("check", "--dir", str(directory), timeout_s=5 * WAIT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.findall(r"^passed +(.*?) +[\d.]+ s$", done.stdout, re.MULTILINE) == list(STEPS)
    assert "exactly once and in order" in done.stdout
    assert list(running_with(directory / "cluster.toml")) == []


@pytest.mark.full
def test_the_cluster_serves_while_the_dashboard_hangs_and_after_it_fails(
    prepared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The dashboard's interpreter waits at a pipe before it imports anything, and then exits."""
    gate = tmp_path / "gate"
    os.mkfifo(gate)
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(
        f"import os, sys\nif '--supervised' in sys.orig_argv:\n    open({str(gate)!r}).read()\n    os._exit(3)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)
    dev = Running(prepared, tmp_path / "dev.log")
    try:
        dev.wait_for("Ctrl-C stops everything")
        assert "you said 'hi'" in dev.submit_printed_task()
        gate.write_text("")
        dev.wait_for("warning: the dashboard exited with status 3")
        assert "you said 'hi'" in dev.submit_printed_task()
    finally:
        assert dev.end() == 0


@pytest.mark.full
def test_second_start_keeps_the_data(prepared: Path, tmp_path: Path) -> None:
    """A second start keeps the data and can run another app, from the current directory."""
    (tmp_path / "my_agent.py").write_text(
        "from worker_agent import App, Context\napp = App()\n@app.task()\n"
        "async def recall(ctx: Context, index: int):\n    return (await ctx.state.tail('history', 9))[index]\n"
    )
    first = Running(prepared, tmp_path / "first.log")
    try:
        assert re.search(r"gateway +http://127.0.0.1:[1-9]", first.wait_for("Ctrl-C stops everything"))
        assert "each user has usd_per_day=10 " in first.log.read_text()
        assert "you said 'hi'" in first.submit_printed_task()
        ((url, secret),) = re.findall(r"(http://\S+)/login#(\S+)", first.wait_for("signs you in once"))
        assert "(operator)" in Visitor(url).sign_in(secret).get("/").text
        assert secret not in (prepared / "logs" / "ui.log").read_text()
        first.run_loop("loop_14")
        before = first.json("status")
        assert "unknown tasks" not in str(before)
        assert first.ctl("nodes", "set-weight", "w1", "2").returncode == 0
    finally:
        assert first.end(signal.SIGINT) == 0
    assert "stopped" in first.log.read_text()
    second = Running(prepared, tmp_path / "second.log", "--app", "my_agent:app")
    try:
        said = second.wait_for("Ctrl-C stops everything")
        assert "resuming" in said
        assert second.ctl("tokens", "list").stdout.count("dashboard-") == 1
        assert "my_agent:app (tasks: recall)" in said
        assert "you said 'hi'" in second.submit_printed_task()
        second.run_loop("loop_15")
        after = second.json("status")
        nodes = second.json("nodes", "list")
    finally:
        assert second.end() == 0
    assert isinstance(before, dict)
    assert isinstance(after, dict)
    assert isinstance(nodes, dict)
    assert before["cluster_id"] == after["cluster_id"]
    assert {view["node"]["id"]: view["node"]["weight"] for view in nodes["nodes"]} == {"w1": 2, "w2": 1}


@pytest.mark.full
def test_import_failure_names_file_and_line(prepared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A broken app is reported before a new or existing directory is changed."""
    (tmp_path / "broken.py").write_text("import os\nimport no_such_package\n")
    monkeypatch.chdir(tmp_path)
    before = load_config(prepared, MARKER_NAME)
    for directory in (prepared, tmp_path / "new"):
        done = run_clusterctl("dev", "--dir", directory, "--app", "broken:app")
        assert (done.returncode, done.stdout, done.stderr.count("\n")) == (1, "", 1)
        assert "broken.py:2: ModuleNotFoundError" in done.stderr
    assert load_config(prepared, MARKER_NAME) == before
    assert not (tmp_path / "new").exists()


def test_full_is_refused_after_a_small_cluster(prepared: Path) -> None:
    """Otherwise somebody who tries a failover would kill the only master."""
    done = run_clusterctl("dev", "--full", "--dir", prepared)
    assert done.returncode == 1
    assert f"the cluster in {prepared} has one; delete that directory" in done.stderr


def test_only_the_quickstart_is_large() -> None:
    """`clusterctl dev` has one master and no jobs, and tools/quickstart asks for three."""
    small = default_config(is_full=False, has_standard_ports=True)
    assert (len(small.masters), small.cron.jobs) == (1, ())
    assert "--full" in clusterctl_arguments("quickstart", [])


@pytest.mark.full
def test_a_failed_start_names_its_cause(tmp_path: Path) -> None:
    """A worker that hangs while it loads the app is named as the cause, although it must then be killed."""
    (tmp_path / "stuck.py").write_text(
        "import os, signal\nfrom worker_agent import App\napp = App()\n@app.task()\nasync def nothing(ctx): ...\n"
        "if os.environ.get('CLUSTER__WORKER__APP') or os.path.exists('seen'):\n    signal.pause()\n"
        "open('seen', 'w').close()\n"
    )
    save_directory(tmp_path / "dev", make_config(1, 1))
    script = (
        "from coordinator.cli.main import main; from coordinator.local import local_cluster;"
        "from coordinator.apps.dev import quickstart;"
        "quickstart.START_TIMEOUT_S, local_cluster.STOP_TIMEOUT_S = 8, 0.5; main()"
    )
    command = [sys.executable, "-c", script, "dev", "--dir=dev", "--app=stuck:app"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 1
    assert "w1 did not load the app and join" in done.stderr
    assert list(running_with(tmp_path / "dev" / "cluster.toml")) == []


@pytest.mark.parametrize("history", ["a", "abb", "ba"])
def test_check_rejects_lost_repeated_and_reordered_messages(history: str) -> None:
    """Any difference from the transcript fails the check."""
    with pytest.raises(LocalError, match="history of ann"):
        verify_history("ann", list(history), ["a", "b"])


def test_port_in_use_gives_a_one_line_error(prepared: Path) -> None:
    """A port in use is reported before anything starts."""
    config = load_config(prepared, MARKER_NAME)
    assert config is not None
    address = config.masters[0].peer_address
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", int(address.rpartition(":")[2])))
        listener.listen()
        done = run_clusterctl("dev", "--dir", prepared)
    assert (done.returncode, done.stdout) == (1, "")
    assert f"port in use: {address} (peer port of m1)" in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.full
def test_unusable_directories_are_rejected(tmp_path: Path) -> None:
    """An unrelated non-empty directory and a plain file are each rejected with one line."""
    foreign, file = tmp_path / "foreign", tmp_path / "file"
    foreign.mkdir()
    (foreign / "letter.txt").write_text("dear")
    file.write_text("")
    for directory, expected in ((foreign, "not empty"), (file, "ot a directory")):
        done = run_quickstart("--dir", str(directory))
        assert (done.returncode, done.stdout) == (1, "")
        assert expected in done.stderr
        assert done.stderr.count("\n") == 1
    assert (foreign / "letter.txt").read_text() == "dear"


@pytest.mark.full
def test_usage_errors_exit_with_status_2(tmp_path: Path) -> None:
    """Invalid worker counts, conflicting options and unknown options exit with status 2."""
    for arguments in (
        ["--workers", "0"],
        ["--workers", "many"],
        ["check", "--consul"],
        ["check", "--app=a:b"],
        ["--nosuch"],
    ):
        assert run_quickstart(*arguments, "--dir", str(tmp_path / "x")).returncode == 2
    assert not (tmp_path / "x").exists()


def test_packaged_jobs_match_the_example_configuration() -> None:
    """The installed package has the jobs of the cluster.toml in the repository, without the assistant's tasks."""
    loops = load(ROOT / "cluster.toml").cron.jobs
    expected = tuple(replace(job, task="", fan_out=False, python="time:time") for job in loops)
    assert with_example_jobs(default_config(is_full=True, has_standard_ports=True)).cron.jobs == expected


def test_saved_configuration_is_reloaded(tmp_path: Path) -> None:
    """A saved configuration loads unchanged, and more workers can be added to it."""
    config = with_workers(default_config(is_full=True, has_standard_ports=True), 2, has_standard_ports=True)
    save_directory(tmp_path / "new", config)
    again = load_config(tmp_path / "new", MARKER_NAME)
    assert again == config
    assert again is not None
    assert with_workers(again, 3, has_standard_ports=True).workers[-1].grpc_address == "127.0.0.1:7303"
    assert load_config(tmp_path / "nothing", MARKER_NAME) is None


@pytest.mark.full
def test_clusterctl_against_a_running_cluster(running: Running, tmp_path: Path) -> None:
    """clusterctl works on a real cluster: JSON parses, and exit statuses are correct."""
    (tmp_path / "jobs.yaml").write_text(
        f'jobs:\n- id: hello\n  schedule: "0 0 1 1 *"\n  command: ["{sys.executable}", "-c", "print(6 * 7)"]\n'
    )
    for arguments in (
        "status",
        "masters list",
        "nodes list",
        "nodes show w1",
        "shards list",
        "shards list --node w1",
        "shards show 1",
        "shards locate alice bob",
        "moves list --all",
        "rebalance status",
        "rebalance plan",
        f"cron apply {tmp_path}/jobs.yaml --dry-run",
        f"cron apply {tmp_path}/jobs.yaml",
        "cron list",
        "cron show hello",
        "cron pause hello",
        "cron resume hello",
        "cron trigger hello",
        "cron history hello",
        "events --latest 5",
    ):
        done = running.ctl(*arguments.split())
        assert (done.returncode, done.stderr) == (0, ""), arguments
    status = running.json("status")
    assert isinstance(status, dict)
    assert (status["shards"], status["nodes_by_state"], len(status["masters"])) == (64, {"active": 2}, 3)
    running.wait_for_success("hello")
    history = running.json("cron", "history", "hello")
    assert isinstance(history, dict)
    assert [(launch["state"], launch["output"]) for launch in history["launches"]] == [("succeeded", "42\n")]
    assert running.ctl("cron", "delete", "hello").returncode == 0
    split = running.json("shards", "split", "1")
    assert isinstance(split, dict)
    merged = running.ctl("shards", "merge", str(split["lower_shard_id"]), str(split["upper_shard_id"]))
    assert merged.returncode == 0, merged.stderr
    unsafe = running.ctl("nodes", "drain", "w1")
    assert unsafe.returncode == 1, "two workers cannot keep two replicas without one of them"
    assert "w1" in unsafe.stderr
    assert running.ctl("nodes", "show", "w9").returncode == 1
    assert running.ctl("rebalance", "pause").returncode == 0
    assert running.ctl("rebalance", "resume").returncode == 0
    assert running.ctl("rebalance", "wait").returncode == 0


@pytest.mark.full
def test_second_quickstart_on_a_running_directory_is_refused(running: Running) -> None:
    """A directory in use is rejected with one line that names its processes, and the first cluster keeps running."""
    done = run_quickstart("--dir", str(running.directory))
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.count("\n") == 1
    processes = {name: process for process, name in running_with(running.directory / "cluster.toml")}
    assert f"m1 (process {processes['m1']})" in done.stderr
    assert running.ctl("status").returncode == 0
