"""A rehearsal's choice of tasks, and which verdicts refuse a deployment."""

from __future__ import annotations

from typing import Any

import pytest

from coordinator.api.v1.task_pb2 import AttemptInfo, JournalEntry, TaskInfo
from coordinator.apps.deployments.rehearsal import sample
from coordinator.apps.deployments.rehearsal.job import Outcome, Verdict
from coordinator.apps.deployments.rehearsal.report import Group, Report, add_verdicts, report_text
from coordinator.fleet.tasks.differences import Difference

DIFFERENCE = Difference(summary="step 'pay' differs from the recorded call in: amount", location="shop.py:9")


def task(number: int, name: str = "order", version: str = "a", **fields: Any) -> TaskInfo:
    fields.setdefault("wait", {"signals": ["approval"]})
    return TaskInfo(id=str(number), sequence=number, name=name, attempts=[AttemptInfo(app_version=version)], **fields)


def test_a_rare_name_or_version_is_read_before_a_second_common_task() -> None:
    tasks = [*map(task, range(1_000)), task(1_000, name="refund"), task(1_001, version="b")]
    assert [each.id for each in sample.choose_to_read(tasks, 5)] == ["0", "1000", "1001", "512", "256"]


def test_a_rare_path_is_replayed_even_beside_a_handler_whose_step_names_all_differ() -> None:
    steps = dict.fromkeys(range(50), "pay") | {50: "refund"}
    steps |= {number: f"send {number}" for number in range(100, 150)}
    tasks = [task(number, name="order" if number < 100 else "mail") for number in steps]
    journals = {str(number): [JournalEntry(kind="step", name=name)] for number, name in steps.items()}
    assert [each.id for each in sample.choose_to_replay(tasks, journals, 4)] == ["0", "100", "50", "101"]


@pytest.mark.parametrize("is_model_call", [False, True])
def test_only_an_edited_model_call_is_told_to_keep_its_replies(is_model_call: bool) -> None:
    difference = Difference(summary="a call differs", can_keep_reply=is_model_call)
    group = Group(name="chat", example="1", difference=difference, difference_id="3fa19c04")
    text = report_text(Report(under_way=1, tried=1, would_pause=[group]))
    assert ("clusterctl tasks keep-replies --difference 3fa19c04" in text) == is_model_call


@pytest.mark.parametrize(
    ("fields", "reason", "moves_running", "label"),
    [
        ({}, "", False, "would pause"),
        ({"is_paused": True}, "", False, "would stay paused"),
        ({}, "a connection was cut", False, "may pause"),
        ({"wait": None}, "", False, "may pause"),
        ({"wait": None}, "", True, "would pause"),
    ],
)
def test_a_difference_refuses_only_if_the_deployment_would_cause_a_pause(
    fields: dict[str, Any], reason: str, moves_running: bool, label: str
) -> None:
    tasks = [task(number, **fields) for number in range(2)]
    verdicts = {
        each.id: Verdict(task_id=each.id, outcome="differs", difference=DIFFERENCE, reason=reason) for each in tasks
    }
    report = Report(under_way=2)
    add_verdicts(report, tasks, verdicts, own_names=(), moves_running=moves_running)
    assert report.is_refused == (label == "would pause")
    assert f"{label}: 2 of task order, such as 0\n  {DIFFERENCE.summary}\n  at shop.py:9" in report_text(report)


def test_a_missing_handler_refuses_only_for_a_task_of_this_app() -> None:
    tasks = [task(0, name="order"), task(1, name="mail")]
    verdicts = {each.id: Verdict(task_id=each.id, outcome="no_handler") for each in tasks}
    report = Report(under_way=2)
    add_verdicts(report, tasks[1:], verdicts, own_names={"order"}, moves_running=False)
    assert not report.is_refused
    add_verdicts(report, tasks[:1], verdicts, own_names={"order"}, moves_running=False)
    assert report.is_refused
    assert "delete any schedule" in report.refusal  # It would replace a cancelled run.
    assert "would lose their handler: 1 of task order" in report_text(report)
    assert "not checked: 1 of task mail" in report_text(report)


@pytest.mark.parametrize(
    ("outcome", "fields", "remedy"),
    [
        ("timed_out", {}, "outside a step"),
        ("unreadable", {}, "clusterctl status"),
        ("timed_out", {"is_paused": True}, ""),
        ("timed_out", {"wait": None}, ""),
        ("not_checked", {}, ""),
    ],
)
def test_an_unfinished_rehearsal_refuses(outcome: Outcome, fields: dict[str, Any], remedy: str) -> None:
    """The exception is a replay whose result could not have refused."""
    report = Report(under_way=1)
    verdicts = {"0": Verdict(task_id="0", outcome=outcome)}
    add_verdicts(report, [task(0, **fields)], verdicts, own_names=(), moves_running=False)
    assert report.is_refused == bool(remedy)
    assert remedy in report.refusal


def test_the_offer_to_keep_replies_follows_the_advice_on_when_that_is_safe() -> None:
    difference = Difference(summary="a question differs", advice="only for new wording", can_keep_reply=True)
    group = Group(name="buy", example="1", difference=difference, difference_id="3fa19c04")
    text = report_text(Report(under_way=1, tried=1, would_pause=[group]))
    assert text.index("only for new wording") < text.index("keep-replies")
