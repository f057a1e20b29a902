"""For any clocks and network delays, offset estimates are correct and at least one master may lead."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.common.config.settings import RaftSettings
from coordinator.common.model import ManualClock
from coordinator.common.model.clock import CLOCK_OFFSET_MAX_S
from coordinator.core.raft.protocol.clocks import Clocks
from tests.support.examples import examples

SETTINGS = RaftSettings()
MAX_S = CLOCK_OFFSET_MAX_S
ROUNDED_S = 1e-5
"""Rounding tolerance. Times are sent in whole microseconds, and a float holds a 2023 wall time to about 0.25 us."""

offsets_s = st.one_of(
    st.floats(-20.0, 20.0),
    st.sampled_from((0.0, 4.999, 5.0, 5.001, -5.0, 10.0, 1e6, -1.7e9)),
)
fleets = st.sampled_from((1, 2, 3, 4, 5)).flatmap(lambda count: st.lists(offsets_s, min_size=count, max_size=count))
messages = st.tuples(st.integers(0, 4), st.integers(0, 4), st.floats(0.0, 4.0), st.booleans())


class Fleet:
    """Masters with different monotonic and wall clocks, and messages with given delays."""

    def __init__(self, fleet: list[float]) -> None:
        self.walls = fleet
        self.ids = [f"m{number}" for number in range(1, len(fleet) + 1)]
        self.clocks = []
        self._manual = []
        for number, wall_s in enumerate(fleet):
            clock = ManualClock(monotonic_s=1_000.0 + 777.7 * number)
            clock.step_wall(wall_s)
            self._manual.append(clock)
            self.clocks.append(Clocks(self.ids[:number] + self.ids[number + 1 :], SETTINGS, clock.wall_ms))

    def now_s(self, number: int) -> float:
        return self._manual[number].monotonic()

    def send(self, one: int, other: int, delay_s: float, *, gossip_all: bool = True) -> None:
        """Send one message at a time. Messages between a pair stay in order, so overlapping them adds no cases."""
        reading = self.clocks[one].stamp(self.ids[other], self.now_s(one), gossip_all=gossip_all)
        for clock in self._manual:
            clock.advance(delay_s)
        self.clocks[other].receive(self.ids[one], reading, self.now_s(other))

    def play(self, event_log: list[tuple[int, int, float, bool]]) -> None:
        count = len(self.walls)
        for one, other, delay_s, gossip_all in event_log:
            if one % count != other % count:
                self.send(one % count, other % count, delay_s, gossip_all=gossip_all)

    def refusing(self) -> list[int]:
        return [
            number for number, clocks in enumerate(self.clocks) if clocks.status(self.now_s(number)).refuses_to_lead
        ]


@settings(max_examples=examples(300))
@given(fleets, st.lists(messages, max_size=40))
def test_offset_interval_contains_the_true_clock_offset(
    fleet: list[float], event_log: list[tuple[int, int, float, bool]]
) -> None:
    """A master's interval for another's clock offset, direct or gossiped, contains the true offset for any delays."""
    played = Fleet(fleet)
    played.play(event_log)
    for number, clocks in enumerate(played.clocks):
        for id, interval in clocks.offsets(played.now_s(number)).items():
            truth_s = fleet[played.ids.index(id)] - fleet[number]
            # ManualClock rounds every advance and step to a millisecond.
            tolerance_s = ROUNDED_S + 0.001 * (len(event_log) + 2)
            assert interval.low_s - tolerance_s <= truth_s <= interval.high_s + tolerance_s


@settings(max_examples=examples(300))
@given(fleets, st.lists(messages, max_size=20), st.lists(st.floats(0.0, 0.1), min_size=60, max_size=60))
def test_at_least_one_master_is_willing_to_lead(
    fleet: list[float], event_log: list[tuple[int, int, float, bool]], delays_s: list[float]
) -> None:
    """Once all masters have estimates of each other's clocks, however rough, at least one is willing to lead."""
    played = Fleet(fleet)
    played.play(event_log)
    rest = iter(delays_s)
    # Three rounds on a ring, in which each master talks only to its two neighbours.
    for _ in range(3):
        for number in range(len(fleet)):
            other = (number + 1) % len(fleet)
            if other != number:
                for one, two in ((number, other), (other, number), (number, other)):
                    played.send(one, two, next(rest, 0.0))
    known = {clocks.status(played.now_s(number)).known for number, clocks in enumerate(played.clocks)}
    assert known == {len(fleet)}
    assert len(played.refusing()) < len(fleet)


@settings(max_examples=examples(300))
@given(st.lists(st.floats(-MAX_S / 2 + 0.1, MAX_S / 2 - 0.1), min_size=1, max_size=5), st.lists(messages, max_size=60))
def test_network_delay_never_makes_a_master_refuse_to_lead(
    fleet: list[float], event_log: list[tuple[int, int, float, bool]]
) -> None:
    """Masters with close clocks never refuse to lead, for any delays and any pattern of messages."""
    played = Fleet(fleet)
    for step in range(len(event_log)):
        played.play(event_log[step : step + 1])
        assert played.refusing() == []
