"""How the availability benchmark schedules requests, and judges their answers."""

import json
import math
from collections import Counter
from itertools import count, cycle, islice, takewhile

import pytest

from tools.benchmarks.availability import report
from tools.benchmarks.availability.app import WORDS
from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.availability.load import CALLERS, RECOMMENDED, REQUESTS_MIN, Caller, Load, Request
from tools.benchmarks.availability.plan import BUSY, SCENARIOS, Plan
from tools.benchmarks.availability.reply import BadAnswer, Reply
from tools.benchmarks.availability.report import Outcome
from tools.benchmarks.host import capacity
from worker_agent.tasks.gateway.responses import encode_event

STREAM = next(each for each in CALLERS if each.name == "nginx-stream")
LOAD = Load(CALLERS, rate_per_s=52)
DONE = {"state": "succeeded", "result": "r1"}


def event(kind: str, data: object, event_id: str = "") -> str:
    return encode_event(kind, json.dumps(data), event_id).decode()


def reply_with(*words: str) -> Reply:
    reply = Reply("r1")
    reply.add(event("accepted", {"id": "task"}))
    for index, word in enumerate(words):
        reply.add(event("output", word, f"0.{index}"))
    return reply


def outcome(request_id: str = "r1", *, caller: Caller = STREAM, elapsed_s: float = 1, error: str = "") -> Outcome:
    return Outcome(Request(id=request_id, user="ann", caller=caller, due_s=0), elapsed_s=elapsed_s, error=error)


def test_the_callers_divide_a_load_and_no_id_is_used_again_by_the_next() -> None:
    numbers = count()
    requests = list(takewhile(lambda request: request.due_s < 60, LOAD.schedule(numbers)))
    counts = Counter(each.caller for each in requests)
    assert counts == {caller: 720 if caller in RECOMMENDED else 240 for caller in CALLERS}
    assert requests == sorted(requests, key=lambda request: request.due_s)
    requests += islice(LOAD.schedule(numbers), 10)
    assert len({each.id for each in requests}) == len(requests)


@pytest.mark.parametrize(("rate_per_s", "interval_s"), [(20, 60), (100, REQUESTS_MIN / 100 / len(FAULTS))])
def test_a_lower_load_gets_more_faults_and_not_more_time_between_them(rate_per_s: float, interval_s: float) -> None:
    plan = Plan(SCENARIOS, interval_s_max=60, requests_min=REQUESTS_MIN, repeats_s=0, has_all_callers=False)
    assert plan.interval_s(Load(plan.callers, rate_per_s)) == pytest.approx(interval_s)
    assert BUSY not in plan.faults
    further = set(islice(plan.further_faults(), 100))
    assert further == {name for name, fault in FAULTS.items() if not fault.is_planned}


@pytest.mark.parametrize(("idle_share", "share_at_ten"), [(0.08, 0.1), (0.17, 0.2), (0.34, 0.4), (0.5, 0.9)])
@pytest.mark.parametrize("is_nearly_full", [False, True])
async def test_the_load_follows_the_machine(idle_share: float, share_at_ten: float, is_nearly_full: bool) -> None:
    """A request costs less at a higher rate, and the machine cannot be over 100 % busy."""

    async def busy_at(rate_per_s: float) -> float:
        return min(1, idle_share + share_at_ten * math.pow(rate_per_s / 10, 0.8))

    wanted_share = capacity.NEARLY_FULL_SHARE if is_nearly_full else capacity.half_of_capacity(idle_share)
    rate_per_s = await capacity.find_rate(busy_at, idle_share=idle_share, wanted_share=wanted_share)
    assert await busy_at(rate_per_s) == pytest.approx(wanted_share, abs=0.03)


async def test_the_search_settles_on_a_host_whose_speed_keeps_changing() -> None:
    costs = cycle([0.02, 0.03])

    async def busy_at(rate_per_s: float) -> float:
        return 0.2 + rate_per_s * next(costs)

    assert 13 < await capacity.find_rate(busy_at, idle_share=0.2, wanted_share=0.6) < 20


async def test_a_rate_that_other_programs_have_pushed_down_is_refused() -> None:
    async def busy_at(rate_per_s: float) -> float:
        return 0.9

    with pytest.raises(RuntimeError, match="did not follow the load"):
        await capacity.find_rate(busy_at, idle_share=0.3, wanted_share=0.65)


async def test_the_search_ends_on_a_huge_machine_and_refuses_a_busy_one() -> None:
    async def busy_at(rate_per_s: float) -> float:
        return 0.01

    assert await capacity.find_rate(busy_at, idle_share=0.01, wanted_share=0.8) == capacity.RATE_PER_S_MAX
    with pytest.raises(RuntimeError, match="90 % busy without any request"):
        await capacity.find_rate(busy_at, idle_share=0.9, wanted_share=0.95)


def test_a_reply_is_resumed_after_its_last_event_and_drops_retracted_words() -> None:
    reply = reply_with(*WORDS[:2], "wrong")
    reply.add(": keepalive")
    assert (reply.task_id, reply.last_event_id, reply.is_whole) == ("task", "0.2", False)
    reply.add(event("retract", {"ids": ["0.2"]}, "0.3.2"))
    for index, word in enumerate(WORDS[2:], start=4):
        reply.add(event("output", word, f"0.{index}.2"))
    reply.add(event("done", DONE))
    assert reply.is_whole


@pytest.mark.parametrize(
    ("words", "last_event", "reason"),
    [
        (WORDS[1:], event("done", DONE), "wrong words"),
        ((WORDS[0], *WORDS), event("done", DONE), "wrong words"),
        (WORDS, event("done", {**DONE, "result": "r2"}), "wrong result"),
        (WORDS, event("done", {"state": "failed"}), "task failed"),
        (WORDS, event("error", {"code": "Unreachable"}), "error event Unreachable"),
    ],
)
def test_a_reply_that_is_not_exactly_the_answer_is_bad(words: tuple[str, ...], last_event: str, reason: str) -> None:
    with pytest.raises(BadAnswer, match=reason):
        reply_with(*words).add(last_event)


def test_failed_and_late_requests_are_bad_and_the_handlers_time_is_no_delay() -> None:
    outcomes = [outcome(elapsed_s=10), outcome(elapsed_s=10.5), outcome(elapsed_s=21), outcome(error="status 502")]
    client, stream = report.add_up([*outcomes, outcome(caller=CALLERS[0])], LOAD)
    assert report.describe(stream) == "nginx-stream 3/4 bad (2 late, 1 status 502), delay 20.0 s"
    assert stream.lost_s == 3 / 4
    assert report.describe(client) == "client 0/1 bad, delay 0.9 s"


def test_an_answered_request_must_have_run_once_and_a_failed_one_at_most_once() -> None:
    answered = [outcome("once"), outcome("twice"), outcome("never", elapsed_s=15)]
    failed = [outcome(name, error="no answer") for name in ("failed once", "failed twice", "failed never")]
    runs = {"once": 1, "twice": 2, "failed once": 1, "failed twice": 2}
    assert report.find_repeated(runs) == ["twice", "failed twice"]
    assert report.find_forgotten([*answered, *failed], runs) == ["never"]
