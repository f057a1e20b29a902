"""Keep a master from starting instances while its machine stops.

The master stops last, because the workers need it to finish their tasks. Meanwhile it would replace them. The notice
is a file in the data directory and not a Raft command: it concerns one machine, and must work without a quorum.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from os.path import exists
from pathlib import Path

NOTICE_NAME = "_stopping"
"""The name of the marker file that suspends provisioning. It is not a valid id, so no daemon's directory has it."""


@contextmanager
def announce_stop(data_directory: Path) -> Iterator[None]:
    """Create a marker file for the duration of the block, so that the masters of this directory stop provisioning."""
    with suppress(OSError):  # A full disk must not prevent the stop.
        (data_directory / NOTICE_NAME).touch()
    try:
        yield
    finally:
        withdraw_stop(data_directory)


def withdraw_stop(data_directory: Path) -> None:
    """Remove the marker file that suspends provisioning.

    A master does so when it starts, because the last stop may have been cut short.
    """
    with suppress(OSError):
        (data_directory / NOTICE_NAME).unlink()


def is_stopping(data_directory: Path) -> bool:
    """Return whether the data directory has the marker file which says that the machine's daemons are stopping."""
    return exists(data_directory / NOTICE_NAME)
