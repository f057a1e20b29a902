"""An attempt tells its dispatcher that the handler is making progress."""

from unittest.mock import MagicMock

import pytest

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.common.model.clock import ManualClock
from coordinator.features.tasks.model import DEFAULT_PRIORITY
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.sdk.runtime import ForgetReads
from worker_agent.tasks.executor.attempt import PROGRESS_REPORT_S, Attempt


@pytest.mark.parametrize("logs", [False, True])
async def test_requests_and_log_lines_are_progress(logs: bool) -> None:
    """A short task sends no report, and a busy one few."""
    clock, stream, services = ManualClock(), MagicMock(), MagicMock(settings=TaskSettings())
    services.journals.clock = clock
    attempt = Attempt(TaskAssignment(task_id="a.0.1", attempt=1, priority=DEFAULT_PRIORITY), stream, services)
    attempt.task.cancel()
    for seconds, reports in ((1, 0), (PROGRESS_REPORT_S, 1), (0, 1), (PROGRESS_REPORT_S, 2)):
        clock.advance(seconds)
        if logs:
            attempt.write_log(clock.wall_ms(), "working")
        else:
            await attempt.serve(ForgetReads())
        assert stream.send.call_count == reports
    assert stream.send.call_args.args[1].progressed_unix_ms == clock.wall_ms()
