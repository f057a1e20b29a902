"""How the availability benchmark schedules requests, and judges their answers."""

import json
from collections import Counter
from itertools import takewhile

import pytest

from tools.benchmarks.availability import report
from tools.benchmarks.availability.app import WORDS
from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.availability.load import CALLERS, RECOMMENDED, Caller, Request, schedule
from tools.benchmarks.availability.reply import BadAnswer, Reply
from tools.benchmarks.availability.report import Outcome
from tools.benchmarks.page.objectives import REQUESTS_MIN
from worker_agent.tasks.gateway.responses import encode_event

STREAM = next(each for each in CALLERS if each.name == "nginx-stream")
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


def test_a_full_run_has_each_callers_rate_and_enough_requests_for_the_objective() -> None:
    duration_s = 60 * len(FAULTS)
    requests = list(takewhile(lambda request: request.due_s < duration_s, schedule(CALLERS)))
    counts = Counter(each.caller for each in requests)
    assert counts == {caller: caller.rate_per_s * duration_s for caller in CALLERS}
    assert sum(counts[caller] for caller in RECOMMENDED) >= REQUESTS_MIN
    assert requests == sorted(requests, key=lambda request: request.due_s)
    assert len({each.id for each in requests}) == len(requests)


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
    client, stream = report.add_up([*outcomes, outcome(caller=CALLERS[0])])
    assert report.describe(stream) == "nginx-stream 3/4 bad (2 late, 1 status 502), delay 20.0 s"
    assert stream.lost_s == 3 / STREAM.rate_per_s
    assert report.describe(client) == "client 0/1 bad, delay 0.9 s"


def test_an_answered_request_must_have_run_once_and_a_failed_one_at_most_once() -> None:
    answered = [outcome("once"), outcome("twice"), outcome("never", elapsed_s=15)]
    failed = [outcome(name, error="no answer") for name in ("failed once", "failed twice", "failed never")]
    runs = {"once": 1, "twice": 2, "failed once": 1, "failed twice": 2}
    assert report.find_repeated(runs) == ["twice", "failed twice"]
    assert report.find_forgotten([*answered, *failed], runs) == ["never"]
