"""Withdraw the approvals that a later message has overtaken. No I/O.

A user who is asked to approve a payment of 500, and writes "make it 50", must not be left with two open approvals. So a
message withdraws the questions that were asked before it. One that precedes the question may just say "thanks", so it
withdraws that question only if its own turn asks another.

An answer wins once its signal is stored with the task, even if the handler has not seen it: an attempt may have
acted on it without the owner's knowledge. The thread shows it at once (answers.py). A message wins by cancelling the
turn and closing its questions in one write, after which every answer is refused.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadRow, TurnRow
from coordinator.apps.threads.spans import Coverage
from worker_agent.common.conversation.tool_results import QUESTION_CHARS_MAX, held_results
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads import rows
from worker_agent.tasks.owner.threads.transcript import ThreadEdit, Transcripts

NOT_APPROVED = "Not approved: the user sent a new message instead of answering. This call did not run."
_STOPPED_AT_QUESTION = (
    "The turn stopped at this question to the user: {question}\n"
    "The user sent a new message instead of answering, so that was not approved and did not run."
)
"""The result given to each unanswered tool call of a turn whose withdrawn approval names no call."""
_OTHERS_UNKNOWN = " If this call is not what the question was about, its outcome is unknown."
_ASK_AGAIN = (
    " If their message agrees to it, tell them that only the question's own Yes can approve it, and make the call"
    " again, so that they are asked again."
)
"""Appended to a withdrawn tool call's result, so that the model asks again if the user's message agrees.

Only a model can tell "yes, send it" from "yes, but to Bob" in every language.
"""


class Withdrawals:
    """Withdraws the approvals of one shard's threads. `cancel` cancels a task."""

    def __init__(
        self, *, table: TaskTable, transcripts: Transcripts, cancel: Callable[[Tenant, TaskRow], None]
    ) -> None:
        self._table = table
        self._transcripts = transcripts
        self._cancel = cancel

    def before_message(self, tenant: Tenant, head: ThreadRow, written_unix_ms: int) -> None:
        """Withdraw the open approvals of a thread to which a message is about to be added.

        Args:
            written_unix_ms: When the user wrote it, if a channel has held it back since. Otherwise 0.
        """
        asking = [turn for turn in head.turns if turn.approvals]
        if written_unix_ms:
            asking = [turn for turn in asking if _approvals_of(tenant, head, turn)[0].unix_ms <= written_unix_ms]
        self._withdraw(tenant, head, asking)

    def after_question(self, tenant: Tenant, row: TaskRow) -> None:
        """Withdraw the approvals that are out of date, after a turn has opened or closed one."""
        found = rows.find_turn(tenant, row.task)
        if not found or not found.turn.approvals:
            return
        head = found.head
        turn = found.turn
        if self._has_message_since_question(tenant, head, turn):  # An answer that came first had kept it open.
            self._withdraw(tenant, head, [turn])
            return
        earlier = [each for each in head.turns if each.approvals and each.position < turn.position]
        if earlier and not all(each.outlasts_messages for each in _approvals_of(tenant, head, turn)):
            self._withdraw(tenant, head, earlier)

    def _has_message_since_question(self, tenant: Tenant, head: ThreadRow, turn: TurnRow) -> bool:
        position = head.thread.last_turn
        if position <= turn.position or Coverage(rows.read_rewinds(tenant, head.thread)).superseded_by(position):
            return False
        return any(
            each.position < position and not each.outlasts_messages for each in _approvals_of(tenant, head, turn)
        )

    def _withdraw(self, tenant: Tenant, head: ThreadRow, turns: list[TurnRow]) -> None:
        edit = self._transcripts.begin(tenant, head)
        withdrawn = []
        for turn in turns:
            row = self._table.row(tenant, turn.id)
            if row is None or _has_untaken_answer(turn, row):
                continue  # The answer came first. Its other approvals are withdrawn once the handler has taken it.
            approvals = _approvals_of(tenant, head, turn)
            if not all(each.outlasts_messages for each in approvals):
                self._close(edit, turn, approvals)
                withdrawn.append(row)
        if withdrawn:
            self._transcripts.save(edit)
        for row in reversed(withdrawn):
            del row.task.questions[:]
            self._cancel(tenant, row)

    def _close(self, edit: ThreadEdit, turn: TurnRow, approvals: list[ThreadEvent]) -> None:
        """Say in the transcript that a turn's approvals got no answer, and that their calls did not run."""
        for approval in approvals:
            answer = ThreadEvent(type="answer", signal=approval.signal, approval_id=approval.id, is_withdrawn=True)
            self._transcripts.append(edit, answer, turn)
        for result in _results_of(turn, approvals):
            self._transcripts.append(edit, result, turn)
        turn.approvals.clear()
        turn.is_withdrawn = True


def _approvals_of(tenant: Tenant, head: ThreadRow, turn: TurnRow) -> list[ThreadEvent]:
    """Return a turn's open approvals, oldest first."""
    return [rows.read_event(tenant, head.thread.id, each) for each in sorted(turn.approvals.values())]


def _has_untaken_answer(turn: TurnRow, row: TaskRow) -> bool:
    # A signal that came before its question leaves the approval open until the handler takes it.
    return any(each.name in turn.untaken_answers or each.name in turn.approvals for each in row.task.signals)


def _results_of(turn: TurnRow, approvals: list[ThreadEvent]) -> list[ThreadEvent]:
    """Return the results of the tool calls that have waited for some withdrawn approvals."""
    texts = {call.id: NOT_APPROVED for approval in approvals for call in approval.tool_calls}
    for approval in approvals:
        texts |= {call_id: text for call_id, text in held_results(approval).items() if call_id in turn.open_calls}
    is_certain = bool(texts) or len(turn.open_calls) == 1
    if not texts:  # A handler with its own tool loop has used `ctx.wait_for`.
        text = _STOPPED_AT_QUESTION.format(question=approvals[0].text[:QUESTION_CHARS_MAX] or approvals[0].signal)
        texts = dict.fromkeys(turn.open_calls, text if is_certain else text + _OTHERS_UNKNOWN)
    if is_certain and not any(each.takes_code or each.is_front_end_call for each in approvals):
        asking_call = next(iter(texts))
        texts[asking_call] += _ASK_AGAIN
    return [
        ThreadEvent(type="tool", tool_call_id=call_id, text=text, is_error=True, is_withdrawn=is_certain)
        for call_id, text in texts.items()
    ]
