"""Wall-clock offset estimation between masters, skew detection, and its effect on leadership, in virtual time."""

from __future__ import annotations

from pathlib import Path

import pytest
from pysyncobj import FAIL_REASON

from coordinator.api.v1 import peer_pb2
from coordinator.common.config.settings import RaftSettings
from coordinator.common.model import ManualClock
from coordinator.core.raft.protocol.clock_guard import REFUSAL_TIMEOUTS
from coordinator.core.raft.protocol.clocks import EXACT, SAMPLE_TTL_S, Clocks, ClockStatus, Interval, evaluate_clock
from coordinator.core.raft.transport.frames import pack, parse, to_frame, to_message
from tests.support.raft.machine import applied, times
from tests.support.raft.network import STEP_S, Network, network

SETTINGS = RaftSettings()


class Side:
    """One master's `Clocks`, driven by its own manual clock."""

    def __init__(self, wall_offset_s: float = 0.0, *peers: str) -> None:
        self.clock = ManualClock()
        self.clock.step_wall(wall_offset_s)
        self.clocks = Clocks(peers or ("m1", "m2", "m3"), SETTINGS, self.clock.wall_ms)

    @property
    def now_s(self) -> float:
        return self.clock.monotonic()

    def stamp(self, to_id: str, *, gossip_all: bool = False) -> peer_pb2.ClockReading:
        return self.clocks.stamp(to_id, self.now_s, gossip_all=gossip_all)

    def receive(self, from_id: str, reading: peer_pb2.ClockReading) -> None:
        self.clocks.receive(from_id, reading, self.now_s)

    def offset(self, id: str) -> Interval:
        return self.clocks.offsets(self.now_s)[id]


def advance(seconds: float, *sides: Side) -> None:
    for side in sides:
        side.clock.advance(seconds)


def exchange(one: Side, one_id: str, other: Side, other_id: str, delay_s: float = 0.01) -> None:
    """Exchange three messages, so that each side knows the other's clock."""
    for sender, sender_id, receiver, receiver_id in (
        (one, one_id, other, other_id),
        (other, other_id, one, one_id),
        (one, one_id, other, other_id),
    ):
        reading = sender.stamp(receiver_id, gossip_all=True)
        advance(delay_s, one, other)
        receiver.receive(sender_id, reading)


def exact(seconds: float) -> Interval:
    return Interval(seconds, seconds)


def test_offset_error_is_within_half_the_round_trip() -> None:
    """The offset is known to within half the round trip, however long the peer held the reply."""
    one, other = Side(), Side(3.0)
    reading = one.stamp("m2")
    advance(0.02, one, other)
    other.receive("m1", reading)
    advance(1.5, one, other)
    answer = other.stamp("m1")
    advance(0.04, one, other)
    one.receive("m2", answer)
    found = one.offset("m2")
    assert found.low_s <= 3.0 <= found.high_s
    assert 0.03 <= found.uncertainty_s < 0.033
    assert "m1" not in other.clocks.offsets(other.now_s), "a first message alone bounds nothing"


def test_local_clock_step_is_detected_immediately() -> None:
    """Samples stay valid after a local wall-clock step, because peers are measured against the monotonic clock."""
    one, other = Side(), Side()
    exchange(one, "m1", other, "m2")
    one.clock.step_wall(-10.0)
    found = one.offset("m2")
    assert found.low_s <= 10.0 <= found.high_s
    assert found.uncertainty_s < 0.1


def test_samples_expire() -> None:
    """A sample grows less certain with age and expires after SAMPLE_TTL_S."""
    one, other = Side(), Side()
    exchange(one, "m1", other, "m2")
    before = one.offset("m2").uncertainty_s
    advance(SAMPLE_TTL_S - 0.1, one, other)
    assert one.offset("m2").uncertainty_s > before + 0.009
    assert one.clocks.knows("m2", one.now_s)
    advance(0.2, one, other)
    assert one.clocks.offsets(one.now_s) == {}
    assert not one.clocks.knows("m2", one.now_s)
    assert one.clocks.status(one.now_s) == ClockStatus()


def test_clock_samples_are_gossiped() -> None:
    """The leader gossips one follower's clock to another; direct samples take precedence over gossiped ones."""
    leader, two, three = Side(), Side(1.0), Side(-4.0)
    exchange(leader, "m1", three, "m3")
    advance(0.02, two)
    exchange(leader, "m1", two, "m2")
    found = two.offset("m3")
    assert found.low_s <= -5.0 <= found.high_s
    assert found.uncertainty_s < 0.1
    advance(0.04, three)
    exchange(two, "m2", three, "m3")
    own_word = two.offset("m3")
    assert own_word.uncertainty_s < found.uncertainty_s
    leader.clocks.observe("m3", Interval(0.0, 1e9), leader.now_s)
    two.receive("m1", leader.stamp("m2", gossip_all=True))
    assert two.offset("m3") == own_word


def test_a_new_connection_echoes_nothing_old() -> None:
    """A timestamp from before a reconnect is not echoed, since it may come from another monotonic clock."""
    one, other = Side(), Side()
    other.receive("m1", one.stamp("m2"))
    assert other.stamp("m1").echo_us
    other.clocks.connected("m1")
    assert not other.stamp("m1").echo_us


@pytest.mark.parametrize("echo_us", [2**64 - 1, 1, 2_000_000_000])
def test_implausible_readings_are_ignored(echo_us: int) -> None:
    """An echo of a timestamp that was never sent, or is too old, is ignored."""
    side = Side()
    reading = peer_pb2.ClockReading(wall_unix_ms=2**63 - 1, sent_at_us=2**64 - 1, echo_us=echo_us, held_us=0)
    reading.others.add(id="m3", offset_us=2**63 - 1, uncertainty_us=2**64 - 1, age_us=2**64 - 1)
    reading.others.add(id="nobody")
    side.receive("m2", reading)
    assert side.clocks.offsets(side.now_s) == {}
    assert side.stamp("m2").held_us == 0


def test_extreme_clock_readings_can_be_gossiped() -> None:
    """Extreme values, direct or gossiped, are stamped, sent and evaluated without error."""
    side = Side()
    for _ in range(3):
        echo = side.stamp("m2").sent_at_us
        reading = peer_pb2.ClockReading(wall_unix_ms=-(2**63), sent_at_us=2**64 - 1, echo_us=echo)
        reading.others.add(id="m3", offset_us=2**63 - 1, uncertainty_us=2**64 - 1)
        side.receive("m2", reading)
        message = {"type": "pre_vote", "term": 1, "last_log_index": 1, "last_log_term": 0}
        stamped = message | {"clock": side.stamp("m1", gossip_all=True)}
        assert to_message(parse(pack(to_frame(stamped))[4:])) == stamped
    assert side.clocks.status(side.now_s).known == 3


# Skew evaluation


@pytest.mark.parametrize(
    ("wall_offset_s", "others_s", "offset_s", "is_skewed", "refuses_to_lead"),
    [
        (0.0, [], 0.0, False, False),
        (0.0, [10.0], -10.0, True, False),  # With two clocks, either could be the wrong one.
        (0.0, [0.1, -0.1], 0.0, False, False),
        (0.0, [0.4, 0.4], -0.4, False, False),
        (0.0, [0.6, 0.6], -0.6, True, False),
        (0.0, [-6.0, -6.0], 6.0, True, True),
        (0.0, [0.0, 100.0], 0.0, False, False),
        (0.0, [10.0, 20.0], -10.0, True, True),
        (0.0, [0.0, 10.0, 10.0], -10.0, True, False),
        (0.0, [10.0, 10.0, 10.0], -10.0, True, True),
        (0.0, [4.9, 9.0, 12.0, -3.0], -4.9, True, False),
    ],
)
def test_the_reference_is_the_median(
    wall_offset_s: float, others_s: list[float], offset_s: float, is_skewed: bool, refuses_to_lead: bool
) -> None:
    """A clock is evaluated against the median of exactly known clocks."""
    found = evaluate_clock(exact(wall_offset_s), [exact(one) for one in (wall_offset_s, *others_s)])
    assert found.offset_s == pytest.approx(offset_s)
    assert (found.known, found.is_skewed, found.refuses_to_lead) == (1 + len(others_s), is_skewed, refuses_to_lead)


def test_an_offset_counts_only_beyond_its_uncertainty() -> None:
    """A clock counts as skewed only if the offset exceeds the uncertainty."""
    unsure, sure = Interval(-1.0, 19.0), Interval(5.1, 12.9)
    assert not evaluate_clock(EXACT, (EXACT, unsure, unsure)).is_skewed
    assert evaluate_clock(EXACT, (EXACT, sure, unsure)) == ClockStatus(-9.0, 3)
    assert evaluate_clock(EXACT, (EXACT, sure, sure)).refuses_to_lead


def test_status_changes_are_logged_once() -> None:
    """Skew, refusal to lead and recovery are each logged once; jitter around a threshold is not logged."""
    side = Side()

    def poll_status_change(offset_s: float) -> str | None:
        rest_s = side.clock.wall_ms() / 1_000 - side.now_s
        for id in ("m2", "m3"):
            side.clocks.observe(id, exact(rest_s + offset_s), side.now_s)
        return side.clocks.poll_status_change(side.now_s)

    side = Side(0.0, "m2", "m3")
    assert poll_status_change(0.2) is None
    warning = poll_status_change(0.7)
    assert warning is not None
    assert "wall clock is 0.7 s behind the other masters'" in warning
    assert "chronyc" in warning
    assert [poll_status_change(0.8), poll_status_change(0.49), poll_status_change(0.51)] == [None, None, None]
    refusal = poll_status_change(-7.0)
    assert refusal is not None
    assert "7 s ahead of" in refusal
    assert "this master refuses to lead" in refusal
    assert poll_status_change(-4.9) is None
    assert poll_status_change(0.1) == "wall clock agrees with the other masters' again"
    assert poll_status_change(0.1) is None


# Effect on leadership, with real masters


def others(net: Network, id: str) -> list[str]:
    return [other for other in net.ids if other != id]


def turn_for(net: Network, seconds: float) -> None:
    end_s = net.now_s + seconds
    while net.now_s < end_s:
        net.turn()


def status(net: Network, id: str) -> ClockStatus:
    return net.masters[id].elections.clock_guard.clocks.status(net.now_s)


@pytest.mark.parametrize("step_s", [10.0, -10.0])
def test_a_leader_whose_clock_steps_transfers_leadership(tmp_path: Path, step_s: float) -> None:
    """A leader whose clock steps by 10 s is replaced within 2 s, and no command is lost."""
    with network(tmp_path) as net:
        old = net.elect()
        net.commit(old, "before")
        net.clocks[old].step_wall(step_s)
        net.run(lambda: net.leader() not in (old, None), seconds=2.0)
        net.commit(net.elect(), "after")
        net.run(lambda: all(applied(master.state) == ["before", "after"] for master in net.masters.values()))
        turn_for(net, 1.0)
        assert net.leader() != old
        assert status(net, old).offset_s == pytest.approx(step_s, abs=0.1)
        assert status(net, old).refuses_to_lead


@pytest.mark.parametrize("turns", range(3))
def test_no_entry_gets_the_time_of_a_clock_that_stepped(tmp_path: Path, turns: int) -> None:
    """Commands proposed right after a step, at any point between two clock checks, never get the stepped time."""
    with network(tmp_path) as net:
        old = net.elect()
        net.commit(old, "before")
        turn_for(net, 1.0 + turns * STEP_S)
        net.clocks[old].step_wall(3_600.0)
        outcomes = [net.propose(id, f"at the step {id}") for id in net.ids]
        net.run(lambda: net.leader() not in (old, None), seconds=2.0)
        new = net.elect()
        net.commit(new, "after")
        net.run(lambda: all(outcomes))
        assert max(times(net.masters[new].state)) <= net.clocks[new].wall_ms()


def test_all_masters_know_all_clocks(tmp_path: Path) -> None:
    """Followers learn each other's clocks without talking directly, and the skewed one detects its own skew."""
    with network(tmp_path) as net:
        bad = others(net, net.elect())[0]
        net.clocks[bad].step_wall(0.8)
        turn_for(net, 1.0)
        assert {id: status(net, id).known for id in net.ids} == dict.fromkeys(net.ids, 3)
        assert [id for id in net.ids if status(net, id).is_skewed] == [bad]
        assert not status(net, bad).refuses_to_lead
        for id in others(net, bad):
            found = net.masters[id].elections.clock_guard.clocks.offsets(net.now_s)[bad]
            assert found.low_s <= 0.8 <= found.high_s


def test_a_bad_clock_does_not_lead_from_the_start(tmp_path: Path) -> None:
    """When all masters start together, one whose clock is far off waits for all samples and is not elected."""
    for seed in range(20):
        directory = tmp_path / str(seed)
        directory.mkdir()
        with network(directory, seed=seed) as net:
            net.clocks["m2"].step_wall(-10.0)
            for _ in range(150):
                net.turn()
                assert not net.masters["m2"].is_raft_leader
            assert net.elect() != "m2"


def test_a_candidate_waits_for_all_clocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A candidate waits for the clock of every connected master, since the missing one may reveal its skew."""
    with network(tmp_path) as net:
        net.clocks["m2"].step_wall(-10.0)
        turn_for(net, 0.3)
        held: list[bytes] = []
        take = net.links["m2"].receive

        def take_without_m3(from_id: str, frame: bytes) -> None:
            if from_id == "m3":
                held.append(frame)
            else:
                take(from_id, frame)

        monkeypatch.setattr(net.links["m2"], "receive", take_without_m3)
        net.masters["m2"]._engine.campaign()
        for _ in range(5):
            net.turn()
            assert net.masters["m2"].role == "follower"
        assert net.masters["m2"].elections.pre_votes == 1
        assert status(net, "m2").known == 2
        monkeypatch.undo()
        for frame in held:
            take("m3", frame)
        assert status(net, "m2").refuses_to_lead
        assert net.elect() != "m2"


def test_when_the_leader_dies_the_good_clock_takes_over(tmp_path: Path) -> None:
    """Of two followers, the one with the skewed clock does not campaign, even if it requests pre-votes first."""
    for seed in range(10):
        directory = tmp_path / str(seed)
        directory.mkdir()
        with network(directory, seed=seed) as net:
            old = net.elect()
            bad, good = others(net, old)
            net.clocks[bad].step_wall(10.0)
            turn_for(net, 1.0)
            net.stop(old)
            net.run(lambda: net.leader() is not None)
            assert net.leader() == good


def test_two_masters_with_different_clocks_still_elect_a_leader(tmp_path: Path) -> None:
    """With two masters, both report the skew and neither refuses to lead."""
    with network(tmp_path, ids=("m1", "m2")) as net:
        net.clocks["m2"].step_wall(3_600.0)
        net.commit(net.elect(), "on")
        turn_for(net, 1.0)
        assert {id: (status(net, id).is_skewed, status(net, id).refuses_to_lead) for id in net.ids} == {
            "m1": (True, False),
            "m2": (True, False),
        }


def test_skewed_master_with_the_only_complete_log_eventually_leads(tmp_path: Path) -> None:
    """A skewed master with the only complete log leads after REFUSAL_TIMEOUTS, then hands off."""
    ids = ("m1", "m2", "m3", "m4", "m5")
    with network(tmp_path, ids=ids) as net:
        old = net.elect()
        second, bad, *behind = others(net, old)
        for id in behind:
            for holder in (old, second, bad):
                net.cut(holder, id)
        net.commit(old, "precious")
        for id in (old, second):
            net.stop(id)
        net.clocks[bad].step_wall(60.0)
        for id in behind:
            net.repair(bad, id)
        began_s = net.now_s
        net.run(lambda: net.leader() is not None, seconds=20.0)
        assert net.leader() == bad
        assert net.now_s - began_s > REFUSAL_TIMEOUTS * SETTINGS.election_timeout_s_max
        net.run(lambda: net.leader() in behind, seconds=3.0)
        net.run(lambda: all(applied(net.masters[id].state) == ["precious"] for id in (bad, *behind)))


def test_skewed_leader_continues_without_an_eligible_successor(tmp_path: Path) -> None:
    """A leader with a skewed clock and no eligible successor still commits, and hands off once it can."""
    with network(tmp_path) as net:
        old = net.elect()
        bad, good = others(net, old)
        net.clocks[bad].step_wall(-20.0)
        turn_for(net, 1.0)
        # The median of the three clocks is that of `good`, which is unreachable.
        net.cut(old, good)
        net.clocks[old].step_wall(20.0)
        net.commit(old, "on")
        assert net.leader() == old
        net.repair(old, good)
        net.run(lambda: net.leader() not in (old, None), seconds=4.0)


def test_untargeted_transfer_avoids_skewed_clocks(tmp_path: Path) -> None:
    """A transfer without a target skips the follower whose clock is skewed."""
    with network(tmp_path) as net:
        old = net.elect()
        bad = others(net, old)[1]  # The one that PySyncObj would choose.
        net.clocks[bad].step_wall(10.0)
        turn_for(net, 1.0)
        clock_guard = net.masters[old].elections.clock_guard
        assert clock_guard.ineligible_status(bad) is not None
        assert clock_guard.ineligible_status(others(net, old)[0]) is None
        net.run(lambda: net.masters[old].transfer(None) == FAIL_REASON.SUCCESS)
        net.run(lambda: net.leader() not in (old, None))
        assert net.leader() == others(net, old)[0]
