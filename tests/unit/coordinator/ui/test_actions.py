"""What holds for every action, and the forms of the questions page that no browser test has."""

from unittest.mock import Mock

import pytest

from coordinator.api.records import ExpectedAnswer, ListQuestionsResponse, OpenQuestion
from coordinator.common.tls import audit
from coordinator.common.tls.authorization import is_audited
from coordinator.ui.pages import questions
from coordinator.ui.security import API
from coordinator.ui.server import ACTIONS
from tests.unit.coordinator.ui.test_pages import render_path


def test_every_action_is_audited():
    """Either the interceptor records its method, or the task's owner does."""
    by_owner = {audit.SUBMIT_ACTION, audit.CANCEL_ACTION, audit.SIGNAL_ACTION, audit.DELETE_THREAD_ACTION}
    assert [each.name for each in ACTIONS if each.method not in by_owner and not is_audited(API + each.method)] == []


async def page_with(monkeypatch, response):
    async def read(*arguments, **filters):
        return response

    monkeypatch.setattr(questions, "_list", read)
    return await render_path("/questions", Mock())


@pytest.mark.parametrize(
    ("expects", "shown"),
    [
        (ExpectedAnswer(), "Value (JSON)"),
        (ExpectedAnswer(schema='{"type": "boolean"}', takes_reason=True), "Deny with this reason"),
        (ExpectedAnswer(schema='{"type": "string", "enum": ["<a>"]}'), '<option value="&lt;a&gt;">'),
    ],
)
async def test_a_question_has_the_field_that_its_answers_need(monkeypatch, expects, shown):
    """It takes any value, a reason, or one of some texts."""
    question = OpenQuestion(id="x:ok.1", task_id="x", signals=["ok"], expects=expects)
    page = await page_with(monkeypatch, ListQuestionsResponse(questions=[question]))
    assert shown in page
    assert "data-complete" in page


@pytest.mark.parametrize(
    "response", [ListQuestionsResponse(is_truncated=True), ListQuestionsResponse(silent_shards=[1])]
)
async def test_an_incomplete_list_closes_no_question(monkeypatch, response):
    """A question that it lacks may still be open."""
    page = await page_with(monkeypatch, response)
    assert "data-complete" not in page
    assert "No open question" not in page
