"""The status that an instance reports to its dispatchers."""

from unittest import mock

from coordinator.api.v1.catalog_pb2 import AppInstance
from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model import ManualClock
from worker_agent.tasks.executor.executor import Executor


async def test_configured_weight_applies_until_the_masters_know_the_worker() -> None:
    """An app can register before its worker has a session, and the catalog then shows a weight of 1."""
    executor = Executor(
        ClusterConfig(), WorkerSettings(id="w1", weight=4), mock.Mock(), ManualClock(), NodeMetrics, None
    )
    with mock.patch.object(executor._supervisor, "is_ready"):
        executor._adopt(AppInstance(weight=1, is_alive=False))
        assert executor._status("gpt", 1).weight == 4
        executor._adopt(AppInstance(weight=2, is_alive=True))
        assert executor._status("gpt", 1).weight == 2
