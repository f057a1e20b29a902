"""The algorithms, slow start, outlier ejection and panic mode."""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import Any, get_args, get_type_hints

import pytest

from coordinator.api.v1.dispatch_pb2 import InstanceStatus
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.fleet.tasks.balancing.algorithms import ALGORITHMS, Candidate, dynamic_weights
from coordinator.fleet.tasks.balancing.pool import PoolBalancer, RouteRequest

every_algorithm = pytest.mark.parametrize("algorithm", ALGORITHMS)
weighted_turns = pytest.mark.parametrize("algorithm", ["weighted_round_robin", "dynamic_weighted"])


class Pool:
    """A balancer with warm, healthy, idle instances, named by single letters."""

    def __init__(self, ids: str, *, seed: int = 1, **settings: Any) -> None:
        self.balancer = PoolBalancer(Random(seed), PoolSettings(**settings))
        self.free: dict[str, int] = {}
        self.now_s = 0.0
        self.update(ids)
        self.now_s = 100.0

    def update(self, ids: str, health: str = "healthy", **status: Any) -> None:
        for each in ids:
            self.free.setdefault(each, 0)
            self.balancer.update(each, InstanceStatus(slots=10, health=health, **status), self.now_s)

    def succeed(self, **durations_ms: float) -> None:
        for each, duration_ms in durations_ms.items():
            self.balancer.record(each, duration_ms, True, self.now_s)

    def fail(self, ids: str, times: int = 5) -> None:
        for each in ids * times:
            self.balancer.record(each, 1, False, self.now_s)

    def picks(self, algorithm: str, count: int = 300, **request: Any) -> str:
        requests = (RouteRequest(f"user{number}", **request) for number in range(count))
        return "".join(self.balancer.pick(algorithm, self.free, each, self.now_s) or "" for each in requests)

    @property
    def excluded(self) -> str:
        return "".join(each for each in self.free if self.balancer.excluded_reason(each, self.now_s))


def test_a_late_dispatcher_does_not_cause_a_second_ejection() -> None:
    """Both saw the same incident, one of them 8 s later."""
    first, late = Pool("abc"), Pool("abc")
    first.fail("a")
    for second in range(1, 41):
        first.now_s = late.now_s = 100.0 + second
        if second == 8:
            late.fail("a")
        first.balancer.set_other_failures(Counter(late.balancer.failures(late.now_s)).__getitem__, first.now_s)
    assert not first.excluded


def test_every_algorithm_is_selectable() -> None:
    assert set(get_args(get_type_hints(PoolSettings)["balancer"])) == {"", *ALGORITHMS}


@every_algorithm
def test_equal_instances_share_the_tasks(algorithm: str) -> None:
    assert Counter(Pool("abc").picks(algorithm)) == pytest.approx(dict.fromkeys("abc", 100), abs=25)


@every_algorithm
def test_a_retry_goes_elsewhere_if_it_can(algorithm: str) -> None:
    assert set(Pool("abc").picks(algorithm, avoid="a")) == {"b", "c"}
    assert Pool("a").picks(algorithm, 1, avoid="a") == "a"


def test_load_aware_algorithms_avoid_the_busiest_instance() -> None:
    pool = Pool("abc")
    pool.free = {"a": 5, "b": 1, "c": 3}
    assert pool.picks("round_robin", 6) == "abcabc"
    assert set(pool.picks("least_connections")) == {"b"}
    assert Counter(pool.picks("power_of_two")) == pytest.approx({"b": 200, "c": 100}, abs=25)


@weighted_turns
def test_turns_are_interleaved_by_weight(algorithm: str) -> None:
    """Every four tasks in a row are divided as the weights say, which a random draw does only on average."""
    pool = Pool("abc")
    pool.update("a", weight=2)
    picks = pool.picks(algorithm, 100)
    assert all(sorted(picks[start : start + 4]) == list("aabc") for start in range(4, 96))


@weighted_turns
def test_dispatchers_do_not_take_their_turns_in_step(algorithm: str) -> None:
    """They have learned of the same instances in the same order, and each gets one task at the same moment."""
    first_picks = Counter(Pool("abc", seed=seed).picks(algorithm, 1) for seed in range(90))
    assert first_picks == pytest.approx(dict.fromkeys("abc", 30), abs=15)


@weighted_turns
def test_a_skipped_instance_does_not_catch_up(algorithm: str) -> None:
    """It had no free slot for a long time."""
    pool = Pool("abc")
    del pool.free["c"]
    pool.picks(algorithm, 1_000)
    pool.free["c"] = 0
    assert Counter(pool.picks(algorithm, 9)) == pytest.approx(dict.fromkeys("abc", 3), abs=1)


@weighted_turns
def test_a_new_instance_gets_its_share_however_many_have_left(algorithm: str) -> None:
    """Each leaves just after its turn, as one does that its first task kills."""
    pool = Pool("ab", slow_start_s=0)
    for _ in range(200):
        pool.update("c")
        while pool.picks(algorithm, 1) != "c":
            pass
        pool.balancer.remove("c")
    pool.update("c")
    assert Counter(pool.picks(algorithm, 9)) == pytest.approx(dict.fromkeys("abc", 3), abs=1)


def test_consistent_hash_moves_only_the_users_of_a_missing_instance() -> None:
    before, after = Pool("abcd").picks("consistent_hash"), Pool("cba").picks("consistent_hash")
    assert {old for old, new in zip(before, after, strict=True) if old != new} == {"d"}


def test_priority_queue_sends_urgent_tasks_to_the_fastest_instance() -> None:
    pool = Pool("ab")
    pool.succeed(a=10, b=500)
    pool.free["a"] = 2
    assert set(pool.picks("priority_queue", priority=3)) == {"a"}
    assert set(pool.picks("priority_queue", priority=4)) == {"b"}


def test_resource_based_chooses_the_least_utilized() -> None:
    pool = Pool("abc")
    pool.update("ab", utilization_percent=90)
    assert set(pool.picks("resource_based")) == {"c"}


def test_dynamic_weight_multiplies_all_factors() -> None:
    status = InstanceStatus(slots=10, weight=6, utilization_percent=60, thinking_ms=15_000)
    loaded = Candidate("a", status, running=10, response_ms=275)
    saturated = Candidate("b", InstanceStatus(utilization_percent=100), response_ms=75)
    assert dynamic_weights([loaded, saturated]) == pytest.approx([60 * 0.5**2 / 3 / 2 / 4, 0.1**2])


def test_least_response_time_notices_that_a_slow_instance_has_recovered() -> None:
    pool = Pool("ab")
    pool.succeed(a=5_000, b=100)
    picks = ""
    for _ in range(200):
        picks += pool.picks("least_response_time", 1)
        pool.succeed(**{picks[-1]: 10 if picks[-1] == "a" else 100})
    assert picks.startswith("b" * 90)
    assert picks.endswith("a" * 90)


@pytest.mark.parametrize("was_fast", [False, True])
def test_fast_failures_do_not_attract_tasks_even_without_ejection(was_fast: bool) -> None:
    pool = Pool("abcd", ejected_percent_max=0)
    pool.free |= dict.fromkeys("bcd", 5)
    if was_fast:
        pool.succeed(a=1)
    picks = ""
    for _ in range(1_000):
        picks += pool.picks("least_response_time", 1)
        pool.balancer.record(picks[-1], 1 if picks[-1] == "a" else 500, picks[-1] != "a", pool.now_s)
    assert picks.count("a") < 25


@pytest.fixture
def no_panic(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coordinator.fleet.tasks.balancing.pool.PANIC_PERCENT", 1)


@pytest.mark.usefixtures("no_panic")
@pytest.mark.parametrize(("cap", "ejected"), [(67, "ab"), (50, "a"), (10, "")])
def test_ejection_is_capped_when_all_instances_fail(cap: int, ejected: str) -> None:
    pool = Pool("abc", ejected_percent_max=cap)
    pool.fail("abc", 50)
    assert pool.excluded == ejected


@pytest.mark.usefixtures("no_panic")
def test_the_cap_holds_when_the_pool_shrinks() -> None:
    pool = Pool("abcd")
    pool.fail("ab")
    pool.balancer.remove("d")
    assert set(pool.picks("round_robin")) == {"b", "c"}


def test_ejection_needs_consecutive_failures_and_grows_longer() -> None:
    pool = Pool("abc")
    pool.fail("a", 4)
    pool.succeed(a=1)
    pool.fail("a", 4)
    assert not pool.excluded
    for duration_s in (30, 60, 90):
        pool.fail("a", 20)
        pool.now_s += duration_s - 1
        assert "a" not in pool.picks("round_robin")
        pool.now_s += 1
        assert not pool.excluded


def test_dedicated_instances_do_not_allow_ejecting_the_last_general_one() -> None:
    pool = Pool("abc")
    pool.update("bc", is_dedicated=True)
    pool.fail("a")
    assert not pool.excluded


@every_algorithm
@pytest.mark.parametrize("health", ["unhealthy", "degraded"])
def test_a_failed_probe_stops_traffic_despite_the_ejection_cap(algorithm: str, health: str) -> None:
    pool = Pool("abc", ejected_percent_max=10)
    pool.update("a", health, health_reason="timed out")
    assert set(pool.picks(algorithm)) == {"b", "c"}
    assert pool.balancer.excluded_reason("a", pool.now_s) == f"{health}: timed out"


def test_a_new_instance_gets_no_traffic_before_its_first_passed_probe() -> None:
    pool = Pool("")
    pool.update("a", "starting")
    pool.now_s += 10
    assert not pool.picks("round_robin")
    pool.update("a")
    assert pool.picks("round_robin", 3) == "aaa"


def test_panic_mode_uses_every_instance_that_can_run_tasks() -> None:
    pool = Pool("abcdef")
    pool.fail("a")
    pool.update("b", "degraded")
    pool.update("e", "starting")
    pool.update("f", is_draining=True)
    assert pool.excluded == "abef"
    pool.update("c", "unhealthy")
    assert pool.excluded == "cef"
    pool.update("c")
    assert pool.excluded == "abef"


@every_algorithm
def test_slow_start_ramps_up_a_new_instance(algorithm: str) -> None:
    pool = Pool("abc")
    pool.update("d")
    shares = []
    for _ in range(3):
        shares.append(pool.picks(algorithm, 1_000).count("d"))
        pool.now_s += 15
    assert 0 < shares[0] < 50 < shares[1] < 200 < shares[2]


def test_slow_start_can_be_disabled() -> None:
    pool = Pool("a", slow_start_s=0)
    pool.update("b")
    assert pool.picks("round_robin", 4) == "abab"


def test_the_shown_weights_include_the_preference_for_the_primary() -> None:
    """A dispatcher that keeps its tasks never learns that another worker is slow, and must not vouch for it."""
    pool = Pool("abc")
    pool.update("c", is_stateless=True)
    shares = pool.balancer.weight_shares("dynamic_weighted", pool.free, pool.now_s, primary="a")
    picks = pool.picks("dynamic_weighted", 1_000, primary="a")
    assert shares == pytest.approx({each: picks.count(each) / 1_000 for each in "abc"}, abs=0.05)
