"""A heartbeat is answered with one frame."""

from unittest.mock import Mock

import pytest

from coordinator.api.v1.dispatch_pb2 import InstanceFrame
from tests.support.drivers.owner import Fleet


@pytest.mark.parametrize("has_attempt", [False, True])
def test_a_heartbeat_wakes_the_stream_once(has_attempt: bool) -> None:
    fleet = Fleet()
    fleet.attach()
    if has_attempt:
        fleet.submit()
    instance = fleet.worker.node.dispatcher.instance("w1")
    wake = Mock()
    instance.wake = wake
    fleet.worker.node.on_frame(instance, InstanceFrame(is_heartbeat=True, held=list(instance.claims)))
    fleet.worker.commit()
    wake.assert_called_once()


def test_a_worker_with_a_stalled_shard_answers_at_the_next_heartbeat() -> None:
    """Otherwise the instance would take the stream for broken."""
    fleet = Fleet()
    fleet.attach()
    fleet.submit()
    fleet.worker.is_stalled = True
    instance = fleet.worker.node.dispatcher.instance("w1")
    wake = Mock()
    instance.wake = wake
    for _ in range(2):
        fleet.worker.node.on_frame(instance, InstanceFrame(is_heartbeat=True, held=list(instance.claims)))
        fleet.worker.commit()
    wake.assert_called_once()
