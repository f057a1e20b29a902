"""Paste the documentation's samples into a shell, on this machine or on a simulated one."""

from __future__ import annotations

import os
import re
import select
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from tests.support.waiting import WAIT_S, wait_until


def search_path(*programs: Path) -> str:
    """Return a PATH on which our commands and these programs come first."""
    return os.pathsep.join([*(str(each.parent) for each in (Path(sys.executable), *programs)), os.environ["PATH"]])


class Terminal:
    """Runs each script in a new Bash that stops at the first error. pytest shows the output after a failure."""

    def __init__(self, prefix: Sequence[str]) -> None:
        self._bash = [*prefix, "env", "--default-signal=INT", "bash", "-eo", "pipefail", "-c"]

    @classmethod
    def local(cls, directory: Path, **variables: str | Path) -> Terminal:
        """Return a terminal on this machine, with additional variables."""
        return cls(["env", "-C", str(directory), *(f"{name}={value}" for name, value in variables.items())])

    @classmethod
    def isolated(cls) -> Terminal:
        """Return a terminal without a network, or skip the test. A script must begin with `ip link set lo up`.

        The fixed ports are free in its namespaces, and every process in them ends with the script.
        """
        unshare = ["unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child"]
        if not (shutil.which("ip") and shutil.which("unshare")) or subprocess.call([*unshare, "true"]):
            pytest.skip("needs iproute2 and user namespaces")
        return cls(unshare)

    def run(self, script: str) -> str:
        """Run a script that must succeed, and return its standard output."""
        done = subprocess.run([*self._bash, script], input="", stdout=subprocess.PIPE, text=True)
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def wait_for(self, script: str, timeout_s: float = WAIT_S) -> None:
        """Repeat a script until it succeeds."""
        command = [*self._bash, f"{script} || ! sleep 1"]
        wait_until(lambda: subprocess.call(command, stdin=subprocess.DEVNULL) == 0, script, timeout_s)

    @contextmanager
    def running(self, script: str, until: str = "", timeout_s: float = WAIT_S) -> Iterator[Path]:
        """Start a script, and wait until its output matches `until`. After the block, interrupt its current command.

        Yields:
            The file that gets its output.
        """
        command = [*self._bash, f"{script}\nexit"]  # Otherwise the last command would replace Bash.
        with (
            tempfile.NamedTemporaryFile() as log,
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
        ):

            def has_started() -> bool:
                assert process.poll() is None, script
                return bool(re.search(until, Path(log.name).read_text()))

            try:
                wait_until(has_started, f"{script} prints {until!r}", timeout_s)
                yield Path(log.name)
            finally:
                _interrupt(process)
                sys.stdout.write(f"$ {script}\n{Path(log.name).read_text()[-4000:]}")
        assert process.returncode == 0, script


class Keyboard:
    """A command on a pseudo-terminal."""

    def __init__(self, process: subprocess.Popen[bytes], descriptor: int) -> None:
        self.process, self._descriptor, self._unread = process, descriptor, ""

    def type(self, line: str) -> None:
        """Enter a line."""
        os.write(self._descriptor, f"{line}\n".encode())

    def read_to(self, text: str) -> str:
        """Wait for a text, and return the output up to its end."""
        while text not in self._unread:
            assert select.select([self._descriptor], [], [], WAIT_S)[0], f"{text!r} is not in {self._unread!r}"
            self._unread += os.read(self._descriptor, 65_536).decode().replace("\r", "")
        before, _, self._unread = self._unread.partition(text)
        return before + text


@contextmanager
def at_keyboard(*command: str | Path) -> Iterator[Keyboard]:
    """Run a command as a person does, and kill it after the block."""
    ours, theirs = os.openpty()
    command = ("env", "--default-signal=INT", "TERM=dumb", *command)
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
        try:
            yield Keyboard(process, ours)
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


def _interrupt(process: subprocess.Popen[bytes]) -> None:
    """Send SIGINT to the commands of the outermost Bash, and kill everything if it does not exit."""
    if process.poll() is not None:
        return
    tree = [first := psutil.Process(process.pid), *first.children(recursive=True)]
    with suppress(psutil.NoSuchProcess, StopIteration, subprocess.TimeoutExpired):
        for child in next(each for each in tree if each.name() == "bash").children():
            child.send_signal(signal.SIGINT)
        process.wait(WAIT_S)
        return
    for each in tree:
        with suppress(psutil.NoSuchProcess):
            each.kill()
