"""The journal entry that is stored in one write with a transaction's changes. No I/O."""

from __future__ import annotations

import json
from collections.abc import Mapping

import msgspec

from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.entries.paths import from_innermost_part
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.state.seen import InnerRead, SeenValues

_PREFIX = "transaction "


class StoredTransaction(msgspec.Struct, frozen=True):
    """Proves that a transaction has been stored, even if the attempt ended before its step was recorded."""

    result: str
    """The return value of the transaction's function as JSON, or the reference of a blob with that JSON."""
    reads: dict[str, InnerRead | None]
    """By key, the value against which later writes are checked, from `SeenValues.reads_of_transaction`."""


def entry_name(step_path: str) -> str:
    """Return the name of a transaction's entry. It stays the same when a graph's node starts again in a later run."""
    return _PREFIX + digest(from_innermost_part(step_path))


def encode_transaction(stored: StoredTransaction) -> str:
    """Return the value of a transaction's journal entry."""
    return json.dumps(msgspec.to_builtins(stored))


def decode_transaction(record: CallRecord) -> StoredTransaction:
    """Decode the result and the reads in a transaction's journal entry."""
    return msgspec.convert(json.loads(record.value), StoredTransaction)


def load_transactions(recorded: Mapping[str, CallRecord], seen: SeenValues) -> None:
    """Add the transactions of earlier attempts to `seen`, given `Journal.values`."""
    for name, record in recorded.items():
        if name.startswith(_PREFIX):
            seen.add_transaction(record.number, decode_transaction(record).reads)
