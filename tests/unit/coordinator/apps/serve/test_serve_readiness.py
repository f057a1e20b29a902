"""What `clusterctl serve` says while it starts."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from coordinator.api import records
from coordinator.apps.serve import readiness
from coordinator.common.model.errors import InvalidRequest, Unreachable
from coordinator.local.machine import Machine, new_cluster


def describe(machine: Machine, role: str) -> str:
    """Describe a machine with a healthy worker. All calls that only supply details fail."""
    (machine.directory / "token").touch()
    cluster = mock.MagicMock(config=machine.at_host(new_cluster(), "10.0.0.1"), data_directory=machine.directory)
    client = mock.Mock()
    master = records.Master(id="m1", role=role, grpc_address="10.0.0.1:7101")
    client.status.return_value = records.GetStatusResponse(masters=[master])
    view = mock.Mock(node=records.Node(id="w1"), metrics=mock.Mock(health="healthy"))
    client.nodes.list.return_value.nodes = [view]
    refusal = InvalidRequest("m2 refused the request")
    client.quotas.usage.side_effect = refusal
    client.scaling.status.side_effect = refusal
    with mock.patch.object(readiness, "settle_release", side_effect=refusal):
        return readiness.describe_serving(machine, cluster, client)


def test_a_missing_detail_does_not_delay_the_summary(tmp_path: Path) -> None:
    """What the leader does not answer is left open."""
    summary = describe(Machine(tmp_path, "1"), "follower")
    assert summary.startswith("Serving")
    assert "release  unknown" in summary


@pytest.mark.parametrize("is_joining", [False, True])
@pytest.mark.parametrize("has_started", [False, True])
def test_only_a_joining_machine_is_told_to_start_over(tmp_path: Path, is_joining: bool, has_started: bool) -> None:
    """The network is blamed only if the master answers on its own machine."""
    machine = Machine(tmp_path, "1")
    machine.is_joining = is_joining
    direct = mock.MagicMock(side_effect=None if has_started else Unreachable("refused"))
    with mock.patch.object(readiness, "ClusterClient", direct), pytest.raises(readiness.NotServing) as caught:
        describe(machine, "unreachable")
    assert ("cannot reach" in str(caught.value)) == has_started
    assert ("erase" in str(caught.value)) == (is_joining and has_started)
