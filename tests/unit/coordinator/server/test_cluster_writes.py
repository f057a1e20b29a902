"""Requests that a master refuses before they reach the log, because they conflict with the configuration."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from coordinator.api.v1 import cluster_pb2
from coordinator.common.config.settings import ClusterConfig, StateSettings
from coordinator.common.model.errors import Refused
from coordinator.core.machine.state import State
from coordinator.core.serving import Call
from coordinator.server.rpc.base import ClusterParts
from coordinator.server.rpc.writes import ClusterWrites


async def test_fewer_replicas_than_writes_need_are_refused() -> None:
    """Fewer replicas than [state] min_in_sync would block all writes; the error says what to change first."""

    async def read(consistency: cluster_pb2.Consistency.ValueType, call: Call) -> State:
        return State()

    master = SimpleNamespace(config=ClusterConfig(state=StateSettings(min_in_sync=2)), read=read)
    writes = ClusterWrites(cast(ClusterParts, SimpleNamespace(master=master)))
    with pytest.raises(Refused, match=r"since \[state\] min_in_sync is 2; lower that first"):
        await writes._change_settings(cluster_pb2.ChangeSettingsRequest(replicas=1), cast(Call, None))
