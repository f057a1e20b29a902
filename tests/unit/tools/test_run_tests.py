"""The background process of tools/test has the lowest priority and does not outlive its block."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tools.dev.run_tests import NICE, in_background

SAYS = "import os; print(os.nice(0), os.getsid(0), flush=True)"
STAYS = "; import time; time.sleep(600)"
pytestmark = pytest.mark.skipif(os.name != "posix", reason="only POSIX knows how to be nice")


@contextmanager
def python_in_background(code: str) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Run Python code in the background; yield the process and its first line of output."""
    reading, writing = os.pipe()
    with open(reading, "rb") as said, open(writing, "wb") as output:
        with in_background([sys.executable, "-I", "-S", "-c", code], output) as process:
            yield process, said.readline().decode()


def test_it_yields_to_everything_else() -> None:
    """The process has the highest nice value, and its own session so that the session can be niced too."""
    with python_in_background(SAYS) as (process, said):
        assert said.split() == [str(NICE), str(process.pid)]
        assert process.wait() == 0


def test_it_ends_with_its_block() -> None:
    """Interrupting the foreground tests also ends the background process."""

    def interrupted() -> None:
        with python_in_background(SAYS + STAYS) as (process, _):
            started.append(process)
            raise KeyboardInterrupt

    started: list[subprocess.Popen[bytes]] = []
    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert started[0].poll() is not None


def test_its_output_is_kept() -> None:
    """The process's output stays in the file after it exits."""
    with tempfile.TemporaryFile() as output:
        with in_background([sys.executable, "-I", "-S", "-c", SAYS], output) as process:
            assert process.wait() == 0
        output.seek(0)
        assert output.read().startswith(f"{NICE} ".encode())
