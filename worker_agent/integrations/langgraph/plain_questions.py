"""In a thread, let the user's message answer a *plain question*: a node's `interrupt()` without a type.

It may ask for a text or for a yes. It is shown as an approval, so a message withdraws it and cancels its turn.

1. The message's turn resumes the graph with that message, as a `MessageAnswer` (plain_answers.py).
2. If the node cannot take it, the run ends with `NotAnAnswer`, and the graph starts anew with the message as its input,
   as after any withdrawn approval. That is so if the node needs a yes or a no, fails to convert the text, or asks
   another question by now.
3. That is possible only until the node starts a step or finishes, since a new start could repeat its work. Then the
   task fails instead.
4. A message never resumes a tool call. After "no, wrong address" the tool might not ask again, and would then act.

If the graph then asks the same approval again, the user and the author are told why.
"""

from __future__ import annotations

from typing import Any

from langgraph.types import Interrupt

from worker_agent.integrations.langgraph.answer_types import TypedAnswer
from worker_agent.integrations.langgraph.plain_answers import MessageStage
from worker_agent.integrations.langgraph.questions import actions_of, stored_interrupts
from worker_agent.integrations.langgraph.run import GraphRun
from worker_agent.integrations.langgraph.thread import Row
from worker_agent.integrations.langgraph.typed_questions import (
    asking_turn,
    own_message,
    prompt_of,
)

HOW_TO_ANSWER = "A message does not answer this question. Please approve or deny it."


async def take_answer(run: GraphRun) -> TypedAnswer | None:
    """Return the turn's message as the answer to the plain question that it has withdrawn, or None if it is not one."""
    assert run.window is not None
    if not any(turn.withdrawn for turn in run.window.history.turns):  # Most turns need no second index.
        return None
    turn = asking_turn(run)
    message = own_message(run)
    if not turn or not turn.withdrawn or not message:
        return None
    if message.attachments or not message.text.strip():  # An answer has no place for files.
        return None
    question = _plain_question(run)
    if not question or question.id != turn.withdrawn.signal:
        return None
    if not await run.adapter.ctx.patched("a message answers a plain interrupt"):
        return None
    has_made_progress = any(row.kind in ("checkpoint", "write") for row in run.resumed_rows)
    run.message_stage = MessageStage.TAKEN if has_made_progress else MessageStage.OFFERED
    return TypedAnswer(question.id, message.text.strip())


def hold_answer(run: GraphRun) -> None:
    """If the graph has taken a message for a plain question, queue a row that says so, for the end of the run."""
    answer = run.typed_answer
    if answer and run.message_stage:
        turn = run.thread.before_run(run.id).previous_turn
        assert turn is not None
        run.hold([Row("message", namespace="", id=answer.interrupt_id, info=[turn.turn_position], refs={})])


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


def _plain_question(run: GraphRun) -> Interrupt | None:
    """Return the plain question at which the previous turn has left the graph, if that is its only interrupt."""
    earlier = run.thread.before_run(run.id)
    checkpoint = earlier.latest.get("")
    if not checkpoint or not earlier.previous_turns_run:
        return None
    is_in_tool_call = any(row.kind == "answers" for row in earlier.since(checkpoint))
    interrupts = list(stored_interrupts(run, earlier.writes(checkpoint)))
    if is_in_tool_call or len(interrupts) != 1:
        return None
    [question] = interrupts
    is_about_tool_calls = bool(actions_of(question.value))
    return None if is_about_tool_calls or question.response_schema is not None else question


def _unanswered_prompts(run: GraphRun) -> list[str]:
    """Return the questions at which the previous turn was cancelled, if this run has started the graph anew."""
    if not run.window or run.has_client_answers:
        return []
    earlier = run.thread.before_run(run.id)
    turn = earlier.previous_turn
    if not turn or "" not in earlier.latest or not run.window.was_cut_short(turn.turn_position):
        return []
    return [prompt_of(each.value) for each in stored_interrupts(run, earlier.writes(earlier.latest[""]))]
