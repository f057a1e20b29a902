"""The order in which the parts of the leader see an event. The docstring of leader.py gives the reasons."""

from __future__ import annotations

import pytest

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.core.control.assignment import AssignmentIndex
from coordinator.core.control.connectivity import Connectivity
from coordinator.core.control.interface import Applied, HeartbeatReceived, SessionClosed
from coordinator.core.control.membership import Membership
from coordinator.core.control.shards.balance import BalanceControl
from coordinator.core.control.shards.memory_pressure import MemoryPressureControl
from coordinator.core.control.shards.moves import MoveControl
from coordinator.core.control.shards.reports import Reports
from coordinator.core.control.shards.stats import StatsTracker
from coordinator.core.control.shards.throttle import MoveThrottle
from coordinator.core.control.slow.controller import SlowWorkerControl
from tests.unit.coordinator.core.control.test_leader import founded

ENTRY_POINTS = {
    AssignmentIndex: "take",
    Connectivity: "take",
    MoveThrottle: "take",
    Reports: "take",
    StatsTracker: "take",
    Membership: "on_event",
    MoveControl: "on_event",
    BalanceControl: "on_event",
    SlowWorkerControl: "on_advance",
    MemoryPressureControl: "fail_over",
}


def record_calls(monkeypatch: pytest.MonkeyPatch) -> list[type]:
    """Return a list to which each part is appended when it is called."""
    called: list[type] = []

    def record(part: type, name: str) -> None:
        original = getattr(part, name)

        def call(*arguments: object) -> object:
            called.append(part)
            return original(*arguments)

        monkeypatch.setattr(part, name, call)

    for part, name in ENTRY_POINTS.items():
        record(part, name)
    return called


def test_shared_state_precedes_membership_and_moves_precede_the_balancer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part that reads another's state runs after it."""
    scene = founded("w1", "w2")
    transition = scene.machine.accept(set_cluster_version=command_pb2.SetClusterVersion(version=2))
    called = record_calls(monkeypatch)
    scene.leader.on_event(scene.now, scene.wall, Applied(transition.state, transition.changes))
    assert set(called[:3]) == {Reports, StatsTracker, AssignmentIndex}
    assert called[3:] == [Membership, MoveControl, BalanceControl]


def test_membership_stores_a_heartbeat_before_the_controllers_ask_for_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise they would act on the metrics of the heartbeat before."""
    scene = founded("w1", "w2")
    troubled = session_pb2.NodeMetrics(sync_ms=500, unwritable_shards=1)
    called = record_calls(monkeypatch)
    scene.leader.on_event(scene.now, scene.wall, HeartbeatReceived(1, "w1", session_pb2.Heartbeat(metrics=troubled)))
    assert set(called[:2]) == {MoveThrottle, Connectivity}
    assert called[2:] == [Membership, SlowWorkerControl, MemoryPressureControl]


def test_the_controllers_hear_that_the_current_session_has_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The session is looked up before membership forgets it, so only a repeat of the event is withheld."""
    scene = founded("w1", "w2")
    called = record_calls(monkeypatch)
    scene.leader.on_event(scene.now, scene.wall, SessionClosed(1, "w1"))
    assert MoveControl in called
    called.clear()
    scene.leader.on_event(scene.now, scene.wall, SessionClosed(1, "w1"))
    assert called == [Membership]
