"""Staff can list the questions that they may answer, and an answer counts only for its own question."""

import pytest

from coordinator.api.v1.task_pb2 import ListQuestionsRequest, ListQuestionsResponse, TaskInfo
from coordinator.common.model.errors import Forbidden, InvalidRequest, Refused, TaskFinished
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks.questions import answer_to
from coordinator.fleet.tasks.waits import set_sender
from worker_agent import App, Context
from worker_agent.integrations.common.approvals import ApprovalRequest, approved_by
from worker_agent.tasks.owner.listing import list_questions
from worker_agent.testing import AppTester

FINANCE = "token/finance"
app = App()


@app.task
async def refund(ctx: Context, amounts: list[int], senders: list[str] | str | None = None) -> list[bool | None]:
    return [await ctx.wait_for("ok", prompt=f"Refund {each}?", senders=senders, timeout_s=60) for each in amounts]


@app.task
async def review(ctx: Context) -> str:
    return (await ctx.select("approve", "reject", prompt="Publish?")).name


@app.task
async def silent(ctx: Context) -> None:
    await ctx.wait_for("event")


@app.task
async def tool(ctx: Context) -> None:
    await approved_by(FINANCE)(ctx, ApprovalRequest("call", "pay", {"to": "a\u202eb"}, "c1"))


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    return str(await ctx.wait_for("ok", prompt="Is this user a fraud?"))


def listed(tester, sender=FINANCE, **filters):
    cluster, page = tester._cluster, ListQuestionsResponse()
    steps = list_questions([cluster.owner], ListQuestionsRequest(**filters), scope=Scope(), sender=sender, page=page)
    cluster.driver.apply(list, steps)
    return page


def prompts(tester, sender=FINANCE, **filters):
    return [each.prompt for each in listed(tester, sender, **filters).questions]


async def answer(tester, question, value, *, sender=FINANCE, signal=""):
    sent = answer_to(TaskInfo(open_questions=[question]), question.id, value, signal)
    set_sender(sent, sender)
    cluster = tester._cluster
    cluster.driver.apply(cluster.owner.signal, *cluster.find(question.task_id), sent)
    await cluster.settle()


@pytest.mark.parametrize("user", ["ann", ""])
async def test_a_doubled_or_late_yes_does_not_answer_the_next_question(user):
    """The first question is answered twice, and the second times out before its yes."""
    tester = AppTester(app)
    task = await tester.start("refund", {"amounts": [10, 900, 5000]}, user=user)
    (first,) = listed(tester).questions
    await tester.advance(1)
    await answer(tester, first, True)
    await answer(tester, first, True)
    for value, sender in ((False, FINANCE), (True, "token/support")):
        with pytest.raises(Refused, match="does not count"):
            await answer(tester, first, value, sender=sender)
    (second,) = listed(tester).questions
    assert (first.prompt, second.prompt) == ("Refund 10?", "Refund 900?")
    await tester.advance(61)
    with pytest.raises(Refused):
        await answer(tester, second, True)
    (third,) = listed(tester).questions
    await answer(tester, third, False)
    assert await tester.result(task) == [True, None, False]
    assert not listed(tester).questions


async def test_each_sender_is_shown_only_what_it_may_answer():
    """A wait without a prompt asks nothing, and a cancelled task no longer asks."""
    tester = AppTester(app)
    await tester.start("silent", user="ann")
    await tester.start("refund", {"amounts": [1]}, user="ann")
    await tester.start("refund", {"amounts": [2], "senders": [FINANCE]}, user="bob")
    await tester.start("refund", {"amounts": [3], "senders": "user"}, user="ann")
    tester.cancel(await tester.start("refund", {"amounts": [4]}, user="ann"))
    assert prompts(tester) == ["Refund 3?", "Refund 2?", "Refund 1?"]
    assert prompts(tester, "token/support") == ["Refund 3?", "Refund 1?"]
    assert prompts(tester, "user", user="ann") == ["Refund 3?"]
    assert prompts(tester, staff_only=True) == ["Refund 2?", "Refund 1?"]
    assert prompts(tester, user="bob") == ["Refund 2?"]
    assert prompts(tester, name="review") == []
    assert listed(tester, limit=2).is_truncated


async def test_a_refused_answer_leaves_the_question_open():
    """The wrong sender, a text for a yes, and a `select` without its choice are refused."""
    tester = AppTester(app)
    await tester.start("refund", {"amounts": [1], "senders": [FINANCE]}, user="ann")
    choice_task = await tester.start("review")
    choice, question = listed(tester).questions
    for sender in ("user", "token/support"):
        with pytest.raises(Forbidden):
            await answer(tester, question, True, sender=sender)
    with pytest.raises(InvalidRequest, match="true or false"):
        await answer(tester, question, "no")
    with pytest.raises(InvalidRequest, match="approve or reject"):
        await answer(tester, choice, False)
    assert prompts(tester) == ["Publish?", "Refund 1?"]
    await answer(tester, choice, True, signal="reject")
    assert await tester.result(choice_task) == "reject"


async def test_a_users_early_signal_does_not_hide_a_question_from_staff():
    """It has the next question's name, and stays in the task's row."""
    waiting = App()

    @waiting.task
    async def later(ctx: Context) -> None:
        await ctx.sleep(10)
        await ctx.wait_for("ok", prompt="Refund?")

    tester = AppTester(waiting)
    await tester.signal(await tester.start("later", user="ann"), "ok", sender="user")
    await tester.advance(11)
    assert prompts(tester) == ["Refund?"]


async def test_a_tool_call_is_shown_with_its_invisible_characters_marked():
    """An adapter's approval has calls in place of a prompt."""
    tester = AppTester(app)
    await tester.start("tool", user="ann")
    (prompt,) = prompts(tester)
    assert "Allow pay(" in prompt
    assert "\u202e" not in prompt


@pytest.mark.parametrize("value", ["yes", "true", 1, None, {"approved": True}])
async def test_a_mistyped_yes_does_not_deny_a_tool_call(value):
    """A string is otherwise the reason for a no."""
    tester = AppTester(app)
    task = await tester.start("tool", user="ann")
    (question,) = listed(tester).questions
    with pytest.raises(InvalidRequest, match="still open"):
        await answer(tester, question, value)
    with pytest.raises(Forbidden, match="answer as token/finance"):
        await answer(tester, question, True, sender="operator/admin")
    await answer(tester, question, "over the limit")
    await tester.result(task)
    with pytest.raises(TaskFinished, match="does not count"):
        await answer(tester, question, True)


async def test_a_thread_does_not_show_a_question_for_staff():
    """The transcript has neither the question nor an approval."""
    tester = AppTester(app)
    await tester.post("chat", "hi", user="ann", thread="a")
    (question,) = listed(tester).questions
    await answer(tester, question, False)
    events = tester.transcript("a", user="ann")
    assert events[0].text == "hi"
    assert not [each for each in events if "fraud" in each.text or each.type in ("approval", "answer")]
