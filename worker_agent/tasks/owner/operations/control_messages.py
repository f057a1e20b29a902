"""Answer the control messages of coordinator/apps/threads/controls.py. No I/O.

Such a message is stored as a turn that succeeds in the write that accepts it, without an attempt. So every protocol
shows its reply like any other, and a repeated request finds its task instead of stopping a later turn.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.api.v1.thread_pb2 import TurnRow
from coordinator.apps.threads import controls
from worker_agent.tasks.owner import lifecycle
from worker_agent.tasks.owner.operations.control import Control
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows


class ControlMessage(NamedTuple):
    """The reply to a message that the owner handles itself, such as a request to stop, and the turns to cancel."""

    kind: controls.ControlKind
    reply: str
    turns_to_stop: tuple[str, ...] = ()
    """The task ids of the turns to cancel, oldest first. None of them has been cancelled yet."""


class ControlMessages:
    """Answers the messages that need no handler: a request to stop, or a typed answer to an approval with buttons."""

    def __init__(self, table: TaskTable, control: Control) -> None:
        self._table = table
        self._control = control

    def find(self, tenant: Tenant, submission: TaskSubmission) -> ControlMessage | None:
        """Return what to do if a submission is a control message. Change nothing."""
        message = submission.message
        if not controls.may_be_control(message.text, has_attachments=bool(message.attachments)):
            return None
        head = rows.read_head(tenant, submission.thread)
        turns = list(head.turns) if head and not head.is_deleting else []
        if submission.HasField("rewind"):  # That cancels the later turns.
            turns = [each for each in turns if each.position < submission.rewind.position]
        active = [each for each in turns if not self._is_cancelled(tenant, each)]
        positions = [position for turn in active for position in turn.approvals.values()]
        approvals = rows.read_events(tenant, submission.thread, positions)
        if message.unix_ms:  # A channel has held it back, and it cannot be about a later question.
            approvals = [each for each in approvals if each.unix_ms <= message.unix_ms]

        has_question = head is not None and controls.has_open_question(head.thread)
        turn_ids = [each.id for each in turns]
        kind = controls.find_control(message.text, turn_ids=turn_ids, approvals=approvals, has_question=has_question)
        if kind is None:
            return None
        if kind == "bare_answer":
            return ControlMessage(kind, controls.ANSWER_NEEDS_BUTTON)
        reply = controls.STOPPED if turns or has_question else controls.NOTHING_TO_STOP
        return ControlMessage(kind, reply, turns_to_stop=tuple(each.id for each in active))

    def carry_out(self, tenant: Tenant, row: TaskRow, message: ControlMessage, *, now_ms: int) -> None:
        """Stop the turns, and finish the message's own task, which the caller then stores."""
        for turn_id in reversed(message.turns_to_stop):  # Cancelling the first one first would release the second.
            turn = self._table.row(tenant, turn_id)
            if turn:
                del turn.task.questions[:]  # It may take a moment to stop, and must accept no answer meanwhile.
                self._control.cancel(tenant, turn)
        row.task.result = json.dumps(message.reply)
        lifecycle.finish(row, lifecycle.SUCCEEDED, now_ms)

    def _is_cancelled(self, tenant: Tenant, turn: TurnRow) -> bool:
        row = self._table.row(tenant, turn.id)
        return row is None or row.task.cancel_requested
