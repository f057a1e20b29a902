"""For how long a handler may use the history that came with its assignment."""

import time
from unittest.mock import Mock

import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P1
from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.apps.threads.model import PAGE_EVENTS_MAX
from worker_agent.common.protocol.requests import ReadThread
from worker_agent.handler.main import _RemoteRuntime
from worker_agent.tasks.executor.attempt.messages import HISTORY_AGE_S_MAX, invocation_of


@pytest.mark.parametrize(
    ("shares", "is_read_again"),
    [((0.3, 0.3, 0.3), False), ((0.6, 0, 0.6), True), ((0, 1.2, 0), True), ((1.2, 0, 0), True)],
)
async def test_a_historys_age_counts_from_its_arrival_at_the_worker(monkeypatch, shares, is_read_again):
    """The times in the worker, on the way to the handler's process, and in that process add up."""
    in_worker_s, in_transit_s, in_handler_s = (share * HISTORY_AGE_S_MAX for share in shares)
    assignment = TaskAssignment(thread="main", priority=TASK_PRIORITY_P1, history={"events": [{"text": "hi"}]})
    channel = Mock()
    with monkeypatch.context() as patch:
        clock = Mock(return_value=1000)
        patch.setattr(time, "monotonic", clock)
        invocation = invocation_of(assignment, "v1", age_s=in_worker_s)
        clock.return_value += in_transit_s
        runtime = _RemoteRuntime(channel, 1, invocation)
        clock.return_value += in_handler_s
        runtime.call(ReadThread("main", before=0, limit=PAGE_EVENTS_MAX, view="history"))
    assert channel.call.called == is_read_again
