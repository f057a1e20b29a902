"""Small tmpfs mounts for disk-full tests."""

from __future__ import annotations

import errno
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

DISK_BYTES = 8 << 20


@contextmanager
def small_disk(directory: Path, size_bytes: int = DISK_BYTES) -> Iterator[None]:
    """Mount a small disk at `directory`, or skip the test if mounting is not allowed."""
    with small_disk_or_none(directory, size_bytes) as problem:
        if problem:
            pytest.skip(problem)
        yield


@contextmanager
def small_disk_or_none(directory: Path, size_bytes: int = DISK_BYTES) -> Iterator[str]:
    """Mount a small disk and yield "". If mounting is not allowed, leave a plain directory and yield the reason."""
    directory.mkdir(parents=True)
    problem = _mount(directory, size_bytes)
    try:
        yield problem
    finally:
        if not problem:
            subprocess.run(["umount", "--lazy", str(directory)], check=True)


def _mount(directory: Path, size_bytes: int) -> str:
    """Mount a tmpfs. Return the reason for a failure, or "" on success."""
    if sys.platform == "win32" or shutil.which("mount") is None:
        return "needs a system with `mount`"
    options = ["-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", str(directory)]
    mounted = subprocess.run(["mount", *options], capture_output=True, text=True, check=False)
    return f"may not mount a tmpfs: {mounted.stderr.strip()}" if mounted.returncode != 0 else ""


def fill(directory: Path) -> Path:
    """Fill the disk to within a few pages, or completely if others write concurrently. Return the ballast file."""
    ballast = directory / "ballast"
    with ballast.open("wb", buffering=0) as file:
        while shutil.disk_usage(directory).free > 16 << 10:
            try:
                file.write(bytes(4096))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                break
    return ballast
