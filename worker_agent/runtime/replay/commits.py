"""Commit a handler's changes at its commit points, and discard them at those that a replay passes again.

The invariant: a change commits once, and only if the value that the handler had read of its key is still current.

The commit points are `ctx.commit`, a wait of the handler's own (waits.py decides when), and the handler's return, whose
changes the executor commits with the result.

After a conflict, the handler is replayed with the key's new value, and finished steps keep their results. That is safe
for a step whose inputs are all compared. Any other step may have had the old value. So after one, the handler must not
write what it would have written before the conflict, because that would simply undo the other writer's change.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import NamedTuple, NoReturn

from coordinator.features.blobs.reference import WORKSPACE_KEY
from worker_agent.errors import NonDeterministic, Released, StaleRead
from worker_agent.protocol.requests import Changes, ReadState, Runtime
from worker_agent.runtime.replay.differences import stale_read
from worker_agent.runtime.replay.fatal import Fatal, RequiredRequests
from worker_agent.runtime.replay.identity import digest
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.order import Order, settle
from worker_agent.runtime.replay.outlines import OutlineChecker, outline
from worker_agent.runtime.replay.records import CallRecord, compact_json
from worker_agent.runtime.replay.scopes import Scopes
from worker_agent.runtime.replay.seen import SeenValues
from worker_agent.runtime.replay.values import RecordedValues
from worker_agent.runtime.replay.writer import JournalWriter
from worker_agent.runtime.values.blobs import is_same_value, store_changes


class _ValueDigest(NamedTuple):
    """A value of a key, as an attempt notes it for later ones, and the step that it has to do with."""

    step_name: str
    value_digest: str
    commits_passed: int


def _read_in_step_name(key: str) -> str:
    return f"read {digest(key)}"


def _conflicted_write_name(key: str) -> str:
    return f"write {digest(key)}"


class Commits:
    """The commit points of one attempt. `verifies_reads` is false for a replay that is only inspected."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        requests: RequiredRequests,
        fatal: Fatal,
        journal: Journal,
        order: Order,
        scopes: Scopes,
        values: RecordedValues,
        writer: JournalWriter,
        mute_logs: Callable[[bool], None],
        verifies_reads: bool,
    ) -> None:
        self.changes = Changes()
        """What the handler has changed since its last commit point."""
        self.passed = 0
        """The number of commit points that this attempt has made or replayed."""
        self.seen = SeenValues()
        self._last_commits: dict[str, int] = {}
        """For each key that the task has written, the number of the last commit point that did, from 1."""
        self._outlines = OutlineChecker()
        self._runtime = runtime
        self._requests = requests
        self._fatal = fatal
        self._journal = journal
        self._order = order
        self._scopes = scopes
        self._values = values
        self._writer = writer
        self._mute_logs = mute_logs
        self._verifies_reads = verifies_reads

    @property
    def is_behind(self) -> bool:
        """Whether the handler is repeating code that precedes its last commit point."""
        return self.passed < self._journal.commits

    # Making a commit point

    async def commit_now(self) -> None:
        """See `Context.commit`."""
        self._scopes.refuse_in_step("calls ctx.commit", "call it after the step")
        self._scopes.refuse_in_other_branch("ctx.commit")
        path = self._scopes.root.next_path("commit")
        recorded = self._journal.unmatched.pop(path, None)
        if recorded:
            await self._order.wait_in_order(recorded)  # This leads to `replay`.
            self._scopes.check()
            return
        await self._order.catch_up("calls ctx.commit")
        while await self.prepare():
            pass
        await self._commit(path, name="ctx.commit")

    async def commit_for_wait(self) -> None:
        """Commit because the handler waits. Call it as soon as `prepare` has returned False."""
        await self._commit(f"/{self._journal.commits}", name="")

    async def prepare(self) -> bool:
        """Do the next thing that must precede a commit. Return False, without suspending, if nothing is left.

        Other branches may make further changes whenever this suspends, so the caller has to ask again.
        """
        self._values.remember_copies()
        if not self._order.is_idle:
            await settle()
            return True
        return (
            await store_changes(self._runtime, self.changes)
            or await self.verify_reads()
            or await self._writer.store_large()
        )

    async def _commit(self, path: str, name: str) -> None:
        # A throttle that the handler has caught forbids the commit, whichever scope the caller is in.
        with self._scopes.enter(self._scopes.root):
            self._scopes.check()
        record = CallRecord(
            "commit",
            path=path,
            name=name,
            role="effect",
            began_after=self._order.returned,
            is_ordered=True,
            value=compact_json(outline(self.changes)),
        )
        self._journal.add(record)
        self._journal.commits += 1
        self._journal.stale_key = ""
        self._order.returned = record.number
        self._writer.send(self.changes)
        self._pass_commit_point(Changes())
        await self._writer.flush(is_lazy=True)

    async def prepare_suspension(self) -> None:
        """Write the entries that a replay needs to reach this point again."""
        self._values.remember_copies()
        await self._writer.flush()

    # Replaying one

    def replay(self, record: CallRecord) -> None:
        """Replay a commit point: discard the changes that it committed, and keep any that a deployment has added."""
        try:
            uncommitted = self._outlines.uncommitted(record.value, self.changes)
        except NonDeterministic as error:
            self._fatal.unwind(error)
            return
        for key in uncommitted.writes:
            del self.changes.writes[key]  # What remains is what the store got at this point.
        self._pass_commit_point(uncommitted)

    def _pass_commit_point(self, uncommitted: Changes) -> None:
        self.seen.pass_commit(self.changes.writes)
        self._last_commits |= dict.fromkeys(self.changes.writes, self.passed + 1)
        self.changes = uncommitted
        self.passed += 1
        self._mute_logs(self.is_behind)

    # Conflicts with other writers

    async def verify_reads(self) -> bool:
        """Check that replayed or older reads of the written keys are still current. Return whether there were any.

        Fetching a key also makes the commit conditional on its version.
        """
        if not self._verifies_reads:
            return False
        self._outlines.refuse_moved(self.changes, read_keys=self.seen.since_commit)
        if self._journal.values:  # Most turns record no value, and are spared a digest of each key.
            self._refuse_repeated_writes()
        unverified = self.seen.take_unverified(self.changes.writes)
        for read in unverified:
            current_text = await self._requests.call(ReadState(read.key))
            if await is_same_value(self._runtime, current_text, read.text):
                continue
            if read.precedes_commit:
                # A commit or an approval may depend on the old value, so a retry is not safe.
                problem = f"state key {read.key!r} changed while the task was waiting"
                self._fatal.fail(StaleRead(f"{problem}; read it again after the wait"))
            self._note_conflicted_write(read.key, current_text)
            await self.read_again(read.key)
        skipped = self._skipped_reads() if self._journal.values else {}
        for key, read_in_step in skipped.items():
            await self._verify_read_in_step(key, read_in_step)
        return bool(unverified or skipped)

    def _note_conflicted_write(self, key: str, current_text: str | None) -> None:
        """Record a digest of the handler's write to a key that has changed, if a step may have had the old value."""
        text = self.changes.writes[key]
        if text is None and current_text is None:
            return  # Both have deleted it.
        if key == WORKSPACE_KEY:
            return  # A workspace finds its conflicts file by file.
        step_name = self.seen.uncompared_steps.get(key)
        read_in_step = self._last_read_in_step(key)
        if read_in_step and read_in_step.commits_passed == self.passed:
            step_name = read_in_step.step_name
        if step_name:
            self._values.remember(_conflicted_write_name(key), _ValueDigest(step_name, digest(text), self.passed))

    def _refuse_repeated_writes(self) -> None:
        """Fail the task if a key's new value has had no effect on what the handler writes to that key."""
        for key, text in self.changes.writes.items():
            earlier = self._recall(_conflicted_write_name(key))
            if earlier and earlier.commits_passed == self.passed and earlier.value_digest == digest(text):
                cause = f"what this task writes to it may come from the old value, through step {earlier.step_name!r}"
                advice = "make the tasks serial, or read the key only in the handler and after the steps"
                self._fatal.fail(stale_read(key, cause, advice))

    def note_read_in_step(self, key: str, text: str | None, *, step_name: str) -> None:
        """Record a digest of what a step has read.

        The read itself is discarded once the step has finished, but the handler may write the step's result back.
        """
        read = _ValueDigest(step_name, digest(text), self.passed)
        if read != self._last_read_in_step(key):
            self._values.remember(_read_in_step_name(key), read)

    def _last_read_in_step(self, key: str) -> _ValueDigest | None:
        return self._recall(_read_in_step_name(key))

    def _recall(self, name: str) -> _ValueDigest | None:
        record = self._journal.values.get(name)
        return _ValueDigest(*json.loads(record.value)) if record else None

    def _skipped_reads(self) -> dict[str, _ValueDigest]:
        """Return the reads of written keys that only a step of an earlier attempt has made."""
        skipped = {}
        for key in self.changes.writes:
            read = None if self.seen.has(key) else self._last_read_in_step(key)
            # If the task has committed that key since, the read was verified then.
            if read and read.commits_passed >= self._last_commits.get(key, 0):
                skipped[key] = read
        return skipped

    async def _verify_read_in_step(self, key: str, read: _ValueDigest) -> None:
        current_text = await self._requests.call(ReadState(key))
        if digest(current_text) != read.value_digest:
            cause = f"step {read.step_name!r} has already read the old value"
            advice = "read the key in the handler, after any wait, and compute its new value there"
            self._fatal.fail(stale_read(key, cause, advice))
        self.seen.add(key, current_text, is_replayed=False)

    async def read_again(self, key: str) -> NoReturn:
        """End the attempt, so that the next one reads a key anew."""
        self._journal.revise(stale_key=key)
        if self._order.is_replaying:
            self._writer.discard_output()  # An unfinished replay must have no effect.
        await self._writer.flush()
        self._fatal.fail(Released(f"another writer changed state key {key!r}"))
