"""The stream benchmark accepts only complete replies, and hides neither a stall nor a refusal."""

import json
from dataclasses import replace

import pytest

from tools.benchmarks.result import OURS, Params
from tools.benchmarks.stream.benchmark import report
from tools.benchmarks.stream.load import plan
from tools.benchmarks.stream.reader import Conversation, Turn
from tools.benchmarks.stream.tokens import first_token, later_token

DONE = "data: [DONE]"
CONVERSATION = Conversation("https://gateway/v1", "secret", "thread")


def text(*indexes: int) -> str:
    content = "".join(later_token(index) if index else first_token(11) for index in indexes)
    return "data: " + json.dumps({"choices": [{"delta": {"content": content}}]})


def read(*events: str) -> Turn:
    """Return a turn that was due at 10 s. Its three tokens were due from 11 s, and the events came at 11.05 s."""
    return Turn(CONVERSATION, due_s=10, tokens=3, pieces=[(11.05, f"{event}\n\n".encode()) for event in events])


def results(*turns: Turn) -> dict[tuple[str, object], float]:
    values: dict[tuple[str, object], float] = {}

    def emit(system: str, metric: str, value: float, unit: str, params: Params, samples: object = ()) -> None:
        values[metric, params.get("of")] = value

    report(emit, OURS, turns, params={}, ended_s=20)
    return values


def test_all_arrivals_are_fixed_before_the_first_is_sent() -> None:
    turns = plan([CONVERSATION] * 500, begun_s=100, duration_s=12)
    assert len(turns) == 1_200
    assert [turns[0].due_s, turns[-1].due_s] == pytest.approx([100, 112], abs=0.01)


def test_tokens_that_arrive_together_have_their_own_delays() -> None:
    reply = read(": waiting", text(0, 1, 2), DONE).parse(20)
    assert reply.failure is None
    assert reply.delays_ms == pytest.approx([50, 30, 10])


@pytest.mark.parametrize("indexes", [(0, 2), (0, 1), (0, 1, 1, 2), (0, 2, 1), (0, 1, 2, 3)])
def test_a_missing_repeated_or_reordered_token_is_a_failure(indexes: tuple[int, ...]) -> None:
    assert "wrong tokens" in str(read(text(*indexes), DONE).parse(20).failure)


def test_all_tokens_do_not_make_up_for_an_error() -> None:
    assert "lost" in str(read(text(0, 1, 2), 'data: {"error": "lost"}', DONE).parse(20).failure)


def test_unfinished_turns_fail_and_count_as_late() -> None:
    values = results(read(text(0, 1, 2), DONE), read(text(0)), read())
    assert values["token_delay_ms", "p99"] == pytest.approx(8_980)
    assert values["first_token_ms", "p50"] == pytest.approx(1_050)
    assert values["first_token_ms", "p99"] == pytest.approx(10_000)
    assert values["turns", "failed"] == 2


def test_a_refused_turn_is_counted_and_is_no_failure() -> None:
    values = results(replace(read(), is_refused=True), read(text(0, 1, 2), DONE))
    assert [values["turns", each] for each in ("accepted", "refused", "failed")] == [1, 1, 0]
    assert values["first_token_ms", "p99"] == pytest.approx(1_050)
