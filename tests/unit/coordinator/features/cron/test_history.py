"""What the history says about a launch's task, and its filter by state."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1 import cron_pb2, types_pb2
from coordinator.common.model.cron import LaunchState
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.cron.client import AsyncCronClient
from tests.support.drivers.cron import CronHarness, report_of
from tests.unit.coordinator.features.cron.test_retries import minutely


@pytest.mark.parametrize(("cluster_version", "stored", "starts"), [(2, "", 1), (3, "t1", 2)])
def test_a_running_launch_learns_its_task(cluster_version, stored, starts):
    """The id outlasts a result without one, and a resent report is not committed again."""
    harness = CronHarness(minutely(), cluster_version=cluster_version)
    harness.lead()
    harness.advance(60)
    (order,) = harness.orders
    harness.start(order)
    for _ in range(2):
        report = report_of(order.launch, LaunchState.RUNNING)
        report.task_id = "t1"
        harness.report(order.node_id, report)
    assert harness.launch(60).task_id == stored
    assert sum(command.HasField("start_launch") for command in harness.proposed) == starts
    harness.finish(order, LaunchState.FAILED)
    assert (harness.launch(60).state, harness.launch(60).task_id) == (LaunchState.FAILED, stored)


async def test_a_filter_that_a_master_ignores_is_an_error():
    """An older master's unfiltered list must not pass for the failed launches."""
    launches = [types_pb2.Launch(state=types_pb2.LAUNCH_STATE_SUCCEEDED)]
    masters = Mock(call=AsyncMock(return_value=cron_pb2.ListLaunchesResponse(launches=launches)))
    client = AsyncCronClient(Mock(masters=masters))
    with pytest.raises(InvalidRequest, match="a master runs an older release; upgrade"):
        await client.history(states=["failed"])
    assert len((await client.history(states=["succeeded"])).launches) == 1
    with pytest.raises(InvalidRequest, match="invalid launch state 'broken'; use a list of committed, running"):
        await client.history(states=["broken"])
