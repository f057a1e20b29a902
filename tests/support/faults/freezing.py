"""Freeze a process, so that its connections stay open but get no response."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.waiting import wait_until


def freeze(process_id: int) -> None:
    """Suspend a process and wait until all its threads have stopped.

    SIGSTOP goes to one thread, which stops the others once it gets a CPU. Until then they keep answering requests.
    """
    psutil.Process(process_id).suspend()
    wait_until(lambda: all(map(_is_stopped, Path(f"/proc/{process_id}/task").glob("*"))), f"{process_id} stops")


def _is_stopped(thread: Path) -> bool:
    with suppress(OSError):  # The thread may have exited.
        return (thread / "stat").read_text().rpartition(")")[2].split()[0] in "TZX"
    return True


@contextmanager
def frozen(process_id: int) -> Iterator[None]:
    """Keep a process frozen within the block."""
    freeze(process_id)
    try:
        yield
    finally:
        psutil.Process(process_id).resume()
