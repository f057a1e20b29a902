"""Find the writes that rest on an outdated read, and run the handler again or fail its task.

The invariant: no replay gets a new value for a read that an action has followed.

The owner refuses a commit if a key's version differs from the one that this attempt has fetched, and the task is then
replayed. A value that came from the journal, or from before a commit point, has no such version. So before a commit,
its key is fetched again and compared here. That is also how a replay finds the cause of a refusal.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import NoReturn, Protocol

from coordinator.features.blobs.reference import NAME_PREFIX, WORKSPACE_KEY
from worker_agent.common.protocol.requests import Changes, ReadState, Runtime
from worker_agent.errors import Released, StaleRead
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.fatal import Fatal, RequiredRequests
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.order import Order
from worker_agent.runtime.replay.state.actions import describe_action
from worker_agent.runtime.replay.state.seen import JOURNAL_START, InnerRead, OwnRead, SeenValues
from worker_agent.runtime.replay.writer import JournalWriter
from worker_agent.runtime.values.blobs import has_same_json, is_same_value

ADVICE = "read and write it inside ctx.transaction"


class FileMerger(Protocol):
    """Merges a task's uncommitted workspace changes with those that other tasks have committed."""

    async def merge(self, reads: Sequence[OwnRead], current: str) -> str | None:
        """Rebase the uncommitted file changes onto the workspace version `current`.

        Return None on success, or the path of a conflicting file, which has changed since one of `reads`.
        """


def describe_key(key: str) -> str:
    """Describe a key for an error message: as the workspace, a blob or a state key."""
    if key == WORKSPACE_KEY:
        return "the workspace"
    if key.startswith(NAME_PREFIX):
        return f"blob {key.removeprefix(NAME_PREFIX)!r}"
    return f"state key {key!r}"


def stale_read(subject: str, action: str) -> StaleRead:
    """Return the StaleRead for a key or file (`subject`) that changed after the task had read it and acted on it."""
    return StaleRead(f"{subject} has changed since this task read it, and {action} has followed that read; {ADVICE}")


def overwritten_by_branch(subject: str) -> StaleRead:
    """Return the StaleRead for a lost update of a key or file between two asyncio tasks or threads of one handler."""
    problem = f"{subject} was read by one asyncio task or thread, and then changed by another"
    return StaleRead(f"{problem}; in each of them, {ADVICE}")


class Conflicts:
    """Detects writes that are based on outdated reads in one attempt, and reruns the handler or fails the task.

    Args:
        running_action: Returns the name of an action in flight, or "".
        fail: Ends the attempt with an error once the steps in flight are recorded.
        warn: If given, it is told of each write whose conflict would fail the task.
    """

    def __init__(
        self,
        *,
        runtime: Runtime,
        requests: RequiredRequests,
        fatal: Fatal,
        journal: Journal,
        order: Order,
        writer: JournalWriter,
        seen: SeenValues,
        running_action: Callable[[], str],
        fail: Callable[[StaleRead], Awaitable[NoReturn]],
        warn: Callable[[str], None] | None,
    ) -> None:
        self.files: FileMerger | None = None
        """Merges the task's workspace changes before a commit. None until the workspace has been opened."""
        self.verified: set[str] = set()
        """The keys that need no further check before the next commit."""
        self.running_action = running_action
        self._failure: StaleRead | None = None
        self._fail = fail
        self._runtime = runtime
        self._requests = requests
        self._fatal = fatal
        self._journal = journal
        self._order = order
        self._writer = writer
        self._seen = seen
        self._warn = warn

    async def verify(self, changes: Changes, transaction: int = 0) -> bool:
        """Before a commit, check that no other writer has changed a key that this task has read and now writes.

        On a conflict, this does not return: the handler is run again, or the task fails with StaleRead.

        Args:
            changes: What is about to be committed.
            transaction: The number of the `Transact` request that will store the changes, or 0 if there is none.

        Returns:
            Whether the current value of any key had to be fetched for the comparison.
        """
        if self._failure:  # Another branch is waiting for the steps in flight. Nothing may commit meanwhile.
            await self.fail(self._failure)
        has_fetched = False
        for key in list(changes.writes):
            if key in self.verified:
                continue
            own = self._seen.own_reads.get(key)
            inner = self._seen.inner_reads(key)
            if own is None and not inner:
                continue
            has_version = key in self._seen.versions.keys
            is_left_to_owner = has_version and key != WORKSPACE_KEY and not inner and not transaction
            self.verified.add(key)
            if not is_left_to_owner:
                has_fetched = True
                try:
                    await self._compare(key, own, inner, transaction=transaction)
                except BaseException:  # If its caller was only cancelled, a later commit must check again.
                    self.verified.discard(key)
                    raise
            if self._warn and key != WORKSPACE_KEY:  # Steps on files are what a workspace is for.
                self._warn_if_exposed(key, own, inner)
        return has_fetched

    async def _compare(self, key: str, own: OwnRead | None, inner: list[InnerRead], *, transaction: int) -> None:
        current = await self._requests.call(ReadState(key, transaction=transaction))
        if key == WORKSPACE_KEY:
            assert own is not None
            await self._merge_files(own, inner, current or "")
            return
        for read in inner:
            if read.value_digest != digest(current):
                problem = f"{describe_key(key)} has changed since step {read.step_name!r} read it"
                await self.fail(StaleRead(f"{problem}; {ADVICE}"))
        if own and not await self._is_current(own, current):
            await self.read_again(describe_key(key), own.repeat_from)

    async def _is_current(self, own: OwnRead, current: str | None) -> bool:
        if await is_same_value(self._runtime, current, own.text):
            return True
        # A replay has made this text anew. An earlier version may have stored its unset fields in another form.
        return own.is_committed and await has_same_json(self._runtime, current, own.text)

    async def _merge_files(self, own: OwnRead, inner: list[InnerRead], current: str) -> None:
        assert self.files is not None
        reads = [own, *(OwnRead(each.value_digest, JOURNAL_START, each.commits_passed) for each in inner)]
        path = await self.files.merge(reads, current)
        if path:
            await self.read_again(f"file {path!r:.200}", min(each.repeat_from for each in reads))

    async def read_again(self, subject: str, read_number: int) -> NoReturn:
        """End the attempt so that the next one repeats a read, or fail the task if an action has followed that."""
        action = self.action_after(read_number)
        if action:
            await self.fail(stale_read(subject, action))
        self._journal.forget_from(read_number)
        if self._order.is_replaying:
            self._writer.discard_output()  # An unfinished replay must have no effect.
        # Before the write, so that no other branch starts an action meanwhile.
        released = Released(f"another writer changed {subject}")
        self._fatal.abort(released)
        await self._writer.flush()
        raise released

    async def fail(self, error: StaleRead) -> NoReturn:
        """Fail the task, once the steps in flight are recorded."""
        self._failure = error
        await self._fail(error)

    def action_after(self, read_number: int) -> str:
        """Describe an irreversible call that is running or has followed journal entry `read_number`, or return ""."""
        running = self.running_action()
        if running:
            return f"step {running!r}"
        recorded = self._journal.action_after(read_number)
        return describe_action(recorded) if recorded else ""

    def _warn_if_exposed(self, key: str, own: OwnRead | None, inner: list[InnerRead]) -> None:
        assert self._warn is not None
        action = self.action_after(own.repeat_from) if own else ""
        if inner:
            action = f"step {inner[0].step_name!r}"
        if action:
            self._warn(
                f"this task will fail with StaleRead if another one changes {describe_key(key)} at the same time, "
                f"because {action} lies between its read and the commit of its write; {ADVICE}"
            )
