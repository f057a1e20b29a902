"""`ctx.transaction`: a step that may change the user's state.

The invariant: its changes are stored at most once, in one write with its result, and only if all that its function has
read is still current. Otherwise the function runs again.

The step's own entry follows in a later write, like that of any step. If the attempt ends in between, the next one
enters the step again, and finds the result.

Inside a step, an append or a change of a schedule is a transaction by itself; see `make_change`.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable
from typing import Any

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.backoff import backoff_s
from coordinator.features.blobs.reference import VALUE_BYTES_MAX
from coordinator.features.blobs.transfer import load_value, store_value
from worker_agent.common.protocol.requests import Changes, Runtime
from worker_agent.errors import StaleRead
from worker_agent.runtime.invoke import current_caller, to_end
from worker_agent.runtime.replay.calls import Replay
from worker_agent.runtime.replay.conflicts import describe_key
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.scopes import CallScope
from worker_agent.runtime.replay.state.attempt import TransactionAttempt
from worker_agent.runtime.replay.state.stored import (
    StoredTransaction,
    decode_transaction,
    encode_transaction,
    entry_name,
)
from worker_agent.runtime.replay.work import report_action
from worker_agent.runtime.replay.writer import INLINE_CHARS_MAX
from worker_agent.runtime.values.blobs import TaskBlobs, store_changes
from worker_agent.runtime.values.payloads import ResultType

PAID_TRIES_MAX = 5
BACKOFF_S = 0.005
BACKOFF_S_MAX = 0.5
"""The maximum random delay before a transaction is retried after a conflict.

Without such a delay, n transactions on one key would take n * n / 2 tries.
"""


async def make_change(
    replay: Replay, runtime: Runtime, *, call: str, key: str, change: Callable[[], Awaitable[None]]
) -> None:
    """Call `change` to make a change that depends on no read, such as appending to a log or setting a schedule.

    Inside a step, which a replay skips, the change is stored at once, as a transaction of its own.

    It is identified by the `call`, the `key` and its order within the step. Its value may hold the time, and so differ
    when the step runs again. It has no entry to match either, because the step may then take another way.
    """
    outer = replay.scope
    if outer.transaction or not outer.name:
        await change()
        return
    replay.refuse_in_transaction(f"calls {call} in a cache loader")
    report_action(call)
    path = outer.next_path(digest([call, key]))
    scope = CallScope(owner=current_caller(), parent=outer, name=call, path=path)
    await replay.commits.until_answered()
    await Transaction(replay, runtime, function=change, result_type=ResultType()).store_once(scope)


class Transaction:
    """One call of `ctx.transaction`. Create it when the call begins, and run it as the function of a step."""

    def __init__(
        self, replay: Replay, runtime: Runtime, *, function: Callable[[], Awaitable[Any]], result_type: ResultType
    ) -> None:
        self._replay = replay
        self._runtime = runtime
        self._function = function
        self._result_type = result_type
        self._began_after = replay.order.returned

    async def run(self) -> Any:
        """Return the function's result once its changes are stored."""
        replay = self._replay
        step = replay.scope
        assert replay.work is not None
        replay.work.may_repeat = True
        await self.store_once(step)
        stored = decode_transaction(replay.journal.values[entry_name(step.path)])
        return self._result_type.decode(await load_value(TaskBlobs(self._runtime), stored.result))

    async def store_once(self, step: CallScope) -> None:
        """Run the function and store its changes, unless that has been done for the same path."""
        if entry_name(step.path) not in self._replay.journal.values:
            await self._try_until_stored(step)

    async def _try_until_stored(self, step: CallScope) -> None:
        replay = self._replay
        unmatched = replay.journal.unmatched
        earlier_calls = [each for each in replay.journal.unmatched_steps() if each.path.startswith(f"{step.path}/")]
        paid_tries = 0
        for tries in itertools.count(1):
            attempt = TransactionAttempt(next(replay.commits.transaction_numbers))
            # Each try has a scope of its own, so a branch that one leaves behind cannot change the next.
            scope = CallScope(
                owner=step.owner,
                parent=step,
                name=step.name,
                path=step.path,
                step=step.path,
                is_covered=True,
                transaction=attempt,
            )
            if await self._try(scope, attempt):
                return
            replay.retract_step()
            if scope.cached_calls or any(each.role == "model" for each in attempt.calls):
                paid_tries += 1
            if paid_tries == PAID_TRIES_MAX:
                raise StaleRead(
                    f"transaction {step.name!r} has called a model in {PAID_TRIES_MAX} tries, and what it reads keeps "
                    "changing; call the model before the transaction, or catch StaleRead and try later"
                )
            # The next try gets the same times, and the same replies to identical requests.
            earlier_calls += attempt.calls
            unmatched.update({each.path: each for each in earlier_calls})
            await asyncio.sleep(random.uniform(0, backoff_s(tries, BACKOFF_S, BACKOFF_S_MAX)))

    async def _try(self, scope: CallScope, attempt: TransactionAttempt) -> bool:
        """Run the function once, and return whether its changes were stored."""
        replay = self._replay
        try:
            with replay.enter(scope):
                returned = await self._function()
        except Exception:
            replay.check()
            self._refuse_uncommitted(scope.name, attempt)
            # It may have read one key before another writer's commit, and the next one after it.
            check = CallRecord("value", path="reads are current", name="", role="bookkeeping", value="true")
            if await self._write(attempt.number, Changes(), check):
                raise
            return False
        replay.check()
        self._refuse_uncommitted(scope.name, attempt)
        text, _ = self._result_type.store(returned, f"the result of transaction {scope.name!r}", VALUE_BYTES_MAX)
        result = await store_value(TaskBlobs(self._runtime), text, INLINE_CHARS_MAX)
        await store_changes(self._runtime, attempt.changes)
        # Even a cancelled caller must learn the outcome, because a step around it may try again.
        return await to_end(self._store(scope, attempt, result))

    async def _store(self, scope: CallScope, attempt: TransactionAttempt, result: str) -> bool:
        replay = self._replay
        seen = replay.commits.seen
        stored = StoredTransaction(result, seen.reads_of_transaction(scope.name, attempt.texts, attempt.changes))
        record = CallRecord(
            "value",
            path=entry_name(scope.path),
            name="",
            role="effect",
            began_after=self._began_after,
            value=encode_transaction(stored),
        )
        if not await self._write(attempt.number, attempt.changes, record):
            return False
        replay.journal.values[record.path] = record
        seen.add_transaction(record.number, stored.reads)
        seen.versions.forget(attempt.changes.writes)
        replay.conflicts.verified.difference_update(attempt.changes.writes)
        return True

    async def _write(self, number: int, changes: Changes, record: CallRecord) -> bool:
        replay = self._replay
        await replay.order.catch_up("ends a transaction")
        if changes.frees_space:  # It may remove log entries that the handler has read, and that a replay will need.
            replay.remember_copies()
        while await replay.writer.store_large():
            pass
        replay.check()
        replay.journal.add(record)
        return await replay.writer.transact(number, changes)

    def _refuse_uncommitted(self, name: str, attempt: TransactionAttempt) -> None:
        """Fail the task if the transaction has used a key or schedule with uncommitted changes by the handler."""
        handler = self._replay.commits.changes
        logs = attempt.changes.logs
        trimmed_keys = [key for key, change in logs.items() if change.trim_before or change.keep is not None]
        used_keys = {*attempt.texts, *attempt.log_keys, *attempt.changes.writes, *trimmed_keys}
        shared = [describe_key(key) for key in handler.writes if key in used_keys or key in logs]
        # Both may append to one log, like any two writers. The handler's entries follow when it commits.
        shared += [describe_key(key) for key in handler.logs if key in used_keys]
        shared += [f"schedule {each!r}" for each in handler.schedules if each in attempt.changes.schedules]
        if shared:
            problem = f"transaction {name!r} uses {shared[0]}, which the handler has changed and not committed"
            self._replay.fail(InvalidRequest(f"{problem}; make that change in a transaction too, or call ctx.commit()"))
