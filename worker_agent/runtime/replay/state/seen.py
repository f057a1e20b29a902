"""Track the reads from which a handler may have computed its later writes, for conflict detection. No I/O.

Nothing shows from which read a handler has computed a value. So a write of a key conflicts unless the key still has the
value of every read that *counts*. ../conflicts.py compares them. A key has up to three, one for each kind of reader:

    the handler      An `OwnRead`. It is only in memory, because a replay repeats the read.
    its steps        An `InnerRead`. It is in the journal, because a replay skips a finished step.
    its transactions Likewise.

Which reads count:

1. Of each kind, the first. The handler may still hold that value, whatever it has read since.
2. A stored write takes the place of the writer's read. A commit also ends the inner reads of the keys that it writes,
   because it has just checked them.
3. After a *full commit*, which is a wait or `ctx.commit`, a new read replaces the older one of its kind, and all older
   inner reads.
4. After a transaction on a key, the handler's next read of it replaces all reads up to that transaction.
5. All branches of a handler, which are its asyncio tasks and threads, share one `OwnRead`. When one replaces a read by
   rule 4, another may still hold the old value, which no commit checks any longer. So ../operations/reads.py records
   the transaction as a write that the other branches have missed; see branch_writes.py.

Rules 3 and 4 trust a handler that reads again to use the new value. Only its own read can replace its own, because it
may never see what a tool has read. A handler that uses the old value makes the same calls, whoever has written in
between, so a stricter rule would refuse both.

The workspace is one key for many files, and a commit or a transaction covers only some of them. So rule 4 does not
apply to it, and nor does rule 2 to its commits.

Rules 2 and 3 order events by `commits_passed`, and rule 4 by the numbers of their journal entries. A replay has the
same values for both, although it knows all inner reads from its start.

For example, with one key and no other writer:

    the handler             entry  commits_passed  the reads that count afterwards
    gets 100                1      0               own 100
    a transaction puts 90   2      0               own 100, transaction's 90. A write would conflict now.
    gets 90                 3      0               own 90 (rule 4, because entry 2 lies between 1 and 3)
    puts 80, and commits    4      0, then 1       own 80, committed (rule 2)
    gets 80                 5      1               own 80, read (rule 3, because 0 precedes the full commit)
"""

from __future__ import annotations

import json
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field

import msgspec

from coordinator.features.blobs.reference import WORKSPACE_KEY
from worker_agent.common.protocol.requests import Changes
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.entries.records import EARLY_COMMIT, CallRecord
from worker_agent.runtime.replay.state.versions import FetchedVersions

JOURNAL_START = 0
"""The entry number that stands for the start of the journal. Real entries are numbered from 1."""


class OwnRead(msgspec.Struct):
    """A value that the handler has read outside steps, or has committed since."""

    text: str | None
    """The key's value in its stored form, or None if the key does not exist."""
    entry_number: int
    """The number of the journal entry of the read, or of the commit that wrote the value."""
    commits_passed: int
    is_committed: bool = False
    """Whether the handler has written the value, and not read it."""

    @property
    def repeat_from(self) -> int:
        """The entry from which the handler would have to run again to get a newer value."""
        if self.is_committed:  # It may have been computed from any earlier read.
            return JOURNAL_START
        return self.entry_number


class InnerRead(msgspec.Struct, frozen=True):
    """A value that a step or a transaction has seen. The journal stores it as a JSON object."""

    step_name: str
    value_digest: str
    """The digest of the value. For the workspace, it is the version's root reference itself."""
    commits_passed: int


@dataclass
class _Transactions:
    """The stored transactions that have used one key."""

    entry_numbers: list[int] = field(default_factory=list)
    """The numbers of the transactions' journal entries, in ascending order."""
    read: InnerRead | None = None
    """The value that the transactions saw, against which a later write is checked. None if the key has become a log."""


class SeenValues:
    """Tracks the values that a task has read of its user's keys, against which its writes are checked for conflicts.

    `recorded` is `Journal.values`, to which `remember` adds.
    """

    def __init__(self, recorded: Mapping[str, CallRecord], remember: Callable[[str, object], object]) -> None:
        self.own_reads: dict[str, OwnRead] = {}
        self.versions = FetchedVersions()
        self.last_commits: dict[str, int] = {}
        """For each key that the handler has written, `commits_passed` just after the last commit that did."""
        self._commits_passed = 0
        self._last_full_commit = 0
        """The value of `_commits_passed` just after the last commit of a wait or of `ctx.commit`."""
        self._transactions: dict[str, _Transactions] = {}
        self._recorded = recorded
        self._remember = remember

    # What the task does

    def add_own_read(self, key: str, text: str | None, *, entry_number: int, is_fetched: bool) -> None:
        """Take note of a read outside steps."""
        earlier = self.own_reads.get(key)
        follows_transaction = self._follows_transaction(key, entry_number)
        if earlier is None or self._precedes_full_commit(earlier) or follows_transaction:  # Rules 1, 3 and 4.
            self.own_reads[key] = OwnRead(text, entry_number, self._commits_passed)
            if is_fetched:
                self.versions.keys.add(key)

    def add_step_read(self, key: str, text: str | None, *, step_name: str) -> None:
        """Record a read inside a step."""
        earlier = self._step_read(key)
        if earlier is None or self._precedes_full_commit(earlier):  # Rules 1 and 3.
            read = InnerRead(step_name, digest(text), self._commits_passed)
            self._remember(_step_read_name(key), msgspec.to_builtins(read))

    def reads_of_transaction(
        self, name: str, texts: Mapping[str, str | None], changes: Changes
    ) -> dict[str, InnerRead | None]:
        """Return the reads to store with a transaction that has read `texts` and makes `changes`."""
        reads: dict[str, InnerRead | None] = {}
        for key, text in texts.items():
            earlier = self._transaction_read(key)
            if earlier is None or self._precedes_full_commit(earlier):  # Rules 1 and 3.
                reads[key] = InnerRead(name, _value_digest(key, text), self._commits_passed)
            else:
                reads[key] = earlier

        for key, text in changes.writes.items():  # Rule 2.
            was_read = key in texts or key in self._transactions or key in self.own_reads or self._step_read(key)
            if was_read:
                reads[key] = InnerRead(name, _value_digest(key, text), self._commits_passed)

        for key in reads.keys() & changes.logs.keys():
            reads[key] = None  # A log has no value to compare.
        return reads

    def add_transaction(self, entry_number: int, reads: Mapping[str, InnerRead | None]) -> None:
        """Take note of a transaction that this attempt or an earlier one has stored."""
        for key, read in reads.items():
            transactions = self._transactions.setdefault(key, _Transactions())
            transactions.entry_numbers.append(entry_number)
            transactions.read = read

    def pass_commit(self, commit: CallRecord, changes: Changes, *, read_keys: Container[str]) -> None:
        """Update the tracked reads after a commit point that has stored `changes`.

        `read_keys` are the keys that the handler has read, including those of which it only read its own uncommitted
        write.
        """
        passed_before = self._commits_passed
        passed_after = passed_before + 1
        for key, text in changes.writes.items():  # Rule 2.
            # Every inner read so far has a lower count than this, and so ends.
            self.last_commits[key] = passed_after
            was_read = key in self.own_reads or key in read_keys
            if key in changes.logs:
                self.own_reads.pop(key, None)
            elif was_read and key != WORKSPACE_KEY:
                # The value dates from before the commit, so that the next read can replace it by rule 3.
                self.own_reads[key] = OwnRead(
                    text, entry_number=commit.number, commits_passed=passed_before, is_committed=True
                )
        self.versions.forget(list(self.versions.keys))
        self._commits_passed = passed_after
        if commit.name != EARLY_COMMIT:
            self._last_full_commit = passed_after

    # Which reads count

    def would_replace_after_transaction(self, key: str, entry_number: int) -> bool:
        """Return whether a new read by the handler would supersede a read from before a transaction on the key.

        The older read may be the handler's or a step's. See rules 4 and 5 in the module's docstring.
        """
        if not self._follows_transaction(key, entry_number):
            return False
        return key in self.own_reads or self._step_read(key) is not None

    def updated_keys(self, changes: Changes) -> list[str]:
        """Return the keys that were read and are written. Only they can conflict."""
        return [key for key in changes.writes if key in self.own_reads or self.inner_reads(key)]

    def inner_reads(self, key: str) -> list[InnerRead]:
        """Return a key's reads in steps and transactions that must still be current for its write to commit."""
        if not self._recorded:  # Most turns record no value, and are spared a digest of each key.
            return []
        reads = [each for each in (self._step_read(key), self._transaction_read(key)) if each]
        new_reads = [each for each in reads if not self._precedes_full_commit(each)]
        own = self.own_reads.get(key)
        has_new_own_read = own is not None and not self._precedes_full_commit(own)
        if new_reads or has_new_own_read:  # Rule 3.
            return new_reads
        return reads

    def _step_read(self, key: str) -> InnerRead | None:
        record = self._recorded.get(_step_read_name(key))
        if record is None:
            return None
        read = InnerRead(**json.loads(record.value))
        return None if self._has_ended(key, read, record.number) else read

    def _transaction_read(self, key: str) -> InnerRead | None:
        transactions = self._transactions.get(key)
        if transactions is None or transactions.read is None:
            return None
        return None if self._has_ended(key, transactions.read, transactions.entry_numbers[-1]) else transactions.read

    def _has_ended(self, key: str, read: InnerRead, entry_number: int) -> bool:
        """Return whether a step's or transaction's read, recorded in entry `entry_number`, has been superseded.

        A later commit of the key does that (rule 2), and so does the handler's read after a transaction (rule 4).
        """
        if key == WORKSPACE_KEY:
            return False
        if read.commits_passed < self.last_commits.get(key, 0):  # Rule 2.
            return True
        own = self.own_reads.get(key)
        if own is None or own.is_committed:  # Rule 4 needs the handler to have read the key.
            return False
        return self._has_transaction(key, since=entry_number, before=own.entry_number)

    def _follows_transaction(self, key: str, entry_number: int) -> bool:
        """Return whether a transaction used a key between its read in `own_reads`, if any, and `entry_number`."""
        earlier = self.own_reads.get(key)
        since = earlier.entry_number if earlier else JOURNAL_START
        return self._has_transaction(key, since=since, before=entry_number)

    def _precedes_full_commit(self, read: OwnRead | InnerRead) -> bool:
        return read.commits_passed < self._last_full_commit

    def _has_transaction(self, key: str, *, since: int, before: int) -> bool:
        """Return whether a transaction on a key has an entry number in [`since`, `before`). False for the workspace.

        `since` is included, because a transaction's read has that transaction's entry, and rule 4 ends it too.
        """
        if key == WORKSPACE_KEY or key not in self._transactions:
            return False
        return any(since <= number < before for number in self._transactions[key].entry_numbers)


def _value_digest(key: str, text: str | None) -> str:
    if key == WORKSPACE_KEY:
        return text or ""
    return digest(text)


def _step_read_name(key: str) -> str:
    return f"read {digest(key)}"
