"""Change what Linux shows to others about this process."""

import ctypes
from contextlib import suppress
from pathlib import Path
from typing import Literal


def overwrite_in_proc(file: Literal["cmdline", "environ"], old: bytes, new: bytes) -> None:
    """Replace a value in a file of /proc/self, which shows what the process was started with, by one as long."""
    assert len(old) == len(new)
    with suppress(OSError):
        fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
        start, end = map(int, fields[45:47] if file == "cmdline" else fields[47:49])
        if start:  # Some emulators report no address.
            changed = ctypes.string_at(start, end - start).replace(old, new)
            ctypes.memmove(start, changed, len(changed))
