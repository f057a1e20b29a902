"""The order in which the controllers receive their events."""

from coordinator.api.v1 import session_pb2
from coordinator.common.model import Node
from coordinator.core.control.event_queue import EventQueue
from coordinator.core.control.interface import Applied, Event, LaunchReported, ProposalEnded, SessionClosed
from coordinator.core.machine.state import NodeChanged, State
from tests.support.drivers.control import heartbeat


def delivered(*events: Event) -> list[Event]:
    queue = EventQueue()
    for event in events:
        queue.put(event)
    return [queue.pop() for _ in range(len(queue))]


def test_consecutive_applied_events_are_merged() -> None:
    """Consecutive Applied events are merged with their changes in order; other events are kept."""
    before, after = Node(id="w1"), Node(id="w1", weight=2.0)
    first, second = NodeChanged(None, before), NodeChanged(before, after)
    ended, last = ProposalEnded(1, None, None), Applied(State(index=3), ())
    events = delivered(Applied(State(index=1), (first,)), Applied(State(index=2), (second,)), ended, last)
    assert events == [Applied(State(index=2), (first, second)), ended, last]


def test_heartbeats_overtake_a_backlog() -> None:
    """They keep their own order, and never fall behind a later event of their session."""
    backlog = [ProposalEnded(token, None, None) for token in range(2_000)]
    first, second = heartbeat(1, "w1", sequence=1), heartbeat(1, "w1", sequence=2)
    report, closed = LaunchReported(1, "w1", session_pb2.LaunchReport()), SessionClosed(1, "w1")
    assert delivered(*backlog, first, report, second, closed) == [first, second, *backlog, report, closed]
