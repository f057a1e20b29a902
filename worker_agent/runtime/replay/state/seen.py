"""Keep the values on which a handler's later writes may rest. Pure.

The invariant: for each key, this has the value that the task first read or last committed. A write conflicts if the key
no longer has that value. Only after a wait or `ctx.commit` does a new read replace the earlier ones.

A replay repeats the handler's own reads. It skips those in finished steps and transactions, although the handler may
write their results back. So these *inner reads* are stored in the journal, as digests.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple

import msgspec

from coordinator.features.blobs.reference import WORKSPACE_KEY
from worker_agent.protocol.requests import Changes
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.entries.records import CallRecord


class OwnRead(msgspec.Struct):
    """A value that the handler has read outside steps, or has committed since."""

    text: str | None
    """None if the key does not exist."""
    number: int
    """That of its journal entry, or 0 for a committed value."""
    commits_passed: int


class InnerRead(NamedTuple):
    """A value that a step or a transaction has seen."""

    step_name: str
    value_digest: str
    """For the workspace, this is the version itself."""
    commits_passed: int


class SeenValues:
    """What one task has seen of its user's keys. `recorded` is `Journal.values`, to which `remember` adds."""

    def __init__(self, recorded: Mapping[str, CallRecord], remember: Callable[[str, InnerRead], object]) -> None:
        self.own_reads: dict[str, OwnRead] = {}
        self.transaction_reads: dict[str, InnerRead | None] = {}
        self.fetched: set[str] = set()
        """The keys whose own read came from the worker, which makes the next commit conditional on their versions."""
        self.forgettings = 0
        """How often the worker has forgotten versions. A read that was in flight meanwhile is not `fetched`."""
        self.last_commits: dict[str, int] = {}
        """For each key that the task has written, the number of the last commit point that did, from 1."""
        self._commits_passed = 0
        self._renewed_at = 0
        """The number of the last commit point after which a new read replaces the earlier ones."""
        self._recorded = recorded
        self._remember = remember

    def add_own_read(self, key: str, text: str | None, *, number: int, is_fetched: bool) -> None:
        """Take note of a read outside steps."""
        earlier = self.own_reads.get(key)
        if earlier is None or earlier.commits_passed < self._renewed_at:
            self.own_reads[key] = OwnRead(text, number, self._commits_passed)
            if is_fetched:
                self.fetched.add(key)

    def add_step_read(self, key: str, text: str | None, *, step_name: str) -> None:
        """Record a read inside a step."""
        if self._may_replace(key, self._step_read(key)):
            self._remember(_step_read_name(key), InnerRead(step_name, digest(text), self._commits_passed))

    def after_transaction(
        self, name: str, texts: dict[str, str | None], changes: Changes
    ) -> dict[str, InnerRead | None]:
        """Return the update of `transaction_reads` for a transaction that has read `texts` and makes `changes`."""
        latest = {key: text for key, text in texts.items() if self._may_replace(key, self.transaction_reads.get(key))}
        latest |= {key: text for key, text in changes.writes.items() if key in texts or key in self.transaction_reads}
        update: dict[str, InnerRead | None] = {}
        for key, text in latest.items():
            value_digest = (text or "") if key == WORKSPACE_KEY else digest(text)
            has_become_log = key in changes.logs
            update[key] = None if has_become_log else InnerRead(name, value_digest, self._commits_passed)
        return update

    def inner_reads(self, key: str) -> list[InnerRead]:
        """Return the reads in steps and transactions on which a write of a key may rest."""
        if not self._recorded:  # Most turns record no value, and are spared a digest of each key.
            return []
        reads = [each for each in (self._step_read(key), self.transaction_reads.get(key)) if each]
        is_renewed = self._has_new_own_read(key) or any(each.commits_passed >= self._renewed_at for each in reads)
        oldest = self._renewed_at if is_renewed else 0
        if key != WORKSPACE_KEY:  # A commit has verified the reads of its keys, but not those of other files.
            oldest = max(oldest, self.last_commits.get(key, 0))
        return [each for each in reads if each.commits_passed >= oldest]

    def updated_keys(self, changes: Changes) -> list[str]:
        """Return the keys that were read and are written. Only they can conflict."""
        return [key for key in changes.writes if key in self.own_reads or self.inner_reads(key)]

    def pass_commit(self, changes: Changes, *, read_keys: Container[str], renews_reads: bool) -> None:
        """Move past a commit point. `read_keys` also has the keys of which the handler has only read its own write."""
        for key, text in changes.writes.items():
            self.last_commits[key] = self._commits_passed + 1
            if key in changes.logs:
                self.own_reads.pop(key, None)
            elif key != WORKSPACE_KEY and (key in self.own_reads or key in read_keys):
                self.own_reads[key] = OwnRead(text, 0, self._commits_passed)
        self.forget_versions(list(self.fetched))
        self._commits_passed += 1
        if renews_reads:
            self._renewed_at = self._commits_passed

    def forget_versions(self, keys: Iterable[str]) -> None:
        """Take note that the worker no longer has the versions of some keys, because it must show their new values."""
        self.fetched.difference_update(keys)
        self.forgettings += 1

    def _has_new_own_read(self, key: str) -> bool:
        return key in self.own_reads and self.own_reads[key].commits_passed >= self._renewed_at

    def _may_replace(self, key: str, earlier: InnerRead | None) -> bool:
        return earlier is None or earlier.commits_passed < max(self._renewed_at, self.last_commits.get(key, 0))

    def _step_read(self, key: str) -> InnerRead | None:
        record = self._recorded.get(_step_read_name(key))
        return InnerRead(*json.loads(record.value)) if record else None


def _step_read_name(key: str) -> str:
    return f"read {digest(key)}"
