"""Take a message that is only a confirmation code as the answer to the approval that asks for one. No I/O.

Every client can post a message, so this needs nothing from a channel or a front end. The message starts no turn, and
withdraws nothing. Its sender is told the id of the waiting turn, as if it had sent that turn's message again.
"""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.apps.threads.codes import find_code
from coordinator.fleet.tasks.waits import USER, new_answer, set_sender
from worker_agent.tasks.owner.operations.control import Control
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows


class Codes:
    """Delivers the confirmation codes that users post in threads, as signals to the turns that wait for them."""

    def __init__(self, table: TaskTable, control: Control) -> None:
        self._table = table
        self._control = control

    def answer(self, tenant: Tenant, submission: TaskSubmission) -> str:
        """Send a message that is a confirmation code to the latest open approval in its thread that asks for one.

        Return the task id of that approval's turn, or "" if the message answers no approval.
        """
        approval = self.find_approval(tenant, submission)
        if approval is None:
            return ""
        row = self._table.row(tenant, approval.turn)
        assert row is not None
        signal = new_answer(approval.signal, find_code(submission.message.text), approval.id)
        set_sender(signal, USER)
        self._control.signal(tenant, row, signal)
        return approval.turn

    def find_approval(self, tenant: Tenant, submission: TaskSubmission) -> ThreadEvent | None:
        """Return the thread's latest open approval that asks for a confirmation code, if the message is such a code."""
        if not find_code(submission.message.text) or submission.HasField("rewind"):
            return None
        head = rows.read_head(tenant, submission.thread)
        if head is None:
            return None
        positions = [position for turn in head.turns for position in turn.approvals.values()]
        for position in sorted(positions, reverse=True):
            approval = rows.read_event(tenant, submission.thread, position)
            row = self._table.row(tenant, approval.turn)
            if approval.takes_code and row and not row.task.cancel_requested:
                return approval
        return None
