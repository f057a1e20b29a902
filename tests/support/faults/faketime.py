"""Shift the wall clock of a process with libfaketime."""

from pathlib import Path


def faketime_variables(library: Path) -> dict[str, str]:
    """Return the environment that loads the library and leaves the monotonic clock alone."""
    return {
        "LD_PRELOAD": str(library),
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        # With this workaround on, waits on the monotonic clock end at once. Python's threads then spin for the GIL.
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }
