"""Judge the requests. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from tools.benchmarks.availability.load import RECOMMENDED, Caller, Load, Request

LIMIT_S = 10


@dataclass(frozen=True, slots=True)
class Outcome:
    """What became of a request."""

    request: Request
    elapsed_s: float
    """From when it was due until its answer was whole, it failed, or its caller gave up."""
    error: str = ""
    """Empty if it was answered, however late."""

    @property
    def problem(self) -> str:
        """Why the request is bad; empty if it is good."""
        if self.error:
            return self.error
        return "late" if self.elapsed_s > LIMIT_S else ""


@dataclass(frozen=True, slots=True)
class Cost:
    """What one fault cost one caller."""

    caller: Caller
    rate_per_s: float
    requests: int
    problems: Counter[str]
    delay_s_max: float

    @property
    def lost_s(self) -> float:
        """The bad requests, as seconds of the caller's traffic."""
        return self.problems.total() / self.rate_per_s


def add_up(outcomes: Sequence[Outcome], load: Load) -> list[Cost]:
    """Return the cost for each caller that has sent anything."""
    costs = []
    for caller in load.callers:
        own = [each for each in outcomes if each.request.caller == caller]
        if not own:
            continue
        problems = Counter(each.problem for each in own if each.problem)
        delay_s_max = max(each.elapsed_s for each in own) - caller.work_s
        rate_per_s = load.rate_of(caller)
        costs.append(Cost(caller, rate_per_s=rate_per_s, requests=len(own), problems=problems, delay_s_max=delay_s_max))
    return costs


def judged(outcomes: Sequence[Outcome]) -> list[Outcome]:
    """Return the outcomes of the callers that the objective counts."""
    return [each for each in outcomes if each.request.caller in RECOMMENDED]


def describe(cost: Cost) -> str:
    """Return a text such as "nginx 3/240 bad (2 late, 1 status 502), delay 20.1 s"."""
    reasons = ", ".join(f"{count} {problem}" for problem, count in cost.problems.most_common())
    bad = f"{cost.problems.total()}/{cost.requests} bad"
    if reasons:
        bad += f" ({reasons})"
    return f"{cost.caller.name} {bad}, delay {cost.delay_s_max:.1f} s"


def find_repeated(runs: Mapping[str, int]) -> list[str]:
    """Return the requests that ran more than once, given how often each one ran."""
    return [request_id for request_id, count in runs.items() if count > 1]


def find_forgotten(outcomes: Sequence[Outcome], runs: Mapping[str, int]) -> list[str]:
    """Return the requests that were answered, but have left no trace. One that failed may or may not have run."""
    return [each.request.id for each in outcomes if not each.error and each.request.id not in runs]
