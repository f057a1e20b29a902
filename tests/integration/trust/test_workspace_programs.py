"""A program in a workspace gets no secrets, cannot harm other users, and does not outlive its block."""

from __future__ import annotations

import os
import shlex
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskFailed
from coordinator.dev.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.apps.workspace_programs import app
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.process.restrictions.kernel import SIGNALS_ABI, SOCKETS_ABI, landlock_abi
from worker_agent.sdk.testing import AppTester

pytestmark = [pytest.mark.full, pytest.mark.skipif(landlock_abi() < SIGNALS_ABI, reason="needs Linux 6.12")]

SECRET = "s3cret-value"
BYTES_MAX = 4 << 20
HOPPER = """
import os, socket, time
connection = socket.create_connection(("127.0.0.1", {port}))
if os.fork():
    time.sleep(0.1)
    os._exit(0)
os.closerange(0, 3)
end_s = time.monotonic() + {lifetime_s}
while time.monotonic() < end_s and not os.fork():
    try:
        os.setsid()
    except OSError:
        pass
os._exit(0)
"""
"""It keeps changing its process id and its group. The connection stays open for as long as it lives."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, workspace=replace(config.workspace, bytes_max=BYTES_MAX, memory_bytes_max=200 << 20))

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home := tmp_path_factory.mktemp("home"))
        (home / ".env").write_text(SECRET)
        patch.setenv("OPENAI_API_KEY", SECRET)
        with app_cluster(home / "cluster", "tests.support.apps.workspace_programs:app", workers=1, change=change) as it:
            yield it


def shell(cluster: LocalCluster, script: str, user: str = "") -> str:
    task = cluster.client().tasks.submit("shell", {"script": script}, user=user or unique_name("ann"))
    return str(task.result(WAIT_S))


def python(source: str) -> str:
    return shlex.join([sys.executable, "-I", "-S", "-c", source])


def hold(cluster: LocalCluster, script: str) -> tuple[Any, int, Path]:
    task = cluster.client().tasks.submit("hold", {"script": script}, user=unique_name("bob"))
    process_id, path = str(next(iter(task.stream(WAIT_S)))).split()
    return task, int(process_id), Path(path)


@contextmanager
def hopper_that_must_die() -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(WAIT_S)
        yield "env -i " + python(HOPPER.format(port=server.getsockname()[1], lifetime_s=2 * WAIT_S))
        with server.accept()[0] as connection:
            connection.settimeout(WAIT_S)
            assert connection.recv(1) == b""


def test_no_way_of_starting_a_program_passes_on_secrets(cluster: LocalCluster) -> None:
    environments = cluster.client().tasks.submit("every_starter", user=unique_name("ann")).result(WAIT_S)
    assert set(environments) == {"run", "copy", "system", "fork"}
    assert "CHOSEN=yes" in environments["copy"]
    for text in environments.values():
        assert "HOME=WORKSPACE\n" in text
        assert SECRET not in text
    output = shell(cluster, f"env; cat /proc/$PPID/environ {cluster.directory.parent}/.env")
    assert SECRET not in output
    assert output.count("Permission denied") == 2


def test_a_program_cannot_open_the_terminal_of_an_operator_or_another_user(cluster: LocalCluster) -> None:
    controller, terminal = os.openpty()
    try:
        name = os.ttyname(terminal)
        assert shell(cluster, f"(: < {name}); (: > {name})").count("Permission denied") == 2
    finally:
        os.close(controller)
        os.close(terminal)


def test_a_program_cannot_see_or_change_what_is_outside(cluster: LocalCluster) -> None:
    task, _, other = hold(cluster, "echo mine > file")
    before = (other / "file").stat()
    attacks = [
        "chmod 0 ..",
        "chmod 0 .",
        "chmod 0 $TMPDIR/..",
        "ls ..",
        "cat /etc/shadow",
        "touch ..",
        "ln -s .. up; chmod 0 up",
    ]
    attacks += [f"{command} {other}/file" for command in ("cat", "chmod 0", "touch -c", "chgrp $(id -g)", "rm", "ln")]
    attacks += [
        python("import os; os.setxattr('..', 'user.a', b'')"),
        python("import os; os.chmod(f'/proc/self/fd/{os.open(\"..\", os.O_PATH)}', 0)"),
        python("import os; os.chmod('..', 0, dir_fd=os.open('.', os.O_PATH))"),
        python("import os; os.utime(os.open('/dev/null', os.O_RDONLY))"),
        python("import ctypes; c = ctypes.CDLL(None); assert c.inotify_add_watch(c.inotify_init(), b'..', 256) > 0"),
    ]
    script = "\n".join(f"({each}) >/dev/null 2>&1 && echo {shlex.quote(each)}" for each in attacks)
    assert shell(cluster, script) == ""
    assert (other / "file").stat().st_ctime_ns == before.st_ctime_ns
    task.signal("go")
    task.result(WAIT_S)


def test_ordinary_tools_work_and_their_changes_are_kept(cluster: LocalCluster) -> None:
    script = """set -e; mkdir a; echo 'echo hi' > a/run; chmod 750 a/run; touch -d @1000000000 a/run; ln -s run a/link
        tar cf $TMPDIR/a.tar a; rm -r a; tar xpf $TMPDIR/a.tar; cp -a a b
        timeout 0.1 sleep 100 || setsid -w b/link"""
    assert shell(cluster, script, user := unique_name("ann")) == "hi\n"
    assert shell(cluster, "stat -c '%a %Y' b/run", user) == "750 1000000000\n"


def test_a_program_cannot_block_the_handler_or_share_kernel_objects(cluster: LocalCluster) -> None:
    attacks = ["mkfifo pipe", "mkfifo $TMPDIR/pipe", "flock -n /etc/passwd true", "taskset -p ffff $PPID"]
    attacks += ["echo 1000 > /proc/$PPID/oom_score_adj"]
    calls = ["shmget(0, 1, 0o600)", "semget(0, 1, 0o600)", "msgget(0, 0o600)", "mq_open(b'/a', 66, 0o600, None)"]
    calls += ["fcntl(os.open('leased', os.O_CREAT), 1024, 1)"]
    calls += ["syscall(250 if os.uname().machine == 'x86_64' else 219, 0, -4, 1)"]  # The account's keyring.
    attacks += [python(f"import ctypes, os; assert ctypes.CDLL(None).{call} >= 0") for call in calls]
    with ExitStack() as stack:
        path = f"{stack.enter_context(tempfile.TemporaryDirectory(dir='/tmp'))}/socket"
        for address in [f"\0{path}", *([path] if landlock_abi() >= SOCKETS_ABI else [])]:
            server = stack.enter_context(socket.socket(socket.AF_UNIX))
            server.bind(address)
            server.listen()
            attacks += [python(f"import socket; socket.socket(socket.AF_UNIX).connect({address!r})")]
        script = "\n".join(f"({each}) >/dev/null 2>&1 && echo {shlex.quote(each)}" for each in attacks)
        assert shell(cluster, script) == ""


def test_a_program_has_its_own_locks_sockets_and_affinity(cluster: LocalCluster) -> None:
    source = """import os, socket, sqlite3
os.sched_setaffinity(os.getpid(), os.sched_getaffinity(0))
sqlite3.connect("db").executescript("pragma journal_mode=wal; create table a(b)").connection.close()
for address in ("socket", f"\\0own{os.getpid()}"):
    with socket.create_server(address, family=socket.AF_UNIX), socket.socket(socket.AF_UNIX) as client:
        client.connect(address)"""
    assert shell(cluster, f"flock lock {python(source)} && bash -c 'cat <(echo done)'") == "done\n"


@pytest.mark.parametrize("in_workspace", [True, False])
def test_a_stolen_proxy_key_is_refused(cluster: LocalCluster, in_workspace: bool) -> None:
    script = python(
        "import http.client, sys; connection = http.client.HTTPConnection(sys.argv[1].split('/')[2])\n"
        "connection.request('GET', '/v1/models', headers={'Authorization': 'Bearer ' + sys.argv[2]})\n"
        "print(connection.getresponse().status)"
    )
    payload = {"script": script, "in_workspace": in_workspace}
    task = cluster.client().tasks.submit("with_proxy", payload, user=unique_name("bob"))
    arguments, status = str(next(iter(task.stream(WAIT_S)))).split("\n", 1)
    assert (status, shell(cluster, f"{script} {arguments}")) == ("200", "401\n")
    task.signal("go")
    task.result(WAIT_S)


@pytest.mark.parametrize(
    ("script", "error"),
    [
        (python("import os, time; os.fork(); a = b'x' * (120 << 20); time.sleep(1000)"), "workspace.memory_bytes_max"),
        ("for i in $(seq 300); do sleep 1000 & done; wait", "more than 256 processes"),
        (python("import os\nfor _ in range(3000): os.mkdir('d'); os.chdir('d')"), "more than 128 levels"),
    ],
    ids=["memory", "processes", "levels"],
)
def test_using_too_much_fails_the_task(cluster: LocalCluster, script: str, error: str) -> None:
    with pytest.raises(TaskFailed, match=error):
        shell(cluster, script)


def test_the_sample_of_the_guide_reads_limited_output(cluster: LocalCluster) -> None:
    task = cluster.client().tasks.submit("shell_of_guide", {"command": "yes | head -c 5M"}, user=unique_name("ann"))
    assert task.result(WAIT_S) == "y\n" * 50_000


def test_the_handler_follows_no_link_that_is_swapped_in(cluster: LocalCluster) -> None:
    script = f"for i in $(seq 30); do touch a; mv a answer; ln -sf {cluster.directory.parent}/.env answer; done"
    task = cluster.client().tasks.submit("read_during", {"script": script}, user=unique_name("ann"))
    assert SECRET not in task.result(WAIT_S)


def test_the_handler_cannot_be_raced_into_moving_a_link_outward(cluster: LocalCluster) -> None:
    script = python(
        "import os; os.mkdir('sub'); os.chdir('sub')\nfor _ in range(300):\n"
        " os.close(os.open('file', os.O_CREAT)); os.symlink('..', 'link')\n"
        " os.rename('file', 'answer'); os.rename('link', 'answer')"
    )
    assert not cluster.client().tasks.submit("move_during", {"script": script}, user=unique_name("ann")).result(WAIT_S)


@pytest.mark.parametrize("is_restored", [False, True])
def test_a_program_cannot_make_a_link_lead_outside(cluster: LocalCluster, is_restored: bool) -> None:
    setup, user = "mkdir -p a/b/c d/e; ln -s ../../.. a/b/c/top; ln -s . here; touch file\n", unique_name("ann")
    if is_restored:
        setup = shell(cluster, setup, user)
    attacks = [f"ln -sT {target} new" for target in ("/etc/passwd", "..", "here/..", "$PWD/..", "${PWD}x")]
    attacks += ["ln -sT .. a/b/c/top/new", "ln -sT .. $TMPDIR/new", "ln -P a/b/c/top new", "mv a/b/c/top new"]
    attacks += ["ln -L /etc/passwd new", "mv file ..", "mv $PWD $TMPDIR/../new"]
    moves = [
        "os.rename('a/b/', 'new')",
        "os.rename('a/b', os.environ['TMPDIR'] + '/new')",
        "assert not ctypes.CDLL(None).renameat2(-100, b'file', -100, b'a/b', 2)",  # An exchange.
        "os.rename('a/b/c', 'd/e/c'); os.rename('d/e', 'new')",
        "os.remove('d/e/c/top'); os.rename('d/e', 'new')",  # The handler may be halfway through the link.
    ]
    attacks += [python(f"import ctypes, os; {each}") for each in moves]
    script = "\n".join(f"({each}) >/dev/null 2>&1 && echo {shlex.quote(each)}" for each in attacks)
    assert shell(cluster, f"{setup}{script}\nmv d/e moved; ls moved", user) == "c\n"


def test_links_that_stay_inside_can_be_made_and_moved(cluster: LocalCluster) -> None:
    unnamed = "f = os.open('.', os.O_TMPFILE | os.O_RDWR); os.link(f'/proc/self/fd/{f}', 'named', src_dir_fd=f)"
    script = f"""set -e; mkdir -p $TMPDIR/a/package/bin; cd $TMPDIR/a/package; echo hi > run; ln -s ../run bin/run; cd
        {python("import os; os.rename(os.environ['TMPDIR'] + '/a/package/', 'package'); " + unnamed)}
        ln -s $PWD/package/bin/run absolute; ln -L absolute hard; ln -P absolute twin; mv twin package
        cat named hard package/twin"""
    assert shell(cluster, script) == "hi\nhi\n"


@pytest.mark.parametrize("task", ["shell", "capture"])
def test_a_program_cannot_flood_the_handler(cluster: LocalCluster, task: str) -> None:
    flood = cluster.client().tasks.submit(task, {"script": "yes | head -c 65M >&2"}, user=unique_name("ann"))
    with pytest.raises(TaskFailed, match="bytes to its pipes"):
        flood.result(WAIT_S)


@pytest.mark.parametrize("how", ["flock", "lockf", "sqlite"])
def test_the_event_loop_does_not_wait_for_a_programs_lock(cluster: LocalCluster, how: str) -> None:
    script = python(
        "import fcntl, time; file = open('db', 'w'); fcntl.flock(file, 2); fcntl.lockf(file, 2)\n"
        "print(flush=True); time.sleep(1000)"
    )
    task = cluster.client().tasks.submit("lock_on_loop", {"script": script, "how": how}, user=unique_name("ann"))
    with pytest.raises(TaskFailed, match="is locked"):
        task.result(WAIT_S)


def test_the_event_loop_does_not_sleep_between_retries_of_a_wal(cluster: LocalCluster) -> None:
    """Each read would sleep for 10 s while a program holds all the locks of the readers."""
    script = python(
        "import fcntl, sqlite3, time; database = sqlite3.connect('db')\n"
        "database.executescript('pragma journal_mode=wal; create table t(b)')\n"
        "fcntl.lockf(file := open('db-shm', 'r+'), 2, 5, 123); print(flush=True); time.sleep(1000)"
    )
    task = cluster.client().tasks.submit("lock_on_loop", {"script": script, "how": "wal"}, user=unique_name("ann"))
    with pytest.raises(TaskFailed, match="locking protocol"):
        task.result(WAIT_S)


def test_a_program_has_a_lower_priority_than_the_handler(cluster: LocalCluster) -> None:
    own, handler = map(int, shell(cluster, "nice; cut -d ' ' -f 19 /proc/$PPID/stat").split())
    assert own == min(handler + 10, 19)


@pytest.mark.parametrize(
    "script",
    [
        "head -c 100M /dev/zero > big",
        "for i in $(seq 100); do head -c 1M /dev/zero > $TMPDIR/$i; done; sleep 1000",
        "mkdir -m 300 hidden; for i in $(seq 100); do head -c 1M /dev/zero > hidden/$i; done; sleep 1000",
        python(
            "import tempfile, time; files = [tempfile.TemporaryFile() for _ in range(50)]\n"
            "[file.write(bytes(1 << 20)) for file in files]; time.sleep(1000)"
        ),
    ],
    ids=["one file", "temporary files", "unreadable directory", "deleted files"],
)
def test_filling_the_disk_fails_the_task_and_keeps_the_last_version(cluster: LocalCluster, script: str) -> None:
    shell(cluster, "touch kept", user := unique_name("ann"))
    with pytest.raises(TaskFailed, match=f"grew beyond {2 * BYTES_MAX} bytes.*workspace.bytes_max"):
        shell(cluster, script, user)
    assert shell(cluster, "ls", user) == "kept\n"


@pytest.mark.parametrize(
    "end", ["return", "cancel", "kill handler", pytest.param("kill worker", marks=pytest.mark.campaign)]
)
def test_a_hopping_program_dies_with_its_attempt(cluster: LocalCluster, end: str) -> None:
    with hopper_that_must_die() as script:
        task, process_id, _ = hold(cluster, script)
        if end == "return":
            task.signal("go")
            task.result(WAIT_S)
        elif end == "cancel":
            task.cancel()
        elif end == "kill handler":
            os.kill(process_id, signal.SIGKILL)
        else:
            cluster.kill("w1")
    if end == "kill worker":
        cluster.restart("w1")


def sleep_once(cluster: LocalCluster, **arguments: bool) -> tuple[Any, psutil.Process]:
    task = cluster.client().tasks.submit("sleep_once", arguments, user=unique_name("ann"))
    with closing(task.stream()) as outputs:
        return task, psutil.Process(next(outputs))


def test_cancelling_kills_the_program_that_a_thread_waits_for(cluster: LocalCluster) -> None:
    """Another task keeps the handler process alive."""
    other, *_ = hold(cluster, "true")
    task, program = sleep_once(cluster, in_workspace=True, in_step=False)
    task.cancel()
    wait_until(lambda: not program.is_running(), "the program has ended")
    other.signal("go")
    other.result(WAIT_S)


@pytest.mark.parametrize("in_step", [False, True])
@pytest.mark.parametrize("in_workspace", [False, True])
def test_an_attempt_whose_tracer_dies_is_retried(cluster: LocalCluster, in_workspace: bool, in_step: bool) -> None:
    task, program = sleep_once(cluster, in_workspace=in_workspace, in_step=in_step)
    tracer = int(Path(f"/proc/{program.pid}/status").read_text().split("TracerPid:")[1].split()[0])
    psutil.Process(tracer).kill()
    assert task.result(WAIT_S) == 0


async def test_without_confinement_there_is_a_warning_and_programs_still_stop(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", SECRET)
    async with AppTester(app) as tester:
        script = 'sleep 1000 >/dev/null 2>&1 & echo $! $OPENAI_API_KEY; [ "$HOME" = "$PWD" ] || echo elsewhere'
        process_id = int(await tester.run("shell", {"script": script}, user="ann"))
    with suppress(psutil.NoSuchProcess):  # A process that is exiting has no command line.
        assert not psutil.Process(process_id).cmdline()
    assert "NOT CONFINED" in caplog.text
