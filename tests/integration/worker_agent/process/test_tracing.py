"""Whatever a program uses is counted, although no report is taken while it runs, or else is refused."""

import errno
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

from tests.support.waiting import WAIT_S, wait_until

if sys.platform != "linux":
    pytest.skip("needs ptrace", allow_module_level=True)

from worker_agent.process.supervision import usage
from worker_agent.process.supervision.groups import close_held
from worker_agent.process.supervision.marks import mark_of
from worker_agent.process.tracing import tracer as server
from worker_agent.process.tracing.client import TracerClient
from worker_agent.process.tracing.traffic import ERASED_BYTES, Call, Traffic
from worker_agent.process.tracing.use import Use
from worker_agent.sdk.throttling.programs import _Watched

CPU, DISK, NETWORK, PROBLEM = range(4)
PRELUDE = """
import ctypes, errno, mmap, os, signal, struct, sys, threading, time
from socket import *
from worker_agent.process.restrictions import kernel
from worker_agent.process.supervision.marks import set_mark
from worker_agent.process.tracing.client import submit_to_tracer

kernel.forbid_new_privileges(); set_mark(sys.argv[2]); submit_to_tracer(int(sys.argv[1])); os.chdir(sys.argv[2])
libc, DATA = ctypes.CDLL(None, use_errno=True), bytes(10_000)

def tcp():
    with create_server(("127.0.0.1", 0)) as server:
        return create_connection(server.getsockname()), server.accept()[0]

def udp():
    a, b = socket(type=SOCK_DGRAM), socket(type=SOCK_DGRAM)
    b.bind(("127.0.0.1", 0)); a.connect(b.getsockname())
    return a, b

def exchange(a, b):
    os.write(a.fileno(), DATA); b.recv(len(DATA), MSG_WAITALL)
    if a.type == SOCK_STREAM: b.send(b"x"); a.recv(1)

def work():
    with open(str(os.getpid()), "w+b") as file:
        file.truncate(1 << 20); mmap.mmap(file.fileno(), 0).write(bytes(1 << 20))
"""


@pytest.fixture(scope="module")
def tracer() -> Iterator[TracerClient]:
    (client := TracerClient()).start()
    yield client
    assert client.sender
    close_held(client._control, client.sender)
    assert os.waitpid(client._process_id, 0)[1] == 0


@contextmanager
def started(tracer: TracerClient, directory: Path, script: str) -> Iterator[Any]:
    assert tracer.sender
    command = [sys.executable, "-c", PRELUDE + script, str(tracer.sender), str(directory)]
    with subprocess.Popen(command, pass_fds=[tracer.sender], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        try:
            yield program
        finally:
            program.kill()


def run(tracer: TracerClient, directory: Path, script: str, status: int = 0) -> bytes:
    with started(tracer, directory, script) as program:
        output: bytes = program.communicate(timeout=WAIT_S)[0]
    assert program.returncode == status
    return output


def charged(tracer: TracerClient, directory: Path, resource: int, amount_min: float) -> float:
    amounts: list[Any] = []

    def is_charged() -> bool:
        amounts.append(tracer.take().get(mark_of(str(directory)), (0, 0, 0))[resource])
        return bool(sum(amounts) >= amount_min)

    wait_until(is_charged, f"{amount_min} is charged")
    return float(sum(amounts))


TRANSFERS = {
    "tcp": "exchange(*tcp())",
    "udp": "exchange(*udp())",
    "not dumpable": "libc.prctl(4, 0); assert libc.prctl(3) == 1; exchange(*tcp())",
    "in flight": "a, b = tcp(); exchange(a, b); x, y = socketpair(); send_fds(x, [b'x'], [a.detach()])",
    "udp in a fork": "pair = udp(); os.wait() if os.fork() else os._exit(exchange(*pair) or 0)",
    "udp duplicated": "exchange(*[each.dup() for each in udp()])",
    "udp in a thread": "go = threading.Event(); t = threading.Thread(target=lambda: go.wait() and exchange(*udps))"
    "; t.start(); udps = udp(); go.set(); t.join(); del udps",
    "sendmmsg": "a, b = udp(); new, at = ctypes.create_string_buffer, ctypes.addressof; data = new(DATA)"
    "; part = new(struct.pack('PN', at(data), len(DATA)))"
    "; libc.sendmmsg(a.fileno(), new(struct.pack('16xPN32x', at(part), 1) * 2), 2, 0)",
}


@pytest.mark.parametrize("way", TRANSFERS)
def test_short_transfers_count_at_both_ends(tracer: TracerClient, tmp_path: Path, way: str) -> None:
    run(tracer, tmp_path, f"for _ in range(10): {TRANSFERS[way]}")
    assert charged(tracer, tmp_path, NETWORK, 200_000) < 201_000


def test_the_tracer_keeps_no_pipe_of_the_first_program() -> None:
    """It starts just before that fork, when uvloop has made the pipes inheritable. Their reader would wait for ever."""
    own, other = socket.socketpair()
    with own:
        with other:
            other.set_inheritable(True)
            (client := TracerClient()).start()
        assert client.sender
        try:
            own.settimeout(WAIT_S)
            assert own.recv(1) == b""
        finally:
            close_held(client._control, client.sender)
            os.waitpid(client._process_id, 0)


def test_closing_the_last_udp_socket_ends_the_stepping(tracer: TracerClient, tmp_path: Path) -> None:
    """Each stop is a context switch."""
    script = "import resource; udp(); switches = lambda: resource.getrusage(0).ru_nvcsw; before = switches()"
    run(tracer, tmp_path, f"{script}; assert [switches() for _ in range(1000)][-1] - before < 1000")


def test_erasing_a_connections_counters_has_a_price(tracer: TracerClient, tmp_path: Path) -> None:
    run(tracer, tmp_path, "a, b = tcp(); libc.connect(a.fileno(), bytes(16), 16)")
    charged(tracer, tmp_path, NETWORK, ERASED_BYTES)


def test_a_killed_child_that_nobody_waits_for_counts(tracer: TracerClient, tmp_path: Path) -> None:
    script = """
signal.signal(signal.SIGCHLD, signal.SIG_IGN)
for _ in range(20):
    if not os.fork():
        while time.process_time() < 0.01: pass
        os.kill(os.getpid(), 9)
print(time.process_time())
"""
    charged(tracer, tmp_path, CPU, float(run(tracer, tmp_path, script)) + 0.2)


WRITERS = {
    "reaped": "os.wait() if os.fork() else work()",
    "ignored": "signal.signal(signal.SIGCHLD, signal.SIG_IGN); libc.wait(0) if os.fork() else work()",
    "orphan": "os.fork() or work()",
    "thread": "threading.Thread(target=work).start()",
    "replaced thread": "work(); threading.Thread(target=os.execlp, args=('true', 'true')).start()",
}


@pytest.mark.parametrize("way", WRITERS)
def test_a_write_counts_whoever_makes_it(tracer: TracerClient, tmp_path: Path, way: str) -> None:
    before = psutil.Process().io_counters().write_bytes
    (tmp_path / "probe").write_text("x")
    if psutil.Process().io_counters().write_bytes == before:
        pytest.skip("the temporary directory is not on a disk")
    run(tracer, tmp_path, WRITERS[way])
    charged(tracer, tmp_path, DISK, 1 << 20)


def test_what_cannot_be_counted_is_refused(tracer: TracerClient, tmp_path: Path) -> None:
    script = """
def fails(result, error): assert (result, ctypes.get_errno()) == (-1, error)
fails(libc.socket(AF_INET, SOCK_STREAM, 262), errno.EPROTONOSUPPORT)  # MPTCP
fails(libc.socket(40, SOCK_STREAM, 0), errno.EAFNOSUPPORT)  # vsock
fails(libc.send(0, b"x", 1, MSG_FASTOPEN), errno.EOPNOTSUPP)
fails(libc.unshare(0x400), errno.EPERM)  # CLONE_FILES
fails(libc.clone(libc._exit, ctypes.create_string_buffer(99), 0x800000, 0), errno.EPERM)  # CLONE_UNTRACED
(a, b), (x, y) = udp(), socketpair()
send_fds(x, [b"x"], [0]); print("alive", flush=True)
send_fds(x, [b"x"], [0, a.fileno()])
"""
    assert run(tracer, tmp_path, script, -signal.SIGKILL) == b"alive\n"
    assert "passed a UDP socket" in str(tracer.take()[mark_of(str(tmp_path))][PROBLEM])


@pytest.mark.parametrize("call", ["sendmmsg(a.fileno(), page, 1, 0)", "sendmsg(x.fileno(), page, 0)"])
def test_a_header_that_only_the_kernel_can_read_is_refused(tracer: TracerClient, tmp_path: Path, call: str) -> None:
    script = "(a, b), (x, y) = udp(), socketpair(); memory = mmap.mmap(-1, 64, prot=mmap.PROT_WRITE); memory[0] = 0"
    script += f"; page = (ctypes.c_char * 64).from_buffer(memory); libc.{call}"
    run(tracer, tmp_path, script, -signal.SIGKILL)
    assert "unreadable memory" in str(tracer.take()[mark_of(str(tmp_path))][PROBLEM])


def finish(call: Call, result: int) -> None:
    with suppress(StopIteration):
        call.send(result)


@pytest.mark.parametrize("has_returned", [False, True])
@pytest.mark.parametrize(
    ("name", "arguments", "size_bytes"),
    [("dup2", [7, 9000], 5), ("close", [9000], 5), ("close_range", [8000, -1], 5), ("dup2", [9000, 7], 0)],
)
def test_a_transfer_counts_if_its_descriptor_is_replaced_meanwhile(
    name: str, arguments: list[int], size_bytes: int, has_returned: bool
) -> None:
    traffic = Traffic(use := Use(), Mock(), Mock())
    next(write := traffic.follow(os.getpid(), "write", [9000]))
    next(swap := traffic.follow(1 << 30, name, arguments), None)
    if has_returned:
        finish(swap, 0)
    finish(write, 5)
    assert use.network_bytes == size_bytes


def test_connecting_what_was_no_socket_has_a_price() -> None:
    traffic = Traffic(use := Use(), Mock(), Mock())
    with socket.socket(socket.AF_UNIX) as local:
        for descriptor, result in [(local.fileno(), 0), (9000, -errno.EBADF), (9000, 0)]:
            next(call := traffic.follow(os.getpid(), "connect", [descriptor, 0]), None)
            finish(call, result)
    assert use.network_bytes == ERASED_BYTES


def test_the_attempt_with_the_most_threads_makes_room(tracer: TracerClient, tmp_path: Path) -> None:
    script = "for _ in range({}): threading.Thread(target=signal.pause, daemon=True).start()\n"
    (other := tmp_path / "other").mkdir()
    with started(tracer, other, script.format(80) + "print(flush=True); input()") as flood:
        flood.stdout.readline()
        limits = (process := psutil.Process(tracer._process_id)).rlimit(psutil.RLIMIT_NOFILE)
        process.rlimit(psutil.RLIMIT_NOFILE, (128, limits[1]))
        try:
            run(tracer, tmp_path, script.format(50))
        finally:
            process.rlimit(psutil.RLIMIT_NOFILE, limits)
        assert flood.wait(WAIT_S) == -signal.SIGKILL
    assert "81 threads" in str(tracer.take()[mark_of(str(other))][PROBLEM])


def test_a_stop_is_served_before_a_whole_flood_is_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    pending, left, (quiet, flood) = list(range(200)), {}, (Use(), Use())

    def waitid(kind: int, *_: int) -> Mock | None:
        if not pending:
            return None
        return Mock(si_pid=pending[0] if kind == os.P_ALL else pending.pop(0), si_code=os.CLD_TRAPPED)

    def on_stop(thread: int, _: int) -> Iterator[None]:
        left[thread] = len(pending)
        yield

    monkeypatch.setattr(server, "os", SimpleNamespace(**{**vars(os), "waitid": waitid}))
    vars(tracer := server._Tracer()).update(_on_stop=on_stop, _use_of=lambda thread: flood if thread else quiet)
    while tracer.serve():
        pass
    assert left.pop(0) > 100
    assert list(left.values()) == [0] * 199


def test_an_error_and_a_full_log_end_only_one_program(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "os", system := Mock(write=Mock(side_effect=BlockingIOError)))
    monkeypatch.setattr(server, "kernel", Mock())
    vars(tracer := server._Tracer()).update(_on_stop=Mock(side_effect=KeyError), _use_of=Mock())
    list(tracer._serve_oldest({7: 0}))
    system.kill.assert_called_once_with(7, signal.SIGKILL)


def test_programs_start_where_netlink_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """As with systemd's RestrictAddressFamilies."""
    monkeypatch.setattr(server, "_check_sock_diag", Mock(side_effect=OSError(errno.EAFNOSUPPORT, "refused")))
    server._Tracer().attach(program := Mock())
    program.send.assert_called_once_with(b"n")


def test_signals_and_job_control_work(tracer: TracerClient, tmp_path: Path) -> None:
    """A signal makes no traced call fail."""
    script = """
signal.signal(signal.SIGALRM, lambda *_: None)
for step in range(60): signal.setitimer(signal.ITIMER_REAL, step * 2e-5); exchange(*tcp())
signal.setitimer(signal.ITIMER_REAL, 0)
if not (child := os.fork()):
    os.kill(os.getpid(), signal.SIGSTOP); os._exit(7)
assert os.WIFSTOPPED(os.waitpid(child, os.WUNTRACED)[1])
os.kill(child, signal.SIGCONT)
assert os.wait()[1] == 7 << 8
"""
    run(tracer, tmp_path, script)


def test_programs_pause_and_die_with_the_tracer(tracer: TracerClient, tmp_path: Path) -> None:
    with started(tracer, tmp_path, "os.execlp('sh', 'sh', '-c', 'echo; read line')") as program:
        program.stdout.readline()
        process = psutil.Process(program.pid)
        tracer.pause([mark_of(str(tmp_path))])
        wait_until(lambda: process.status() == psutil.STATUS_TRACING_STOP, "it is paused")
        tracer.pause([])
        wait_until(lambda: process.status() == psutil.STATUS_SLEEPING, "it continues")
        os.kill(tracer._process_id, signal.SIGKILL)
        assert program.wait(WAIT_S) == -signal.SIGKILL
    os.waitid(os.P_PID, tracer._process_id, os.WEXITED | os.WNOWAIT)
    assert tracer.take() == {}
    tracer.start()
    run(tracer, tmp_path, "udp()")


def test_open_files_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(usage, "DESCRIPTORS_MAX", 2)
    assert "open files" in usage.find_excess([os.getpid()], 1 << 40)


def test_one_empty_listing_does_not_end_the_watch() -> None:
    watched, now_s = _Watched(files := Mock(workspace=None, problem="")), time.monotonic()
    watched.began_at_s -= 100
    watched.check_limits([1 << 30], 1 << 50)
    watched.check_limits([], 1 << 50)
    assert not watched.have_ended(now_s)
    assert watched.have_ended(now_s + 1000)
    files.workspace = Mock()
    assert not watched.have_ended(now_s + 1000)
