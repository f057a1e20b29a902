"""The stream benchmark accepts only complete replies, and does not hide a stall."""

import json

import pytest

from tools.benchmarks.result import Params
from tools.benchmarks.stream.benchmark import report
from tools.benchmarks.stream.reader import ObservedTurn
from tools.benchmarks.turn.systems import TurnError

DONE = 'event: done\ndata: {"state": "succeeded"}'


def output(index: int) -> str:
    return f'event: output\nid: 0.{index}\ndata: "{index}@{11 + index * 0.02} "'


def read(now_s: float, *events: str) -> ObservedTurn:
    """Return a turn that was due at 10 s, and whose three tokens were due from 11 s."""
    turn = ObservedTurn("emit", due_s=10, steps_s=[0.5, 0.25], tokens=3)
    for event in events:
        turn.on_event(now_s, event)
    return turn


def test_tokens_that_arrive_together_have_their_own_delays() -> None:
    chunk = json.dumps({"choices": [{"delta": {"content": "0@11.00 1@11.02 2@11.04 "}}]})
    turn = read(11.05, ": waiting", f"data: {chunk}", "data: [DONE]")
    assert turn.failure is None
    assert turn.delays_ms == pytest.approx([50, 30, 10])


@pytest.mark.parametrize("indexes", [(0, 2), (0, 1), (0, 1, 1, 2), (0, 2, 1), (0, 1, 2, 3)])
def test_a_missing_repeated_or_reordered_token_is_a_failure(indexes: tuple[int, ...]) -> None:
    with pytest.raises(TurnError, match="wrong tokens"):
        read(12, *map(output, indexes), DONE)


@pytest.mark.parametrize(
    "end", ['event: done\ndata: {"state": "failed"}', 'event: retract\ndata: {"ids": []}', 'data: {"error": "lost"}']
)
def test_all_tokens_do_not_make_up_for_a_bad_end(end: str) -> None:
    with pytest.raises(TurnError):
        read(12, *map(output, range(3)), end)


def test_unfinished_turns_fail_and_count_as_late() -> None:
    values = {}

    def emit(system: str, metric: str, value: float, unit: str, params: Params, samples: object = ()) -> None:
        values[metric, params.get("of")] = value

    complete, stalled, silent = read(11.05, *map(output, range(3)), DONE), read(11.05, output(0)), read(11.05)
    assert report(emit, {}, [complete, complete, stalled, silent], ended_s=20, used_s=0.014) == 2
    assert values["cpu_ms_per_token", None] == pytest.approx(2)
    assert values["token_delay_ms", "max"] == pytest.approx(8_980)
    assert values["first_token_delay_ms", "p50"] == pytest.approx(300)
    assert values["first_token_delay_ms", "max"] == pytest.approx(9_250)
    assert (values["failed", "count"], values["failed", "share"], values["unfinished", None]) == (2, 50, 2)
