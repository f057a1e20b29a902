"""Take a message that is only a code as the answer to the approval that asks for one. Pure.

Every client can post a message, so this needs nothing from a channel or a front end. The message starts no turn, and
withdraws nothing. Its sender is told the id of the waiting turn, as if it had sent that turn's message again.
"""

from __future__ import annotations

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.features.tasks.waits import USER, new_answer, set_sender
from coordinator.features.threads.codes import find_code
from worker_agent.tasks.owner.operations.control import Control
from worker_agent.tasks.owner.store.home import Home
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.threads import rows


class Codes:
    """Passes codes to the turns of one shard."""

    def __init__(self, table: TaskTable, control: Control) -> None:
        self._table = table
        self._control = control

    def answer(self, home: Home, submission: TaskSubmission) -> str:
        """Answer the thread's latest approval that takes a code, if the message is one. Return its turn's id, or ""."""
        code = find_code(submission.message.text)
        if not code or submission.HasField("rewind"):
            return ""
        head = rows.read_head(home, submission.thread)
        if head is None:
            return ""
        positions = [position for turn in head.turns for position in turn.approvals.values()]
        for position in sorted(positions, reverse=True):
            approval = rows.read_event(home, submission.thread, position)
            row = self._table.row(home, approval.turn)
            if approval.takes_code and row and not row.task.cancel_requested:
                signal = new_answer(approval.signal, code, approval.id)
                set_sender(signal, USER)
                self._control.signal(home, row, signal)
                return approval.turn
        return ""
