"""A scenario is repeated only because the host's speed has changed, and only so often."""

import itertools
from collections.abc import Iterable
from unittest.mock import Mock

import pytest

from tools.benchmarks.host.speed import Repeats
from tools.benchmarks.result import OURS


def repeats_with(spins_ms: Iterable[float], *, time_s: float = 1_000) -> Repeats:
    """Each attempt takes 60 s."""
    spins = iter(spins_ms)
    times_s = itertools.count(step=60)
    return Repeats(time_s, measure_ms=lambda cores: next(spins), clock=lambda: next(times_s))


def results_of(repeats: Repeats, *, is_repeatable: bool = True) -> dict[str, float]:
    """Run a scenario whose result is the number of its attempt."""
    emit = Mock()
    for number, attempt in enumerate(repeats.attempts(emit, OURS, {}, is_repeatable=is_repeatable), start=1):
        attempt(OURS, "number", number, "", {})
    return {call.args[1]: call.args[2] for call in emit.call_args_list if "spin" not in call.args[1]}


@pytest.mark.parametrize(
    ("spins_ms", "expected"),
    [
        ([40, 50], {"number": 1, "speed_changed": 0}),
        ([40, 51, 51, 51], {"discarded_number": 1, "number": 2, "speed_changed": 0}),
        ([51, 40, 40, 40], {"discarded_number": 1, "number": 2, "speed_changed": 0}),
        ([40, 80, 80, 40], {"discarded_number": 1, "number": 2, "speed_changed": 1}),
    ],
)
def test_a_change_of_over_a_quarter_gets_one_repeat(spins_ms: list[float], expected: dict[str, float]) -> None:
    assert results_of(repeats_with(spins_ms)) == expected


def test_the_repeats_of_all_scenarios_share_their_time() -> None:
    repeats = repeats_with(itertools.cycle([40, 80]), time_s=130)
    assert [results_of(repeats)["number"] for _ in range(3)] == [2, 2, 1]


def test_a_scenario_that_cannot_be_repeated_is_marked() -> None:
    assert results_of(repeats_with([40, 80]), is_repeatable=False) == {"number": 1, "speed_changed": 1}


def test_a_scenario_that_raises_keeps_its_results() -> None:
    emit = Mock()

    def run() -> None:
        for attempt in repeats_with([40]).attempts(emit, OURS, {}):
            attempt(OURS, "failed_requests", 3, "", {})
            raise TimeoutError

    with pytest.raises(TimeoutError):
        run()
    assert emit.call_args.args[1:3] == ("failed_requests", 3)
