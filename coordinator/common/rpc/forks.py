"""Reject calls in a forked child. gRPC's threads do not survive a fork, so even a new client would hang there."""

import os

from coordinator.common.model.errors import InvalidRequest

_first_process_id = 0
"""The process that first used a client; 0 until then."""


def is_forked() -> bool:
    """Return whether this process was forked from one that had used a client."""
    return _first_process_id not in (0, os.getpid())


def check_not_forked() -> None:
    """Record that this process uses a client. Raises InvalidRequest if its parent did so before the fork."""
    global _first_process_id
    _first_process_id = _first_process_id or os.getpid()
    if is_forked():
        raise InvalidRequest(
            "this process was forked from one that had used a client, and gRPC does not work here; fork before the "
            'first call, or start processes another way (multiprocessing: the start method "spawn")'
        )
