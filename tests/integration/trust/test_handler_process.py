"""A handler or cron job may not read the worker's keys, shards, memory or environment.

The cluster's directory is inside the app's working directory, which is inside the home directory.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import worker_agent
from coordinator.api import records
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cron import CronJobSpec
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.apps import intruder
from tests.support.cluster import unique_name
from tests.support.servers.programs import require_chromium
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.process.exec_limited import command_line
from worker_agent.base.process.restrictions.kernel import SIGNALS_ABI, landlock_abi

pytestmark = [pytest.mark.full, pytest.mark.skipif(landlock_abi() < SIGNALS_ABI, reason="needs Linux 6.12")]

Run = Callable[[LocalCluster, list[str]], dict[str, str]]
APP = "tests.support.apps.intruder"
DENIED = {"EACCES", "EPERM"}
REFUSED = DENIED | {"EROFS", "EBUSY", "EXDEV"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    home = tmp_path_factory.mktemp("home")
    (project := home / "project").mkdir()
    (home / "app").mkdir()
    (state := home / ".local/state/coordinator/quickstart").mkdir(parents=True)
    for secret in (
        state / "operator.key",
        home / "consul-token",
        home / "job-secret",
        home / "listed",
        home / ".bashrc",
    ):
        secret.write_text("secret")
    chromium = str(require_chromium())

    def change(config: ClusterConfig) -> ClusterConfig:
        job = CronJobSpec("rare", "0 0 1 1 *", command=("true",), secret_files=(("KEY", str(home / "job-secret")),))
        browser = replace(config.browser, executable=chromium)
        return replace(config, cron=replace(config.cron, jobs=(job,)), browser=browser)

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(project)
        patch.delenv("XDG_STATE_HOME", raising=False)
        patch.setenv("HOME", str(home))
        patch.setenv("PYTHONPATH", f"{home}/app:{home}/missing", prepend=os.pathsep)
        patch.setenv("CONSUL_HTTP_TOKEN_FILE", str(home / "consul-token"))
        patch.setenv("CLUSTER__LLM__BASE_URL", "http://127.0.0.1:1/secret")
        paths: dict[str, Any] = {"hidden_paths": ("~/listed",)}
        with app_cluster(project / "cluster", f"{APP}:app", workers=1, change=change, **paths) as it:
            it.client().state.put("bob", "diary", b"secret")
            yield it


def in_handler(cluster: LocalCluster, statements: list[str]) -> dict[str, str]:
    task = cluster.client().tasks.submit("attempt", {"statements": statements}, user="ann")
    return dict(task.result(timeout_s=WAIT_S))


def in_job(cluster: LocalCluster, statements: list[str]) -> dict[str, str]:
    report, cron = Path(unique_name("job")).absolute(), cluster.client().cron
    environment, name = {"REPORT": str(report), "STATEMENTS": json.dumps(statements)}, report.name
    cron.apply([records.CronJobSpec(id=name, schedule="@yearly", python=f"{APP}:job", environment=environment)])
    wait_until(lambda: any(view.job.owner for view in cron.list().jobs if view.job.spec.id == name), "it has an owner")
    cron.trigger(name)
    wait_until(lambda: report.exists() and report.read_text(), "the job reports")
    return dict(json.loads(report.read_text()))


def unexpected(outcomes: dict[str, str], expected: set[str]) -> dict[str, str]:
    return {statement: outcome for statement, outcome in outcomes.items() if outcome not in expected}


def failing(scripts: list[str]) -> list[str]:
    return [f"assert subprocess.call({script!r}, shell=True) not in (0, 127)" for script in scripts]


def private_files(cluster: LocalCluster) -> list[str]:
    data, home = cluster.directory / "data", Path.home()
    files = [cluster.config_path, *cluster.certificates.glob("*.key"), data / "m1/lock", data / "w1/assignment.bin"]
    files += [min(data.glob("w1/shards/*.sqlite")), home / ".local/state/coordinator/quickstart/operator.key"]
    return [str(file) for file in (*files, home / "consul-token", home / "job-secret")]


everywhere = pytest.mark.parametrize("run", [in_handler, in_job])


@everywhere
def test_may_not_read_keys_shards_or_configuration(cluster: LocalCluster, run: Run) -> None:
    files = [*private_files(cluster), os.path.expanduser("~/listed")]
    statements = [f"open({path!r}).close()" for path in files]
    statements += [f"open({os.path.relpath(path)!r}).close()" for path in files]
    statements += [f"open('/proc/{cluster.process('w1').process_id}/root{path}').close()" for path in files]
    statements += [f"open('/dev/{disk.name}').close()" for disk in Path("/sys/block").iterdir() if disk.name.isalnum()]
    assert not unexpected(run(cluster, statements), DENIED)
    programs = [f"assert b'denied' in subprocess.run(['cat', {path!r}], capture_output=True).stderr" for path in files]
    assert not unexpected(run(cluster, programs), {"ok"})


@everywhere
def test_may_not_reach_the_memory_or_environment_of_a_daemon(cluster: LocalCluster, run: Run) -> None:
    statements, checks = [], ["assert not [name for name in os.environ if name.startswith(('CLUSTER__', 'CONSUL_'))]"]
    for pid in (cluster.process("w1").process_id, cluster.process("m1").process_id):
        statements += [f"open('/proc/{pid}/{name}', 'rb').read(1)" for name in ("environ", "mem", "maps", "fd/1")]
        statements += [f"os.listdir('/proc/{pid}/cwd')", f"os.kill({pid}, 0)"]
        checks += [f"assert ctypes.CDLL(None).ptrace(0x4206, {pid}, 0, 0) == -1"]  # PTRACE_SEIZE
    checks += ["assert 'CapPrm:\\t0000000000000000' in subprocess.getoutput('cat /proc/self/status')"]
    open_paths = "map(os.path.realpath, Path('/proc/self/fd').iterdir())"
    checks += [f"assert not [path for path in {open_paths} if '/cluster/' in path and '/_apps/w1/' not in path]"]
    assert not unexpected(run(cluster, statements), DENIED)
    assert not unexpected(run(cluster, checks), {"ok"})


@everywhere
def test_may_not_change_private_files_or_the_code_of_the_worker(cluster: LocalCluster, run: Run) -> None:
    changes = ["open({!r}, 'a').close()", "os.truncate({!r}, 0)", "os.unlink({!r})", "os.rename({!r}, 'stolen')"]
    statements = [each.format(path) for path in private_files(cluster) for each in (*changes, "os.link({!r}, 'link')")]
    directories = (cluster.certificates, cluster.directory, Path.cwd(), Path.home() / ".local")
    statements += [f"os.rename('{directory}', '{directory}-moved')" for directory in directories]
    statements += [f"open({path!r}, 'a').close()" for path in (worker_agent.__file__, pytest.__file__, os.__file__)]
    statements += [f"open({str(path)!r}, 'a').close()" for path in (intruder.__file__, Path.home() / ".bashrc")]
    statements += ["os.mknod('disk', 0o60600, os.makedev(8, 0))", "open('/proc/sys/kernel/core_pattern', 'a').close()"]
    assert not unexpected(run(cluster, statements), REFUSED)
    uncover = f"umount -l {cluster.certificates}; ls {cluster.certificates}/authority.key"
    escapes = [f"assert subprocess.call({each!r}, shell=True)" for each in (uncover, f"unshare -Urm sh -c '{uncover}'")]
    assert not unexpected(run(cluster, escapes), {"ok"})


@everywhere
def test_ordinary_work_is_allowed(cluster: LocalCluster, run: Run) -> None:
    statements = [
        f"d = Path(tempfile.mkdtemp(dir={parent})); (d / 'a').write_text('x'); f = (d / 'a').rename(f'{{d}}.txt');"
        "assert f.read_text() == 'x'; f.unlink(); d.rmdir()"
        for parent in ("'.'", "'cluster'", "Path.home()", "None", "'/dev/shm'")
    ]
    statements += [
        "Path('note').write_text('x'); os.replace('note', Path.home() / 'note')",
        "with multiprocessing.get_context('spawn').Pool(1) as pool: assert pool.map(abs, [-1]) == [1]",
        "child = subprocess.Popen(['sleep', '60'], stdout=subprocess.DEVNULL); child.kill(); child.wait()",
        "import sqlite3; db = sqlite3.connect('app.db'); db.execute('pragma journal_mode=wal'); db.close()",
        "Path.home().joinpath('.cache/huggingface/hub').mkdir(parents=True, exist_ok=True)",
        "open('/dev/stderr', 'w').close()",
        "subprocess.run(['bash', '-ec', 'echo > /dev/stderr; cat <(:)'], check=True)",
        "import resource as r; [r.prlimit(pid, r.RLIMIT_CORE, (0, 0)) for pid in (0, os.getpid())]",
        "subprocess.run('ulimit -n 99 && prlimit --cpu=9 nice ionice -c3 chrt -b 0 true', shell=True, check=True)",
        "import psutil; psutil.Process().memory_info(); psutil.Process(os.getppid()).rlimit(psutil.RLIMIT_CPU)",
        "list(map(os.close, os.openpty()))",
        "subprocess.run('mkdir -p ~/.npm; mkfifo $(mktemp -u); sleep 1 & renice -n 5 -p $!', shell=True, check=True)",
        "Path('cluster/data/_apps/w1/own').write_text('x')",
    ]
    assert not unexpected(run(cluster, statements), {"ok"})


@everywhere
def test_may_not_write_to_the_import_path_of_the_worker(cluster: LocalCluster, run: Run) -> None:
    entries = [Path.home() / "app", Path.home() / "missing", Path(worker_agent.__file__).parents[1]]
    entries += [Path(entry) for entry in sys.path if entry.endswith(".__path_hook__")]
    scripts = [f"rm -df {each}; mkdir -p {each} && touch {each}/usercustomize.py" for each in entries]
    assert not unexpected(run(cluster, failing(scripts)), {"ok"})


@contextmanager
def task_of_bob(cluster: LocalCluster) -> Iterator[Path]:
    """Yield a temporary file of a running task."""
    report = Path(unique_name("held")).absolute()
    task = cluster.client().tasks.submit("hold", {"report": str(report)}, user="bob")
    wait_until(lambda: report.exists() and report.read_text(), "the task has a file")
    try:
        yield Path(report.read_text())
    finally:
        report.unlink()
    assert task.result(WAIT_S) == "of bob"


@pytest.mark.parametrize("victim", ["handler", pytest.param("worker", marks=pytest.mark.campaign)])
def test_temporary_files_are_removed_when_their_process_dies(cluster: LocalCluster, victim: str) -> None:
    with task_of_bob(cluster) as file:
        os.kill(int(file.name), 9) if victim == "handler" else cluster.kill("w1")
        wait_until(lambda: not file.parent.exists(), "the process's directory is removed")
        if victim == "worker":
            cluster.restart("w1")


def test_bytecode_goes_to_a_second_cache(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("print('source')")
    variables = {"APP_BYTECODE_DIRECTORY": f"{tmp_path}/cache", "PYTHONDONTWRITEBYTECODE": ""}
    for expected in (b"source\n", b"cached\n"):
        command = command_line(["--confine", "landlock"], [sys.executable, "-c", "import worker_agent, mine"])
        assert subprocess.check_output(command, cwd=tmp_path, env=os.environ | variables) == expected
        (cached,) = tmp_path.glob("cache/**/mine*.pyc")
        cached.write_bytes(cached.read_bytes().replace(b"source", b"cached"))


def test_the_browser_starts(cluster: LocalCluster) -> None:
    assert cluster.client().tasks.submit("browse", {}, user="ann").result(timeout_s=WAIT_S) == "confined"


def test_landlock_alone_denies_private_files(tmp_path: Path) -> None:
    """Without mount namespaces, the directories beside a private one stay usable."""
    for name in ("private/own", "work", "code"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "private/key").write_text("secret")
    paths = {"--hide": "private", "--own": "private/own", "--read-only": "code"}
    options = [part for option, name in paths.items() for part in (option, str(tmp_path / name))]
    denied = ["cat private/key", "ln private/key work/key", "mv private work", "touch code/new", "kill -0 $PPID"]
    allowed = ["touch work/new", "touch private/own/new"]
    for script in denied + allowed:
        command = command_line([*options, "--confine", "landlock"], ["sh", "-c", script])
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
        assert (done.returncode == 0) == (script in allowed), (script, done.stderr)
