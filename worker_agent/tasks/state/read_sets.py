"""Check whether the values, logs and lists of keys that a transaction has read are still current. Pure.

Like the conditions in cluster/state/writes.py, this uses applied rows only. So it must wait for a pending write that
touches them.
"""

from __future__ import annotations

import json
from collections.abc import Sequence

from xxhash import xxh3_128_digest

from coordinator.api.v1.dispatch_pb2 import StateTransaction
from coordinator.api.v1.state_pb2 import LogPage, LogRange
from coordinator.common.model import log_rows
from coordinator.common.model.errors import PayloadTooLarge
from coordinator.common.model.keys import SYSTEM_PREFIX
from worker_agent.cluster.state.writes import SCAN_ITEMS_MAX, PendingWrite
from worker_agent.cluster.storage.interface import Reader

READS_MAX = 10_000
KEY_LISTS_MAX = 100
READ_BYTES_MAX = 64 << 20
"""Limits on what one transaction may read: keys and logs, key listings, and bytes of values.

They bound the work of `is_current`, which runs on the worker's event loop.
"""


def hash_key_list(keys_json: str) -> bytes:
    """Return the 128-bit hash of a JSON array of keys, as stored in `StateTransaction.key_lists`."""
    return xxh3_128_digest(keys_json.encode())


def check_size(transaction: StateTransaction) -> None:
    """Raise PayloadTooLarge if a transaction has made too many reads."""
    if len(transaction.versions) + len(transaction.logs) > READS_MAX or len(transaction.key_lists) > KEY_LISTS_MAX:
        raise PayloadTooLarge(f"a transaction reads over {READS_MAX} keys or {KEY_LISTS_MAX} lists of keys; split it")


def is_touched(transaction: StateTransaction, pending: Sequence[PendingWrite]) -> bool:
    """Return whether a pending write may change what a transaction has read."""
    prefixes = tuple(transaction.key_lists)
    for write in pending:
        for key in write.keys:
            is_listed = key < SYSTEM_PREFIX and key.startswith(prefixes)
            if is_listed or key in transaction.versions or key in transaction.logs:
                return True
    return False


def is_current(transaction: StateTransaction, user: str, reader: Reader) -> bool:
    """Return whether the applied rows are as a transaction has read them. Raises PayloadTooLarge."""
    read_bytes = 0
    for key, version in transaction.versions.items():
        items = reader.get(user, [key])
        if version != (items[0].version if items else 0):
            return False
        read_bytes += sum(len(each.value) for each in items)
        if read_bytes > READ_BYTES_MAX:
            raise PayloadTooLarge(f"a transaction reads over {READ_BYTES_MAX} bytes; split it")
    for key, bounds in transaction.logs.items():
        if bounds != _log_bounds(reader, user, key):
            return False
    return all(
        expected == hash_key_list(json.dumps(_visible_keys(reader, user, prefix)))
        for prefix, expected in transaction.key_lists.items()
    )


def _log_bounds(reader: Reader, user: str, key: str) -> LogPage | None:
    """Return the bounds of a log, which are all 0 for a missing key, or None if the key holds a value."""
    page = log_rows.read_page(reader, user, key, LogRange())
    if page is not None:
        return LogPage(id=page.id, first=page.first, end=page.end)
    return None if reader.keys(user, 1, key) == [key] else LogPage()


def _visible_keys(reader: Reader, user: str, prefix: str) -> list[str]:
    keys: list[str] = []
    from_key = prefix
    while True:
        page = [key for key in reader.keys(user, SCAN_ITEMS_MAX, prefix, from_key) if key < SYSTEM_PREFIX]
        keys += page
        if len(page) < SCAN_ITEMS_MAX:
            return keys
        from_key = page[-1] + "\0"
