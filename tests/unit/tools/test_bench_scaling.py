"""The results of a rise in load follow from the cgroups' readings."""

import pytest

from tools.benchmarks.result import Params
from tools.benchmarks.scaling.loads import Outcome
from tools.benchmarks.scaling.rise import RISES, Recording, Request, Sample
from tools.benchmarks.scaling.summary import QUICK_S, SETTLED, report


def results_of(*, duration_s: float, refused_per_s: int = 0, last_size: int = 5) -> dict[str, float]:
    """Six requests a second fill three instances. Four more start after 15 s, and one serves every 10 s."""
    seconds = range(round(duration_s))
    outcomes = [Outcome.REFUSED] * refused_per_s + [Outcome.IN_TIME] * (6 - refused_per_s)
    cores = (6 - refused_per_s) / 2 * RISES["chat"].instance_cores
    sizes = [1] * 15 + [5] * 405 + [last_size] * 300
    samples = [
        Sample(at_s, instances=sizes[at_s], serving=min(5, at_s // 10), cpu_s=cores * at_s, alerts_firing=0)
        for at_s in seconds
    ]
    requests = [Request(at_s, at_s + 0.5, outcome) for at_s in seconds for outcome in outcomes]
    results = {}

    def emit(system: str, metric: str, value: float, unit: str, params: Params, samples: object = ()) -> None:
        results[metric] = value

    recording = Recording(
        duration_s=duration_s,
        instance_cores=RISES["chat"].instance_cores,
        quiet_cpu_s_each=0.16,
        requests_per_s=6,
        requests=requests,
        samples=samples,
        planned_instances=5,
    )
    report(emit, "chat", recording)
    return results


@pytest.mark.parametrize(("refused_per_s", "utilization_percent"), [(0, 60), (3, 30)])
def test_the_need_is_that_of_the_offered_load(refused_per_s: int, utilization_percent: float) -> None:
    """A pool that refuses turns uses less CPU time, but needs no fewer instances."""
    results = results_of(duration_s=SETTLED.end_s, refused_per_s=refused_per_s)
    assert results["instances_needed"] == pytest.approx(3 / 0.7)
    assert results["steady_utilization_percent"] == pytest.approx(utilization_percent)
    assert (results["scale_out_s"], results["enough_instances_s"]) == (15, 40)


def test_utilization_is_measured_in_the_cooldown_and_after_it() -> None:
    results = results_of(duration_s=SETTLED.end_s, last_size=4)
    assert results["steady_utilization_percent"] == pytest.approx(60)
    assert results["settled_utilization_percent"] == pytest.approx(75)


def test_a_shorter_time_after_the_cooldown_is_judged_too() -> None:
    results = results_of(duration_s=SETTLED.start_s + 180, last_size=4)
    assert results["settled_utilization_percent"] == pytest.approx(75)


@pytest.mark.parametrize(("name", "need"), [("chat", 4.5), ("chat-10", 5)])
def test_a_pool_needs_half_the_cpu_time_on_half_a_machine(name: str, need: float) -> None:
    assert RISES[name].within(1) == pytest.approx(RISES[name])
    assert RISES[name].within(0.5) == pytest.approx(("chat", need, 0.15))


def test_a_short_run_claims_no_steady_state() -> None:
    results = results_of(duration_s=QUICK_S)
    assert results["enough_instances_s"] == 40
    assert not {"steady_utilization_percent", "settled_utilization_percent", "instances_planned"} & results.keys()
