"""What a task's page shows of its arguments and its question, and what its form sends."""

from __future__ import annotations

import re
from unittest.mock import AsyncMock

from coordinator.api.v1.task_pb2 import JournalEntry, OpenQuestion, ReadJournalResponse, TaskInfo, WaitInfo
from coordinator.common.model import SystemClock
from coordinator.common.model.scope import Scope
from coordinator.features.auth.tokens.model import Token
from coordinator.fleet.tasks.client import AsyncTaskHandle
from coordinator.fleet.tasks.entry_details import EntryDetails
from coordinator.ui.cache import ReadCache
from coordinator.ui.routing import View
from coordinator.ui.security import User
from coordinator.ui.server import ACTIONS
from tests.unit.coordinator.ui.test_pages import render_path


def cluster_with(task: TaskInfo) -> AsyncMock:
    cluster = AsyncMock()
    cluster.task_router.stages.return_value = [task]
    cluster.task_router.read_journal.return_value = ReadJournalResponse()
    return cluster


async def test_the_arguments_lack_the_list_of_unset_fields() -> None:
    task = TaskInfo(id="x", arguments='{"trip":{"city":"Tromsø","day":null},"$unset":{"trip":{"day":true}}}')
    page = await render_path("/tasks/{id}", cluster_with(task))
    assert "Tromsø" in page
    assert "$unset" not in page


async def test_the_timeline_names_and_hides_steps_as_a_conversation_does() -> None:
    entries = [
        JournalEntry(index=1, kind="step", name="ctx.now", details=EntryDetails(path="/a.1", role="time").to_json()),
        JournalEntry(
            index=2,
            kind="step",
            name="a__toolset.call_tool:book",
            details=EntryDetails(path="/b.1", role="effect").to_json(),
        ),
    ]
    cluster = cluster_with(TaskInfo(id="x"))
    cluster.task_router.read_journal.return_value = ReadJournalResponse(entries=entries, count=len(entries))
    page = await render_path("/tasks/{id}", cluster)
    assert ">Tool book<" in page
    assert "ctx.now" not in page
    assert "Bookkeeping steps: 1" in page


async def submit_form(page: str, cluster: AsyncMock, signal: str) -> None:
    """Send a signal's form with the fields that the page has given it."""
    [form] = [each for each in page.split("<form") if f">Send {signal}</button>" in each]
    fields = dict(re.findall(r'<input [^>]*name="(\w+)" value="([^"]*)"', form))
    user = User(Token("ann", "operator", b"", 0, 0, Scope(), b""), "")
    [action] = [each for each in ACTIONS if each.name == "signal"]
    await action.run(View(cluster, ReadCache(SystemClock()), user, fields, now_ms=0))


async def test_a_form_names_the_question_that_its_signal_answers() -> None:
    """The owner then refuses it once that question has closed. A wait that asks nothing has no question."""
    question = OpenQuestion(id="x:yes.7", signals=["yes", "no"], prompt="Charge <10>?")
    task = TaskInfo(id="x", wait=WaitInfo(signals=["yes", "no", "paid"]), open_questions=[question])
    cluster = cluster_with(task)
    cluster.tasks.handle = lambda task_id: AsyncTaskHandle(cluster.task_router, task_id)
    page = await render_path("/tasks/{id}", cluster)

    for signal in "no", "paid":
        await submit_form(page, cluster, signal)
    cluster.tasks.answer.assert_awaited_once_with("x:yes.7", True, signal="no")
    sent = [call.args[1] for call in cluster.task_router.signal.await_args_list]
    assert [(each.name, each.value, each.answers) for each in sent] == [("paid", "true", "")]
    assert page.count("Charge &lt;10&gt;?") == 1


async def test_each_question_stands_above_its_own_buttons() -> None:
    questions = [
        OpenQuestion(id="x:pay.1", signals=["pay"], prompt="Pay the bill?"),
        OpenQuestion(id="x:mail.2", signals=["mail"], prompt="Mail the receipt?"),
    ]
    task = TaskInfo(id="x", wait=WaitInfo(signals=["mail", "pay"]), open_questions=questions)
    page = await render_path("/tasks/{id}", cluster_with(task))
    shown = re.findall(r'Pay the bill|Mail the receipt|(?<=value=")(?:mail|pay)(?=")|Send \w+', page)
    assert shown == ["Mail the receipt", "mail", "Send answer", "Pay the bill", "pay", "Send answer"]
