"""Which processes count as local workers, and with whose rights a reload runs what they name."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordinator.common.config.sdk import BrowserSettings, LlmSettings, WorkspaceSettings
from coordinator.features.deployments.rehearsal.job import AppCode, Job
from coordinator.features.deployments.rehearsal.local_worker import Account, find_local_workers
from coordinator.features.deployments.rehearsal.process import CannotRehearse, run_process

NOBODY = 65_534
LISTENER = """
import os, socket, sys
{before}
server = socket.create_server(("0.0.0.0", 0))
{after}
print(server.getsockname()[1], flush=True)
sys.stdin.read()
"""

as_root = pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root on Linux")


@contextmanager
def listening(script: Path, *, before: str = "", after: str = "") -> Iterator[int]:
    """Run a program that listens, and yield its port."""
    script.write_text(LISTENER.format(before=before, after=after))
    with subprocess.Popen([sys.executable, script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        yield int(process.stdout.readline())


def test_a_worker_is_found_at_its_port(tmp_path: Path) -> None:
    with listening(tmp_path / "worker-agent") as port:
        (worker,) = find_local_workers(port)
    assert (worker.address, worker.account) == (f"127.0.0.1:{port}", None)


def test_a_program_that_forwards_the_port_is_no_worker(tmp_path: Path) -> None:
    with listening(tmp_path / "docker-proxy") as port:
        assert not list(find_local_workers(port))


@as_root
def test_a_worker_with_another_root_directory_is_not_local(tmp_path: Path) -> None:
    with listening(tmp_path / "worker-agent", after=f"os.chroot({str(tmp_path)!r})") as port:
        assert not list(find_local_workers(port))


@as_root
def test_the_account_is_that_which_has_opened_the_port(tmp_path: Path) -> None:
    """The process has become root since then, as it would by executing sudo."""
    with listening(tmp_path / "worker-agent", before=f"os.seteuid({NOBODY})", after="os.seteuid(0)") as port:
        (worker,) = find_local_workers(port)
    assert worker.account
    assert worker.account.user_id == NOBODY


@as_root
def test_the_named_interpreter_starts_as_the_account_without_our_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET", "ours")
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # Only we may enter pytest's directories.
        os.chmod(directory, 0o755)
        interpreter = Path(directory, "python")
        interpreter.write_text('#!/bin/sh\necho "ids $(id -u) $(id -G), secret [$SECRET]" >&2\nexit 1\n')
        interpreter.chmod(0o755)
        job = Job(
            cluster_name="test",
            llm=LlmSettings(),
            browser=BrowserSettings(),
            workspace=WorkspaceSettings(),
            hash_seed=0,
            code=AppCode(app="shop:app", directory=directory, interpreter=str(interpreter)),
            task_ids=[],
            runs_hooks=False,
        )
        with pytest.raises(CannotRehearse, match=rf"ids {NOBODY} {NOBODY}, secret \[\]"):
            run_process(job, lambda _: b"", environment={}, account=Account(NOBODY, NOBODY, group_ids=[]))
