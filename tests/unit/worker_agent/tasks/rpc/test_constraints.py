"""What the frames of a stateless instance may contain."""

import math
from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import InstanceFrame, InstanceHello
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.model.errors import Forbidden, InvalidRequest
from tests.support.drivers.owner import CATALOG, POOL
from worker_agent.tasks.rpc.constraints import confine_frame, confine_hello

CONSTRAINTS = WorkerConstraints(pools=[POOL])


@pytest.mark.parametrize(("peer", "probed"), [("ipv4:10.0.0.9:4000", "10.0.0.9:22"), ("ipv6:%5B::1%5D:4", "[::1]:22")])
def test_it_cannot_have_another_host_probed(peer: str, probed: str) -> None:
    """Only the port is its own choice."""
    confine_hello(hello := InstanceHello(address="vault.internal:22"), CONSTRAINTS, peer)
    assert hello.address == probed


def test_it_cannot_attract_more_tasks() -> None:
    """Its weight and its dedication to P0 come from the masters."""
    fields: dict[str, Any] = {"offers": [{"pool": POOL, "status": {"weight": 1000, "is_dedicated": True}}]}
    confine_frame(frame := InstanceFrame(**fields), "w1", CONSTRAINTS, 2, CATALOG)
    status = frame.offers[0].status
    assert (status.weight, status.is_dedicated, status.is_stateless) == (2, False, True)


@pytest.mark.parametrize(
    "fields",
    [
        {"offers": [{"pool": "other"}]},
        {"sent_s": math.inf},
        {"messages": [{"report": {"wait": {"until_unix_ms": 1 << 62}}}]},
        {"messages": [{"write": {"result": {"retry_after_s": math.nan}}}]},
        {"messages": [{"write": {"result": {"wait": {"signals": ["x" * (1 << 20)]}}}}]},
        {"messages": [{"write": {"usage": {"tokens": math.inf}}}]},
    ],
)
def test_a_frame_that_an_owner_cannot_use_is_refused(fields: dict[str, Any]) -> None:
    """An error inside the owner would affect all of its users."""
    with pytest.raises((Forbidden, InvalidRequest)):
        confine_frame(InstanceFrame(**fields), "w1", CONSTRAINTS, 1, CATALOG)
