"""Python jobs in real processes: generators and cleanup on stop."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

JOBS = """
import asyncio, contextlib, functools, os, signal, threading, time

def generator():
    print("ran")
    yield

async def async_generator():
    yield

async def returns_generator():
    return generator()

wrapped = lambda: generator()
context = contextlib.contextmanager(generator)
async_context = contextlib.asynccontextmanager(async_generator)
consumed = functools.wraps(generator)(lambda: list(generator()))

async def returns_coroutine():
    return asyncio.to_thread(consumed)

def blocking():
    try:
        print("ready")
        while True:
            time.sleep(1)  # Python misses a signal that arrives just before a sleep, until that ends.
    finally:
        signal.raise_signal(signal.SIGTERM)
        print("cleaned up")

async def awaiting():
    try:
        print("ready")
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(0)
        print("cleaned up")

async def signalled_in_a_thread():
    timer = threading.Timer(0.2, signal.raise_signal, [signal.SIGTERM])
    asyncio.get_running_loop().call_soon(timer.start)
    await awaiting()

async def blocking_the_loop():
    blocking()

def swallowing():
    with contextlib.suppress(BaseException):
        blocking()

def forking():
    if os.fork() == 0:
        try:
            signal.raise_signal(signal.SIGTERM)
        finally:
            os._exit(0)
    print(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@contextmanager
def running(directory: Path, function: str) -> Iterator[subprocess.Popen[str]]:
    """Start one function of JOBS as the launcher does."""
    (directory / "jobs.py").write_text(JOBS)
    arguments = [sys.executable, "-P", "-u", "-m", "worker_agent.cluster.cron.run_python", f"jobs:{function}"]
    with subprocess.Popen(arguments, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as job:
        try:
            yield job
        finally:
            job.kill()


@pytest.mark.parametrize(
    "function", ["generator", "async_generator", "returns_generator", "wrapped", "context", "async_context"]
)
def test_generator_is_an_error(tmp_path: Path, function: str) -> None:
    """A callable whose body would never run fails with one line."""
    with running(tmp_path, function) as job:
        (line,) = job.communicate()[1].splitlines()
    assert "returned a generator" in line
    assert job.returncode == 2


@pytest.mark.parametrize("function", ["consumed", "returns_coroutine"])
def test_wrapped_work_runs(tmp_path: Path, function: str) -> None:
    """A decorator may consume a generator, and a coroutine returned by a coroutine is awaited."""
    with running(tmp_path, function) as job:
        assert job.communicate() == ("ran\n", "")
    assert job.returncode == 0


@pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX signals")
@pytest.mark.parametrize("name", ["SIGTERM", "SIGXCPU"])
@pytest.mark.parametrize("function", ["blocking", "awaiting", "blocking_the_loop", "swallowing"])
def test_finally_runs_on_stop(tmp_path: Path, function: str, name: str) -> None:
    """Cleanup completes despite a second signal, and the exit status still names the first."""
    with running(tmp_path, function) as job:
        assert job.stdout is not None
        assert job.stdout.read(5) == "ready"
        job.send_signal(signal.Signals[name])
        assert job.stdout.read().strip() == "cleaned up"
        assert job.wait() == -signal.Signals[name]


@pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX signals")
def test_a_signal_wakes_an_idle_loop(tmp_path: Path) -> None:
    """An async job stops even if the signal has not interrupted its loop's wait."""
    with running(tmp_path, "signalled_in_a_thread") as job:
        assert job.communicate()[0] == "ready\ncleaned up\n"
    assert job.returncode == -signal.SIGTERM


@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
def test_a_forked_child_dies_without_unwinding(tmp_path: Path) -> None:
    """`multiprocessing` relies on SIGTERM killing its children at once."""
    with running(tmp_path, "forking") as job:
        assert int(job.communicate()[0]) == -signal.SIGTERM
