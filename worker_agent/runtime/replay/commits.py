"""Commit a handler's changes at its commit points, and discard them at those that a replay passes again.

The invariant: a change commits once, and only if the value that the handler had read of its key is still current.

The commit points are `ctx.commit`, a wait of the handler's own (waits.py decides when), and the handler's return, whose
changes the executor commits with the result. A handler that has read and written a key also commits *early*, before its
next action, because a conflict that is found then only makes it run again.

The owner ends an attempt whose `Commit` conflicts, which would cut off its steps. So no step starts while a commit is
in flight, and a commit beside a running action is sent as a `Transact`, whose refusal comes back to the handler.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import NoReturn

from coordinator.fleet.tasks.entry_details import compact_json
from worker_agent.common.protocol.requests import Changes, Runtime
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.invoke import current_caller, to_end
from worker_agent.runtime.replay.conflicts import Conflicts, describe_key, stale_read
from worker_agent.runtime.replay.entries.files import StepFiles
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.entries.outlines import OutlineChecker, outline
from worker_agent.runtime.replay.entries.records import EARLY_COMMIT, CallRecord
from worker_agent.runtime.replay.fatal import Fatal
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.order import Order, settle
from worker_agent.runtime.replay.scopes import Scopes, acts_for_handler, branch_name
from worker_agent.runtime.replay.state.branch_writes import BranchWrites
from worker_agent.runtime.replay.state.seen import SeenValues
from worker_agent.runtime.replay.values import RecordedValues
from worker_agent.runtime.replay.writer import JournalWriter
from worker_agent.runtime.unawaited import UnstartedCalls
from worker_agent.runtime.values.blobs import store_changes


class Commits:
    """Holds one attempt's uncommitted changes, and makes or replays its commits.

    `verifies_reads` enables conflict checks and early commits. It is false for a replay that is only inspected, and for
    one with `Invocation.is_same_code`.
    """

    def __init__(
        self,
        *,
        runtime: Runtime,
        fatal: Fatal,
        journal: Journal,
        order: Order,
        scopes: Scopes,
        values: RecordedValues,
        writer: JournalWriter,
        files: StepFiles,
        seen: SeenValues,
        conflicts: Conflicts,
        unstarted: UnstartedCalls,
        fail: Callable[[Exception], Awaitable[NoReturn]],
        mute_logs: Callable[[bool], None],
        verifies_reads: bool,
    ) -> None:
        self.changes = Changes()
        """What the handler has changed since its last commit point."""
        self.passed = 0
        """The number of commit points that this attempt has made or replayed."""
        self.seen = seen
        self.unstarted = unstarted
        self.branch_writes = BranchWrites()
        self.has_open_take = False
        """Whether `ctx.take_pending` has been called since the last commit point."""
        self.in_flight: asyncio.Event | None = None
        """An event that is set when the commit in flight gets its reply, or None if no commit is in flight."""
        self.transaction_numbers = itertools.count(1)
        self._outlines = OutlineChecker()
        self._runtime = runtime
        self._files = files
        self._conflicts = conflicts
        self._fatal = fatal
        self._journal = journal
        self._order = order
        self._scopes = scopes
        self._values = values
        self._writer = writer
        self._fail = fail
        self._mute_logs = mute_logs
        self._verifies_reads = verifies_reads

    @property
    def is_behind(self) -> bool:
        """Whether the handler is repeating code that precedes its last commit point."""
        return self.passed < self._journal.commits

    @property
    def is_behind_full_commit(self) -> bool:
        """Whether the handler is repeating code that precedes the commit of its last recorded wait or `ctx.commit`.

        Unlike in `is_behind`, early commits do not count, because the action after one may not have run yet.
        """
        return self.passed < self._journal.last_full_commit

    # Making a commit point

    async def commit_now(self) -> None:
        """Commit the handler's changes, or replay that commit if it is recorded. This implements `Context.commit`."""
        self._scopes.refuse_in_step("calls ctx.commit", "call it after the step")
        self._scopes.refuse_in_other_branch("ctx.commit")
        path = self._scopes.root.next_path("commit")
        if path in self._journal.unmatched:
            await self._match(path)
            return
        await self._order.catch_up("calls ctx.commit")
        await self._prepare_and_commit(path, name="ctx.commit")

    async def commit_before_action(self, *, has_effect: bool, run_digest: str = "") -> None:
        """Commit before an irreversible call (an *action*), if the handler has read and then written a key.

        A conflict that is found by this *early* commit only makes the handler run again.

        Args:
            has_effect: Whether an interruption can no longer restart the turn after this action.
            run_digest: Identifies the run of an agent, which a framework may begin in another asyncio task.
        """
        root = self._scopes.root
        if not run_digest and acts_for_handler.get() and branch_name.get():  # A tool that is written like a handler.
            run_digest = digest(branch_name.get())
        if self._scopes.current() is not root or not (run_digest or current_caller() is root.owner):
            return
        # Other actions are only counted, so that a deployment may correct the one that follows the commit.
        path = root.next_path(f"early{run_digest}")
        if path in self._journal.unmatched:
            await self._match(path)
        elif self.changes.writes and self._should_commit_early(has_effect):
            await self._prepare_and_commit(path, name=EARLY_COMMIT)

    def _should_commit_early(self, has_effect: bool) -> bool:
        if self._order.is_replaying or not self._verifies_reads:
            return False
        if self.has_open_take and not has_effect:
            return False  # A restart with a newer message makes other changes.
        if self._files.is_recording or self._conflicts.running_action():
            return False
        return bool(self.seen.updated_keys(self.changes))

    async def commit_for_wait(self) -> None:
        """Commit because the handler waits. Call it as soon as `prepare` has returned False."""
        await self._commit(f"/{self._journal.commits}", name="")

    async def _match(self, path: str) -> None:
        await self._order.wait_in_order(self._journal.unmatched.pop(path))  # This leads to `replay`.
        self._scopes.check()

    async def _prepare_and_commit(self, path: str, name: str) -> None:
        transaction = 0
        try:
            while True:
                if not transaction and self._conflicts.running_action() and self.seen.updated_keys(self.changes):
                    transaction = next(self.transaction_numbers)
                    self._conflicts.verified.clear()
                if not await self.prepare(transaction):
                    break
        finally:
            self._conflicts.verified.clear()  # The checks hold only for this commit, which may have been cancelled.
        await self._commit(path, name, transaction)

    async def prepare(self, transaction: int = 0) -> bool:
        """Do one piece of the work that precedes a commit, such as uploading a large value or checking for conflicts.

        Return True if there was such work, and False, without suspending, if the commit can be sent.

        Other branches may make further changes whenever this suspends, so the caller has to ask again.
        """
        if self.unstarted.dropped:
            await self.refuse_dropped_call()
        if self.in_flight:
            await self.until_answered()
            return True
        self._values.remember_copies()
        if not self._order.is_idle:
            await settle()
            return True
        return (
            await store_changes(self._runtime, self.changes)
            or await self.verify_reads(transaction)
            or await self._writer.store_large()
        )

    async def refuse_dropped_call(self) -> NoReturn:
        """Fail the task, because the handler has dropped a call of `ctx` that it has not awaited."""
        await self._fail(self.unstarted.explain_dropped())

    async def verify_reads(self, transaction: int = 0) -> bool:
        """Check that the keys to be written still have the values that were read.

        Return whether any was fetched. `Conflicts.verify` does the comparison. The check is skipped if `verifies_reads`
        is false.
        """
        if not self._verifies_reads:
            return False
        self._outlines.refuse_moved(self.changes, read_keys=self.seen.own_reads)
        return await self._conflicts.verify(self.changes, transaction)

    async def _commit(self, path: str, name: str, transaction: int = 0) -> None:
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
        self._order.returned = record.number
        self.in_flight = asyncio.Event()
        if transaction:
            await self._send_beside_action(record, transaction)
            return
        try:
            self._writer.send(self.changes, is_early=name == EARLY_COMMIT)
            self._pass_commit_point(record, Changes())
            await self._writer.flush(is_lazy=True)
        finally:
            self._end_flight()

    async def _send_beside_action(self, record: CallRecord, transaction: int) -> None:
        keys = " or ".join(map(describe_key, self.seen.updated_keys(self.changes)))
        error = stale_read(keys, self._conflicts.action_after(0))
        reply = self._writer.transact(transaction, self.changes)
        self._pass_commit_point(record, Changes())
        try:
            await to_end(asyncio.wait([reply]))
        finally:  # Even if the caller is cancelled, the handler must not go on as if it had committed.
            self._end_flight()
            if not reply.result():
                await self._conflicts.fail(error)

    def _end_flight(self) -> None:
        assert self.in_flight is not None
        self.in_flight.set()
        self.in_flight = None

    async def until_answered(self) -> None:
        """Wait until no commit is in flight. Raises the attempt's fatal error, if it has one."""
        while self.in_flight:
            await self.in_flight.wait()
        self._scopes.check()

    async def prepare_suspension(self) -> None:
        """Write the entries that a replay needs to reach this point again."""
        self._values.remember_copies()
        await self._writer.flush()

    # Replaying a commit point

    def replay(self, record: CallRecord) -> None:
        """Replay a commit point: discard the changes that it committed, and keep any that a deployment has added."""
        try:
            uncommitted = self._outlines.uncommitted(record.value, self.changes)
        except NonDeterministic as error:
            self._fatal.unwind(error)
            return
        for key in uncommitted.writes:
            del self.changes.writes[key]  # What remains is what the store got at this point.
        self._pass_commit_point(record, uncommitted)

    def _pass_commit_point(self, record: CallRecord, uncommitted: Changes) -> None:
        self.seen.pass_commit(record, self.changes, read_keys=self.branch_writes.readers)
        self._conflicts.verified.clear()
        self.changes = uncommitted
        self.has_open_take = False
        self.passed += 1
        self._mute_logs(self.is_behind)
