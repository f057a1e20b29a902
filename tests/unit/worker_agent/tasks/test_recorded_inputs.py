"""What a failed attempt records for a replay, and who may read it."""

from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1.task_pb2 import JournalEntry, ReadJournalRequest, ReadJournalResponse, TaskCredential
from coordinator.common.tls.certificates import Role
from worker_agent.common.protocol.recorded_inputs import INPUT_BYTES_MAX, InputRecorder, decode_inputs
from worker_agent.common.protocol.requests import Changes, Commit, ReadState
from worker_agent.tasks.rpc import service


def test_the_record_is_a_bounded_prefix_of_the_reads_since_the_last_commit() -> None:
    """With a gap, a replay would get a later value of a key in place of an earlier one."""
    recorder = InputRecorder()
    recorder.observe(ReadState("key"), "committed")
    recorder.observe(Commit(Changes(), []), None)
    for value in (None, "1", "é" * (INPUT_BYTES_MAX // 2), "2"):
        recorder.observe(ReadState("key"), value)
    assert list(decode_inputs(recorder.encode())["ReadState", "key", False]) == [None, "1"]


@pytest.mark.parametrize("is_routed", [False, True])
@pytest.mark.parametrize(
    ("role", "token", "value"), [(Role.OPERATOR, None, "secret"), (Role.MASTER, None, ""), (Role.WORKER, "token", "")]
)
async def test_only_callers_that_may_read_state_get_it(
    monkeypatch: pytest.MonkeyPatch, is_routed: bool, role: Role, token: str | None, value: str
) -> None:
    """That holds also if the worker forwards the call with its own certificate."""
    read = AsyncMock(return_value=ReadJournalResponse(entries=[JournalEntry(kind="inputs", value="secret")]))
    monkeypatch.setattr(service, "caller_of", lambda _: Mock(role=role))
    worker = Mock(_caller=AsyncMock(), _router=Mock(read_journal=read), _with_task=read)
    request = ReadJournalRequest(is_routed=is_routed, credential=TaskCredential(token=token) if token else None)
    assert (await service.TaskService.ReadJournal(worker, request, Mock())).entries[0].value == value
