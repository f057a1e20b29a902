"""The overload benchmark counts only whole and prompt replies, and hides no loss."""

from unittest.mock import Mock

import pytest

from tools.benchmarks.overload import clients_core
from tools.benchmarks.overload.benchmark import SCENARIOS
from tools.benchmarks.overload.capacity import find_capacity
from tools.benchmarks.overload.clients import Exchange, Response
from tools.benchmarks.overload.cores import gateways
from tools.benchmarks.overload.load import P0_PER_S, Trial
from tools.benchmarks.overload.report import Report
from tools.benchmarks.overload.turn import Turn, User, arrival_times
from tools.benchmarks.page.overload import WITH_CRITICAL_WORK
from tools.benchmarks.turn.systems import TurnError

ANN = User("ann", "secret")
PROMPT = Turn(ANN, sent_s=10, first_token_s=10.5, ended_s=15)
LATE = Turn(ANN, sent_s=10, first_token_s=13, ended_s=17)
REFUSED = Turn(ANN, sent_s=11, refusals=1, is_refused=True, ended_s=11)
BROKEN = Turn(ANN, sent_s=12, first_token_s=12.1, failure="connection lost", ended_s=13)


def report_of(*turns: Turn) -> Report:
    return Report(begun_s=10, duration_s=4, spin_ms=50, turns=list(turns))


def test_arrivals_are_spread_over_the_whole_time() -> None:
    times_s = arrival_times(2, begun_s=10, duration_s=3)
    assert [int(each) for each in times_s] == [10, 10, 11, 11, 12, 12]


def test_every_scenario_with_critical_work_has_300_calls() -> None:
    for name in WITH_CRITICAL_WORK:
        assert len(arrival_times(P0_PER_S, begun_s=0, duration_s=SCENARIOS[name].duration_s)) >= 300, name


def test_a_gateways_process_is_told_from_its_worker_and_the_handlers() -> None:
    commands = [
        "worker-agent --id w1",
        "python -m worker_agent.handler",
        "python -m worker_agent.tasks.gateway.process",
    ]
    processes = [Mock(cmdline=each.split) for each in commands]
    assert gateways(processes) == processes[-1:]


def test_goodput_counts_whole_replies_that_began_and_ended_in_time() -> None:
    """The model's thinking is no delay."""
    thoughtful = Turn(ANN, sent_s=10, think_s=5, first_token_s=16, ended_s=20)
    slow = Turn(ANN, sent_s=10, first_token_s=10.5, ended_s=17)
    report = report_of(PROMPT, thoughtful, LATE, slow, REFUSED, BROKEN)
    assert report.goodput_per_s == 2 / 4
    assert report.accepted_each_second() == [4, 0, 1, 0]


def test_an_unfinished_turn_and_a_refused_call_are_lost() -> None:
    report = report_of(PROMPT, REFUSED, Turn(ANN, sent_s=10, failure="unfinished", ended_s=40), PROMPT)
    report.p0_turns.append(REFUSED)
    assert "refusals=1 lost=2 | first_token=500/30000 p0=inf/inf" in report.describe()


@pytest.mark.parametrize("capacity_per_s", [2, 9.9, 10, 75])
@pytest.mark.parametrize("loss_per_refusal", [0.05, 0.5])
async def test_the_search_finds_the_highest_goodput(capacity_per_s: float, loss_per_refusal: float) -> None:
    async def goodput_at(rate_per_s: float) -> float:
        refusals_per_s = max(0, rate_per_s - capacity_per_s)
        return max(0, min(rate_per_s, capacity_per_s) - loss_per_refusal * refusals_per_s)

    assert 0.85 * capacity_per_s <= await find_capacity(goodput_at, first_rate_per_s=10) <= capacity_per_s


async def test_the_search_goes_on_beyond_a_dip() -> None:
    """Just above the capacity, accepted turns wait longer than under a heavy load, and more of them are late."""
    goodputs_per_s = iter([19.5, 15, 22, 20, 18])

    async def goodput_at(rate_per_s: float) -> float:
        return next(goodputs_per_s)

    assert await find_capacity(goodput_at, first_rate_per_s=20) == 22


def test_the_late_turns_of_a_ramp_do_not_lower_the_steady_goodput() -> None:
    steady = Turn(ANN, sent_s=12.5, first_token_s=13, ended_s=17)
    report = report_of(LATE, LATE, steady, steady)
    assert (report.goodput_per_s, report.goodput_after(2)) == (0.5, 1)


@pytest.mark.parametrize(
    ("multiple", "harness", "available", "lower"),
    [(10, 0.6, 1, None), (10, 0.7, 1, 7), (10, 0.3, 0.5, 7), (5, 0.7, 1, 3), (2, 0.7, 1, None), (0.5, 0.7, 1, None)],
)
def test_only_a_busy_core_of_the_clients_lowers_an_overload(
    multiple: float, harness: float, available: float, lower: float | None
) -> None:
    cores = {"harness": harness, "proxy": 0.2, "worker": 0.9, "gateway": 0.9, "taken": 1}
    busy = clients_core.busy_share(cores, available=available)
    assert clients_core.lower_multiple(multiple, busy=busy) == lower


def test_a_lowered_flood_leaves_the_light_load_beside_it() -> None:
    trial = Trial(Mock(), capacity_per_s=10, duration_s=4, multiple_max=3)
    report = report_of()
    assert [trial.rate_per_s(multiple, report) for multiple in (4.5, 0.5)] == [30, 5]
    assert report.multiple == 3


async def test_the_search_gives_up_on_a_server_that_serves_nothing() -> None:
    async def goodput_at(rate_per_s: float) -> float:
        return 0

    with pytest.raises(TurnError, match="hardly any turn"):
        await find_capacity(goodput_at, first_rate_per_s=10)


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (b"Transfer-Encoding: chunked", Response(200, b"1\r\n~\r\n0\r\n\r\n")),
        (b"Content-Length: 2", Response(429, b"{}")),
        (b"Server: ~", Response(204, b"")),
    ],
)
def test_a_response_ends_with_its_last_byte(header: bytes, expected: Response) -> None:
    turn = Turn(ANN, sent_s=0)
    exchange = Exchange(turn)
    data = b"HTTP/1.1 %d Reason\r\n%s\r\n\r\n%s" % (expected.status, header, expected.body)
    *earlier, last = [exchange.feed(bytes([byte])) for byte in data]
    assert not any(earlier)
    assert last == expected
    assert (turn.first_token_s is not None) == (expected.status == 200)
