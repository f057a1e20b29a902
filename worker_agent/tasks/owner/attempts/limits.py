"""Check the size and form of an attempt's write. A failed check ends the attempt, and applies nothing. No I/O."""

from __future__ import annotations

import json

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptWrite
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.common.model.errors import InvalidRequest, PayloadTooLarge
from coordinator.features.blobs.reference import ROW_INLINE_BYTES_MAX
from worker_agent.tasks.owner import validation
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.tenants import Tenants

WRITE_BYTES_MAX = 13 << 20
"""The size limit of one write by an attempt. It must fit, with other data, into a replication message of 16 MiB."""
OUTPUT_BYTES_MAX = 4 << 20
"""The limit for one output value or retraction, which shares a message with the output of other users."""
WAITING_SHARE = 4
"""The divisor of tasks.history_bytes_max that gives a task's journal limit at each commit point after its first.

That setting is also the storage budget of the whole shard.
"""
USER_BUDGETS = 4
"""A user's unfinished tasks and dead letters may grow to this many times tasks.history_bytes_max in total.
tasks.user_bytes_max does not bound them, because it is not applied to journal writes."""
FULL_WAIT_BYTES = 512
"""A wake condition of up to this size is accepted even if the user is over the storage limit."""
_OUTPUT_INDEX_MAX = (1 << 30) - 1


class WriteLimits:
    """Checks the writes of one shard's attempts. `history_bytes_max` is the setting of that name."""

    def __init__(self, tenants: Tenants, history_bytes_max: int) -> None:
        self._tenants = tenants
        self._bytes_max = history_bytes_max

    def check(self, attempt: OwnerAttempt, write: AttemptWrite, size_bytes: int) -> None:
        """Raise CoordinatorError if a write of `size_bytes` must end its attempt."""
        if size_bytes > WRITE_BYTES_MAX:
            raise PayloadTooLarge(f"the task writes {size_bytes} bytes at once; write at most {WRITE_BYTES_MAX}")
        if size_bytes > OUTPUT_BYTES_MAX and any(each.ByteSize() > OUTPUT_BYTES_MAX for each in write.outputs):
            raise PayloadTooLarge(f"the task emits or retracts over {OUTPUT_BYTES_MAX} bytes at once; emit less")
        if write.HasField("result"):
            self._check_last(attempt, write)
        else:
            self._check_growth(attempt, write, size_bytes)
        for entry in write.outputs:
            if entry.kind != "output" and not _is_retraction(entry):
                raise InvalidRequest("the instance sent an invalid retraction")

    def _check_last(self, attempt: OwnerAttempt, write: AttemptWrite) -> None:
        # The last write may cross the limit, but not once the journal is already over it.
        journal_bytes = attempt.row.log_bytes + attempt.unsaved.size_bytes
        if journal_bytes > self._bytes_max and (write.steps or write.lines or write.outputs):
            raise history_error(self._bytes_max)
        result = write.result
        is_known = result.outcome and result.outcome in task_pb2.AttemptOutcome.values()
        is_success = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
        if write.is_lazy or not is_known or is_success != write.HasField("changes"):  # Exactly a success commits.
            raise InvalidRequest("the instance sent an invalid result")
        if result.ByteSize() > 2 * ROW_INLINE_BYTES_MAX:
            raise PayloadTooLarge(f"the result has {result.ByteSize()} bytes; upload it and send the reference")
        if result.wait.ByteSize() > FULL_WAIT_BYTES:
            self._tenants.check_bytes(attempt.tenant, validation.CHILD_SHARES)

    def _check_growth(self, attempt: OwnerAttempt, write: AttemptWrite, size_bytes: int) -> None:
        journal_bytes = attempt.row.log_bytes + attempt.unsaved.size_bytes
        waiting_bytes_max = self._bytes_max // WAITING_SHARE
        if write.HasField("changes") and attempt.row.has_committed and journal_bytes > waiting_bytes_max:
            raise PayloadTooLarge(
                f"the task waits again with a journal of over {waiting_bytes_max} bytes "
                f"(tasks.history_bytes_max / {WAITING_SHARE}); record less, or replace a loop with ctx.schedule"
            )
        # The changes go to the user's state, and not to the journal. Measure them only if that could matter.
        grown_bytes = journal_bytes + size_bytes
        if grown_bytes > self._bytes_max and grown_bytes - write.changes.ByteSize() > self._bytes_max:
            raise history_error(self._bytes_max)
        if attempt.tenant.live_bytes + attempt.tenant.totals.bytes > USER_BUDGETS * self._bytes_max:
            raise PayloadTooLarge(
                f"the journals of its user's unfinished tasks and dead letters exceed {USER_BUDGETS} times "
                "tasks.history_bytes_max; cancel some tasks or drop dead letters, and then redrive this one"
            )


def history_error(bytes_max: int) -> PayloadTooLarge:
    """Return the error for a journal that is over its limit."""
    return PayloadTooLarge(
        f"the task's steps, output and log exceed tasks.history_bytes_max ({bytes_max} bytes); "
        "record less, split the task, or replace an endless loop with ctx.schedule"
    )


def _is_retraction(entry: JournalEntry) -> bool:
    """Return whether an entry is a valid retraction: a JSON list of output indexes that fit into a `TaskOutput`."""
    try:
        indexes = json.loads(entry.value)
        task_pb2.TaskOutput(retracted=indexes)  # Raises unless they are integers.
        is_valid = isinstance(indexes, list) and all(0 < each <= _OUTPUT_INDEX_MAX for each in indexes)
    except ValueError, TypeError, RecursionError:
        return False
    return is_valid and entry.kind == "retraction"
