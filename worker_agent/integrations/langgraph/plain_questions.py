"""In a thread, let the user's message answer a *plain question*: a node's `interrupt("...")` without a type.

It may ask for a text or for a yes. It is shown as an approval, so a message withdraws it and cancels its turn.

1. The message's turn resumes the graph with that message, as a `MessageAnswer` (plain_answers.py).
2. If the node cannot take it, the run ends with `NotAnAnswer`, and the graph starts anew with the message as its input,
   as after any withdrawn approval. That is so if the node needs a yes or a no, fails to convert the text, or no longer
   asks that question.
3. That is possible only until a step has started or a node has finished, since a new start could repeat those. Then
   the task fails or is paused instead.
4. A message never resumes a tool call. After "no, wrong address" the tool might not ask again, and would then act.

If the graph then asks the same approval again, the user and the author are told why.
"""

from __future__ import annotations

from typing import Any

from langgraph.types import Interrupt

from worker_agent.integrations.langgraph.answer_types import TypedAnswer
from worker_agent.integrations.langgraph.questions import actions_of, stored_interrupts
from worker_agent.integrations.langgraph.run import GraphRun
from worker_agent.integrations.langgraph.thread import Row, ThreadIndex
from worker_agent.integrations.langgraph.typed_questions import (
    asking_turn,
    own_message,
    prompt_of,
)

HOW_TO_ANSWER = "A message does not answer this question. Please approve or deny it."


async def take_answer(run: GraphRun) -> TypedAnswer | None:
    """Return the turn's message as the answer to the plain question that it has withdrawn, or None if it is not one."""
    assert run.window is not None
    if not any(turn.withdrawn_signal for turn in run.window.history.turns):  # Most turns need no second index.
        return None
    turn = asking_turn(run)
    message = own_message(run)
    if not turn or not message or not message.text.strip() or message.attachments:
        return None
    question = _plain_question(run, run.thread.before_run(run.id))
    if not question or question.id != turn.withdrawn_signal:
        return None
    if not await run.adapter.ctx.patched("a message answers a plain interrupt"):
        return None
    has_made_progress = any(row.kind in ("checkpoint", "write") for row in run.resumed_rows)
    run.may_start_anew = not has_made_progress
    return TypedAnswer(question.id, message.text.strip(), is_plain=True)


def hold_answer(run: GraphRun) -> None:
    """If the graph has taken a message for a plain question, queue a row that says so, for the end of the run."""
    answer = run.typed_answer
    if answer and answer.is_plain:
        turn = run.thread.before_run(run.id).previous_turn
        assert turn is not None
        run.hold([Row("message", namespace="", id=answer.interrupt_id, info=[turn.turn_position], refs={})])


def must_start_anew(run: GraphRun) -> bool:
    """Return whether a run has ended with `NotAnAnswer`. A replay gets the same from the stored rows."""
    answer = run.typed_answer
    return bool(answer and answer.is_plain and not run.thread.find("message", "", answer.interrupt_id))


def approval_prompt(run: GraphRun, question: Any) -> str:
    """Return an approval's prompt, and warn the author if the user may be trying to answer it with messages."""
    prompt = prompt_of(question)
    if actions_of(question) or prompt not in _unanswered_prompts(run):
        return prompt
    if not run.adapter.is_replaying:
        run.adapter.ctx.log.warning(
            "the graph asks %.200r again, because it has not taken the user's message as the answer; "
            "if that interrupt asks for a text or a number, write interrupt(..., response_schema=str) or "
            "response_schema=int",
            prompt,
        )
    return f"{prompt}\n\n{HOW_TO_ANSWER}"


def _plain_question(run: GraphRun, earlier: ThreadIndex) -> Interrupt | None:
    """Return the plain question at which the previous turn has left the graph, if that is its only interrupt."""
    checkpoint = earlier.latest.get("")
    is_from_previous_turn = earlier.run is not None and earlier.turn_of(earlier.run) is earlier.previous_turn
    if not checkpoint or not is_from_previous_turn:
        return None
    is_in_tool_call = any(row.kind == "answers" for row in earlier.since(checkpoint))
    interrupts = list(stored_interrupts(run, earlier.writes(checkpoint)))
    if is_in_tool_call or len(interrupts) != 1:
        return None
    [question] = interrupts
    # Any other value is for the app's own front end, which answers with a signal.
    is_in_words = isinstance(question.value, str)
    return question if is_in_words and question.response_schema is None else None


def _unanswered_prompts(run: GraphRun) -> list[str]:
    """Return the questions at which the previous turn was cancelled, if this run has started the graph anew."""
    if not run.window or run.has_client_answers:
        return []
    earlier = run.thread.before_run(run.id)
    turn = earlier.previous_turn
    if not turn or "" not in earlier.latest or not run.window.was_cut_short(turn.turn_position):
        return []
    return [prompt_of(each.value) for each in stored_interrupts(run, earlier.writes(earlier.latest[""]))]
