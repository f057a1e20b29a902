"""Converting between messages and the client's records."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from dataclasses import FrozenInstanceError, asdict, field, fields, replace
from typing import Any

import pytest
from pydantic import TypeAdapter

from coordinator.api import conversion, records
from coordinator.api.conversion import Record, deferred_dataclass, from_proto, map_value, to_proto
from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.rpc.connection import encode_record


def filled(descriptor: Any) -> dict[str, Any]:
    """Return a value other than the default for every field of a message."""

    def item(field: Any) -> Any:
        if field.message_type:
            return filled(field.message_type)
        return {field.TYPE_STRING: "a", field.TYPE_BYTES: b"\xff", field.TYPE_BOOL: True}.get(field.type, 1)

    return {
        each.name: {"key": item(map_value(each))}
        if map_value(each)
        else [item(each)]
        if each.is_repeated
        else item(each)
        for each in descriptor.fields
    }


def test_every_record_keeps_every_field() -> None:
    """`clusterctl -o json` prints the message that it gets back from a record."""
    for kind in conversion._RECORDS.values():
        empty = to_proto(kind())
        assert not empty.ListFields()
        message = type(empty)(**filled(empty.DESCRIPTOR))
        assert to_proto(from_proto(kind, message)) == message


@pytest.mark.parametrize(
    "first_use",
    [
        lambda kind: kind(role="worker").members == [],
        lambda kind: [each.name for each in fields(kind)] == ["role", "members"],
        lambda kind: TypeAdapter(kind).validate_python({"role": "worker"}).role == "worker",
    ],
    ids=["an instance", "its fields", "pydantic"],
)
def test_a_record_is_a_frozen_dataclass_whatever_uses_it_first(
    first_use: Callable[[Any], bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(conversion, "_RECORDS", {})

    @deferred_dataclass(frozen=True, kw_only=True, repr=False, eq=False)
    class Late(Record, proto="access_types.Revocation"):
        role: str = ""
        members: list[str] = field(default_factory=list)

    assert "__init__" not in vars(Late)
    assert first_use(Late)
    with pytest.raises(FrozenInstanceError):
        Late().role = "master"


def test_absent_differs_from_empty() -> None:
    """That holds for nested records and optional numbers, also in a copy."""
    message = task_pb2.TaskInfo(wait=task_pb2.WaitInfo())
    task = pickle.loads(pickle.dumps(replace(from_proto(records.TaskInfo, message))))
    assert (bool(task.wait), bool(task.pipeline)) == (True, False)
    job = from_proto(records.CronJobView, to_proto(records.CronJobView(lateness_ms=0)))
    assert (job.lateness_ms, job.starved_since_unix_ms) == (0, None)
    assert to_proto(task) == message


def test_enums_are_the_words_that_callers_pass() -> None:
    """A value from a newer cluster survives as its number."""
    unknown = task_pb2.TaskState.ValueType(99)
    message = task_pb2.TaskInfo(priority=catalog_pb2.TASK_PRIORITY_P0, state=unknown)
    task = from_proto(records.TaskInfo, message)
    assert repr(task) == "TaskInfo(priority='P0', state='99')"
    assert asdict(records.TaskInfo())["priority"] == ""
    assert to_proto(task) == message


@pytest.mark.parametrize("values", [{"retry": "sometimes"}, {"command": "ls -l"}, {"timeout_s": "1"}])
def test_an_invalid_field_is_refused(values: dict[str, Any]) -> None:
    """In particular, a string does not become a list of its characters."""
    with pytest.raises(InvalidRequest, match="invalid CronJobSpec"):
        encode_record(records.CronJobSpec(**values))
