"""A slow disk for real processes: a preloaded library that delays each sync while a flag file exists."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

SOURCE = """
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int descriptor) {
    const char *flag = getenv("SLOW_SYNC_FLAG");
    if (flag && access(flag, F_OK) == 0) usleep(500000);
    return syscall(call, descriptor);
}
int fsync(int descriptor) { return delayed(SYS_fsync, descriptor); }
int fdatasync(int descriptor) { return delayed(SYS_fdatasync, descriptor); }
"""


def build_library(directory: Path) -> Path:
    """Compile the library, or skip the test if there is no compiler."""
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    library = directory / "slow_sync.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, "-xc", "-"], input=SOURCE, text=True, check=True)
    return library


def variables_for(library: Path, host: int) -> dict[str, str]:
    """Return the environment variables for a host's daemon."""
    return {"LD_PRELOAD": str(library), "SLOW_SYNC_FLAG": str(_flag(library, host))}


@contextmanager
def slow_syncs(library: Path, *hosts: int) -> Iterator[None]:
    """Make each sync on these hosts take 500 ms."""
    for host in hosts:
        _flag(library, host).touch()
    yield
    for host in hosts:
        _flag(library, host).unlink()


def _flag(library: Path, host: int) -> Path:
    return library.with_name(f"h{host}-is-slow")
