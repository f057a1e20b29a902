"""An attempt tells its owner that the handler is making progress."""

from unittest.mock import MagicMock

import pytest

from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.clock import ManualClock
from coordinator.fleet.tasks.model import DEFAULT_PRIORITY
from worker_agent.common.protocol.requests import ForgetReads
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.tasks.executor.attempt.reporter import PROGRESS_REPORT_S
from worker_agent.tasks.executor.owners.holder import Held


@pytest.mark.parametrize("logs", [False, True])
async def test_requests_and_log_lines_are_progress(logs: bool) -> None:
    """A short task sends no report, and a busy one few."""
    services = MagicMock(settings=TaskSettings(), clock=(clock := ManualClock()))
    attempt = ExecutorAttempt(
        Held(1, TaskAssignment(task_id="a", attempt=1, priority=DEFAULT_PRIORITY), 0, 0), services
    )
    for seconds, reports in ((1, 0), (PROGRESS_REPORT_S, 1), (0, 1), (PROGRESS_REPORT_S, 2)):
        clock.advance(seconds)
        if logs:
            attempt.write_log(clock.wall_ms(), "working")
        else:
            await attempt.serve(ForgetReads())
        assert services.holder.report.call_count == reports
    assert services.holder.report.call_args.args[1].progressed_unix_ms == clock.wall_ms()
