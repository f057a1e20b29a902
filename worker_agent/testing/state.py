"""Show the users' state in the shard as dictionaries that a test may change.

Nothing reports a change to a dictionary. So a key is compared with its last stored value before a handler reads or
commits it, and a difference is stored like the write of any other client.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable
from copy import deepcopy
from typing import Any, cast

from coordinator.api.v1.blob_pb2 import BlobHead
from coordinator.api.v1.state_pb2 import LogChange, LogRange, Mutation, WriteRequest
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.blob_layout import HEAD
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.log_rows import read_page
from coordinator.common.model.logs import LOG_MARKER, PAGE_ENTRIES_MAX
from coordinator.common.model.unset_lists import split_row
from coordinator.features.blobs import transfer
from coordinator.features.blobs.reference import NAME_PREFIX, parse_reference
from worker_agent.cluster.state import writes
from worker_agent.cluster.storage.interface import Reader
from worker_agent.rehearsal.blobs import MemoryBlobs
from worker_agent.testing.shard import MemoryShard


class Log(list[Any]):
    """A log in `AppTester.state`, which equals the list of its entries."""


class StateView:
    """The values, logs and named blobs of all users."""

    def __init__(self, shard: MemoryShard, blobs: MemoryBlobs, settings: StateSettings) -> None:
        self.values: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        self._shard = shard
        self._reader = cast(Reader, shard)
        self._blobs = blobs
        self._settings = settings
        self._stored: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        self._log_starts: dict[tuple[str, str], object] = {}

    def _encode(self, user: str, key: str) -> str | bytes | Log | None:
        if key.startswith(NAME_PREFIX):
            return self._blobs.named[user].get(key.removeprefix(NAME_PREFIX))
        if key not in (values := self.values[user]):
            return None
        return values[key] if isinstance(values[key], Log) else _text(values[key])

    async def store(self, user: str, keys: Iterable[str] | None = None) -> None:
        """Store what the test has changed in some keys, or in all."""
        for key in {*self.values[user], *self._stored[user]} if keys is None else keys:
            if (value := self._encode(user, key)) == self._stored[user].get(key):
                continue
            mutation = Mutation(key=key, replaces=True)
            if value is None:
                mutation.delete = True
            elif isinstance(value, list):
                mutation.log.CopyFrom(LogChange(values=[_text(each).encode() for each in value]))
            else:
                upload = transfer.upload if isinstance(value, bytes) else transfer.store_value
                mutation.put = (text := str(await upload(self._blobs, cast(Any, value)))).encode()
                self.add_blob(user, text)
            request = WriteRequest(user=user, mutations=[mutation], include_hidden=True)
            verdict = writes.evaluate(request, self._reader, self._shard.overlay, self._settings)
            if isinstance(verdict, writes.Refuse):
                raise verdict.error
            self._shard.write(user, cast(writes.Accept, verdict).rows)
            self._stored[user][key] = deepcopy(value)

    def has_blob(self, user: str, blob_id: str) -> bool:
        """Return whether a user has a complete blob."""
        return HEAD + blob_id in self._shard.rows[user]

    def add_blob(self, user: str, stored: str | None) -> None:
        """Let a user's rows hold a value, if it is a reference."""
        if reference := parse_reference(stored or ""):
            head = BlobHead(size_bytes=reference.size_bytes)
            self._shard.write(user, {HEAD + reference.id: head.SerializeToString()})

    def load(self, user: str, keys: Iterable[str]) -> None:
        """Show keys that a handler has committed."""
        for key in sorted(keys):
            item = self._shard.rows[user].get(key)
            if key.startswith(NAME_PREFIX):
                self._blobs.write_name(user, key, item.value.decode() if item else None)
            elif key.startswith(SYSTEM_PREFIX):
                continue
            elif item is None:
                self.values[user].pop(key, None)
            elif item.value == LOG_MARKER:
                self._load_log(user, key)
                continue
            else:
                value, _ = split_row(item.value)
                self.values[user][key] = json.loads(self._blobs.load(value.decode()))
            self._stored[user][key] = self._encode(user, key)

    def _load_log(self, user: str, key: str) -> None:
        """Decode only the new entries if possible, because an adapter appends with every step."""
        head = read_page(self._reader, user, key, LogRange())
        assert head is not None
        shown, stored = self.values[user].get(key, []), self._stored[user].get(key)
        if (
            self._log_starts.get((user, key)) != (head.id, head.first)
            or not isinstance(stored, list)
            or shown != stored
        ):
            shown, stored = [], []
        shown, wanted = Log(shown), LogRange(start=head.first + len(stored), limit=PAGE_ENTRIES_MAX)
        while (page := read_page(self._reader, user, key, wanted)) and page.values:
            shown += map(json.loads, page.values)
            stored += map(json.loads, page.values)
            wanted.start = page.start + len(page.values)
        self.values[user][key], self._stored[user][key] = shown, stored
        self._log_starts[user, key] = head.id, head.first


def _text(value: object) -> str:
    """Return the text that a handler would have written, because a replay compares the two."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))
