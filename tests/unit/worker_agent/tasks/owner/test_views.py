"""What callers see of a stored task."""

from __future__ import annotations

from google.protobuf.message import Message

from coordinator.api.v1.task_pb2 import AttemptInfo, StageInfo, Task, TaskInfo, WaitInfo
from tests.unit.coordinator.api.test_records import filled
from worker_agent.tasks.owner import views

STORED = Task(**filled(Task.DESCRIPTOR))


def set_fields(message: Message) -> set[str]:
    return {field.name for field, _ in message.ListFields()}


def test_every_public_field_is_filled() -> None:
    """A field that is added to the API but not to `publish` would always be empty."""
    info = views.publish(STORED)
    assert set_fields(info) == set(TaskInfo.DESCRIPTOR.fields_by_name) - {"open_questions"}  # GetTask adds those.
    assert set_fields(info.attempts[0]) == set(AttemptInfo.DESCRIPTOR.fields_by_name)
    assert set_fields(info.wait) == set(WaitInfo.DESCRIPTOR.fields_by_name)
    assert set_fields(info.pipeline) == set(StageInfo.DESCRIPTOR.fields_by_name)


def test_a_list_has_no_payloads_or_errors() -> None:
    """The reader role may list tasks."""
    summary = views.for_list(views.publish(STORED))
    assert not set_fields(summary) & {"arguments", "result", "error", "trace_context", "signals", "questions"}
    assert not summary.attempts[0].error


def test_a_user_gets_only_the_summary_of_a_wait_however_it_is_worded() -> None:
    task = views.publish(STORED)
    task.waiting_reason = "blocked by child-of-bob because of sk-secret"
    task.waiting_summary = "blocked"
    task.waiting_cause = "sk-secret"
    shown = views.for_user(task)
    assert shown.waiting_reason == "blocked"
    assert b"child-of-bob" not in shown.SerializeToString()
    assert b"sk-secret" not in shown.SerializeToString()


def test_a_user_sees_no_exception_and_no_other_task() -> None:
    """An exception can quote a secret, and a child or a signal can belong to another user."""
    task = views.publish(STORED)
    task.error_code = ""
    task.error = task.attempts[0].error = "KeyError: 'sk-secret'"
    shown = views.for_user(task)
    assert b"sk-secret" not in shown.SerializeToString()
    assert not shown.signals
    assert not shown.wait.children
