"""What an operator is told of a provider's error, whose message may quote a prompt."""

from __future__ import annotations

import pytest

from coordinator.api.v1.task_pb2 import Task, TaskAttempt
from worker_agent.common.model_errors import ModelError, early_end_error, event_error, status_error, transport_error
from worker_agent.tasks.dispatcher.obstacles import cause_of

HOST = "llm.example"
ERRORS = [
    *(status_error(HOST, status, {}, "my diagnosis", ()) for status in (302, 400, 401, 402, 404, 429, 503)),
    event_error(HOST, "my diagnosis", ()),
    early_end_error(HOST),
    transport_error(HOST, ConnectionRefusedError(111, "my diagnosis")),
]


def failed_with(error: str, provider_fault: str = "") -> Task:
    return Task(attempts=[TaskAttempt(finished_unix_ms=1, error=error, provider_fault=provider_fault)])


@pytest.mark.parametrize("error", ERRORS, ids=str)
def test_an_attempt_of_0_1_0_has_the_same_cause(error: ModelError) -> None:
    """That release has stored only the message."""
    assert HOST in error.fault
    assert "diagnosis" not in error.fault
    assert cause_of(failed_with(f"ModelOutage: {error}")) == error.fault


def test_the_cause_does_not_depend_on_the_wording() -> None:
    error = ModelError.of_provider("llm.example is tired", " of my diagnosis")
    assert cause_of(failed_with(str(error), error.fault)) == "llm.example is tired"
