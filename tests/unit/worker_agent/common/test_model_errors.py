"""What an operator is told of a provider's error, whose message may quote a prompt."""

from __future__ import annotations

import pytest

from coordinator.api.v1.task_pb2 import Task, TaskAttempt
from worker_agent.common.model_errors import ModelError, early_end_error, transport_error
from worker_agent.runtime.llm.provider_errors import event_error, status_error
from worker_agent.tasks.dispatcher.obstacles import cause_of, public_cause_of

HOST = "llm.example"
ERRORS = [
    *(status_error(HOST, status, {}, "my diagnosis", ()) for status in (302, 400, 401, 402, 403, 404, 429, 503)),
    event_error(HOST, "my diagnosis", ()),
    early_end_error(HOST),
    transport_error(HOST, ConnectionRefusedError(111, "my diagnosis")),
]


def failed_with(error: str, provider_fault: str = "") -> Task:
    return Task(attempts=[TaskAttempt(finished_unix_ms=1, error=error, provider_fault=provider_fault)])


@pytest.mark.parametrize("error", ERRORS, ids=str)
def test_the_cause_names_the_provider_and_quotes_nothing(error: ModelError) -> None:
    assert HOST in error.fault
    assert "diagnosis" not in error.fault
    assert public_cause_of(failed_with(f"ModelOutage: {error}", error.fault)) == error.fault


@pytest.mark.parametrize("error", ERRORS, ids=str)
def test_an_apps_text_is_no_cause_even_if_it_quotes_a_providers_error(error: ModelError) -> None:
    task = failed_with(f"Outage: {error.fault} with my diagnosis")
    assert "diagnosis" in cause_of(task)
    assert "diagnosis" not in public_cause_of(task)


def test_the_cause_does_not_depend_on_the_wording() -> None:
    error = ModelError.of_provider("llm.example is tired", " of my diagnosis")
    assert cause_of(failed_with(str(error), error.fault)) == "llm.example is tired"
