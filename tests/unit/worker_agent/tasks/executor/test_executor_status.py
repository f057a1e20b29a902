"""The status that an instance reports to its dispatchers."""

from unittest import mock

from coordinator.api.v1.catalog_pb2 import AppInstance
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model import ManualClock
from worker_agent.tasks.executor.executor import Executor


async def test_configured_weight_applies_until_the_masters_know_the_worker() -> None:
    """An app can register before its worker has a session, and the catalog then shows a weight of 1."""
    executor = Executor(
        ClusterConfig(),
        WorkerSettings(id="w1", weight=4),
        mock.Mock(),
        ManualClock(),
        None,
        store=mock.Mock(),
        was_connected_at=mock.Mock(),
    )
    executor._offered, executor._streams = {"gpt": []}, mock.Mock()
    with mock.patch.object(executor._holder, "offer") as offer:
        for instance, weight in ((AppInstance(weight=1, is_alive=False), 4), (AppInstance(weight=2, is_alive=True), 2)):
            executor._adopt(instance)
            executor._send_status()
            assert offer.call_args.args[0].status.weight == weight
