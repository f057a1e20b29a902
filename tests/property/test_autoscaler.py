"""The autoscaler's limits hold under any load, outage and failover."""

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet
from tests.support.drivers.scaled_pool import ScaledPool

LOADS = st.sampled_from([None, 0, 1]) | st.floats(0, 2_000)
METRICS = st.dictionaries(
    st.sampled_from(["cpu_percent", "memory_percent", "throttled_slots", "service_time"]), st.floats(0, 100)
)
EVENTS = st.sampled_from(["", "failover", "pause", "hanging starts", "failing starts"])


@given(
    policy=st.sampled_from(["tracking", "rules"]),
    size=st.integers(0, 80),
    low=st.integers(0, 5),
    high=st.integers(5, 60),
    out_s=st.integers(0, 120),
    in_s=st.integers(0, 400),
    phases=st.lists(
        st.tuples(st.sampled_from([10, 30, 130, 700]), LOADS, LOADS, METRICS, EVENTS), min_size=3, max_size=12
    ),
)
def test_never_outside_the_limits_or_inside_a_cooldown(
    policy: str,
    size: int,
    low: int,
    high: int,
    out_s: int,
    in_s: int,
    phases: list[tuple[int, float | None, float | None, dict[str, float], str]],
) -> None:
    """Pauses and missing data also hold the size, and a decrease never goes below the running tasks."""
    pool = ScaledPool(
        size,
        step_s=10,
        policy=policy,
        instances_min=low,
        instances_max=high,
        scale_out_cooldown_s=out_s,
        scale_in_cooldown_s=in_s,
    )
    size = pool.run(1, None).after
    assert low <= size <= high
    increased_s = changed_s = -1_000
    for seconds, load, forecast, metrics, event in phases:
        if event == "failover":
            pool.change_leader()
        pool.scale = replace(pool.scale, paused=event == "pause")
        pool.fleet = Fleet(size // 2, is_failing=event == "failing starts") if "starts" in event else None
        pool.forecast, pool.changes = forecast, []
        pool.run(seconds, load, **metrics)
        for at_s, after, _ in pool.changes:
            assert load is not None
            assert event != "pause"
            assert low <= after <= high
            if after > size:
                assert at_s - increased_s >= out_s
                assert event != "failing starts"
                increased_s = at_s
            else:
                assert at_s - changed_s >= in_s
                assert after * 10 >= min(int(load), 10 * (pool.fleet.ready if pool.fleet else size))
            size, changed_s = after, at_s
