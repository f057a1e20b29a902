"""Moving a module does not change the names of its classes in journals."""

import json
from importlib import import_module

import pytest

from coordinator.client import Schedule
from worker_agent import File, ModelError
from worker_agent.common.conversation.history import TextMessage
from worker_agent.runtime.replay.entries.failures import restore_failure, store_failure
from worker_agent.runtime.values.moved_modules import STORED_NAMES
from worker_agent.runtime.values.stored_classes import class_name, look_up
from worker_agent.webhooks import Reply


@pytest.mark.parametrize(
    ("kind", "stored"),
    [
        (File, "coordinator.features.threads.calls:File"),
        (Reply, "worker_agent.protocol.webhooks:Reply"),
        (Schedule, "coordinator.features.schedules.model:Schedule"),
        (TextMessage, "coordinator.features.threads.history:TextMessage"),
    ],
)
def test_a_value_keeps_its_stored_name(kind: type, stored: str) -> None:
    assert class_name(kind) == stored
    assert look_up(stored) is kind


def test_an_exception_keeps_its_stored_name() -> None:
    """Otherwise a replay would raise its base class, which `except ModelError` does not catch."""
    stored = store_failure(ModelError("no such model"))
    assert json.loads(stored)["classes"][0] == "worker_agent.runtime.llm.errors:ModelError"
    assert type(restore_failure(stored)) is ModelError


@pytest.mark.parametrize("name", STORED_NAMES)
def test_the_current_names_exist(name: str) -> None:
    import_module(name)
