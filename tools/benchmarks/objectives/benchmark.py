"""Give the verdicts on all five objectives. It needs Linux, root, two cores and 16 GiB.

Each part (plan.py) runs `overload`, `fleet`, `scaling` or `availability` at the least size that a verdict needs, and
has that benchmark's metrics. With `--record`, a part is saved as it ends, and `--resume` runs those that have not.
"""

from __future__ import annotations

import sys
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path

from tools.benchmarks import records
from tools.benchmarks.availability import benchmark as availability
from tools.benchmarks.availability.load import REQUESTS_MIN
from tools.benchmarks.availability.plan import Plan
from tools.benchmarks.fleet import benchmark as fleet
from tools.benchmarks.host.slowdown import half_taken
from tools.benchmarks.host.speed import Repeats
from tools.benchmarks.objectives import plan
from tools.benchmarks.objectives.plan import PARTS as PARTS
from tools.benchmarks.objectives.plan import Run
from tools.benchmarks.overload import benchmark as overload
from tools.benchmarks.overload.cores import usable_cores
from tools.benchmarks.page.objectives import instances_target
from tools.benchmarks.page.overload import ORDINARY_PORT, WITH_CRITICAL_WORK
from tools.benchmarks.records import OBJECTIVES, Origin, Record
from tools.benchmarks.result import OURS, Emit, Params, Result
from tools.benchmarks.scaling import benchmark as scaling
from tools.benchmarks.scaling import summary
from tools.benchmarks.scaling.limited_pool import can_limit_cpu

SCENARIO_S = 50
"""Half as long as in `overload`, so P0 calls come twice as often."""
SETTLED_S = 180
"""About a thousand requests, of which ten may be late."""
RISES_S = {
    "chat": summary.RISING.end_s,
    "chat-10": summary.SETTLED.start_s + SETTLED_S,
    "compute": summary.SETTLED.start_s + SETTLED_S,
}


@dataclass(frozen=True, slots=True)
class Request:
    """What `tools/bench objectives` was asked for."""

    root: Path
    parts: Sequence[str] = ()
    """By default, all."""
    is_halved: bool = False
    is_quick: bool = False
    resumes: bool = False
    origin: Origin | None = None
    """None if nothing is recorded."""


def check_machine() -> None:
    """Raise SystemExit now, rather than when a part begins an hour later."""
    if len(usable_cores()) < 2 or not can_limit_cpu() or not availability.is_supported():
        sys.exit("tools/bench: the objectives need Linux, two cores, root, cgroups and iproute2")


def run(request: Request, on_result: Callable[[Result], None]) -> Run:
    """Run the parts, and return them with those that were recorded before. A part that fails does not end the run."""
    ended = dict(_begin(request).records)
    names = [name for name in PARTS if name in (request.parts or PARTS)]
    if request.resumes:
        names = [name for name in names if name in Run(request.is_halved, ended).unfinished()]

    for name in names:
        print(f"objectives: {name} begins, and takes about {PARTS[name].budget_minutes} minutes", file=sys.stderr)
        repeats_s = 0 if request.is_quick else plan.spare_s(_durations_s(ended, apart_from=name))
        ended[name] = _run_part(name, request, Repeats(repeats_s), on_result)
    return Run(request.is_halved, ended)


def _durations_s(ended: Mapping[str, Record], *, apart_from: str) -> dict[str, float]:
    return {name: each.duration_s for name, each in ended.items() if each.is_complete and name != apart_from}


def _begin(request: Request) -> Run:
    """Return the recorded parts that belong to this run."""
    if not request.origin:
        return Run(request.is_halved, {})
    if not request.parts and not request.resumes:  # If this run is cut off, the last one's parts must not complete it.
        for name in PARTS:
            (request.root / plan.path_of(name, is_halved=request.is_halved)).unlink(missing_ok=True)
    return Run.among(records.load_objectives(request.root), is_halved=request.is_halved)


def _run_part(name: str, request: Request, repeats: Repeats, on_result: Callable[[Result], None]) -> Record:
    results: list[Result] = []

    def emit(system: str, metric: str, value: float, unit: str, params: Params, samples: Sequence[float] = ()) -> None:
        results.append(Result(PARTS[name].benchmark, system, metric, value, unit, params, samples))
        on_result(results[-1])

    begun_s = time.monotonic()
    is_complete = False
    try:
        with half_taken(emit) if request.is_halved else nullcontext():
            measure(name, emit, request, repeats)
        is_complete = True
    except Exception:
        traceback.print_exc()
        print(f"objectives: {name} has failed; the other parts go on", file=sys.stderr)
    finally:  # Also after Ctrl-C, because the results so far may have taken hours.
        record = Record(
            name=OBJECTIVES,
            arguments=plan.arguments_of(name, is_halved=request.is_halved),
            origin=request.origin or records.UNRECORDED,
            duration_s=round(time.monotonic() - begun_s),
            is_complete=is_complete,
            results=results,
        )
        if request.origin:
            records.save(record, request.root / plan.path_of(name, is_halved=request.is_halved))
    return record


def measure(name: str, emit: Emit, request: Request, repeats: Repeats) -> None:
    """Run one part."""
    if name == "overload":
        _measure_overload(emit, request, repeats)
    elif name == "fleet":
        _measure_fleet(emit, request, repeats)
    elif name == "availability":
        _measure_availability(emit, request, repeats)
    else:
        duration_s = summary.QUICK_S if request.is_quick else RISES_S[name]
        scaling.measure_rise(emit, name, duration_s=duration_s, repeats=repeats)


def _measure_overload(emit: Emit, request: Request, repeats: Repeats) -> None:
    options = {"systems": [OURS], "p0_per_s": overload.P0_CALLS / SCENARIO_S, "repeats": repeats}
    if request.is_quick:
        overload.run_quick(emit, **options)
    else:
        scenarios = [name for name in overload.SCENARIOS if name in (*WITH_CRITICAL_WORK, ORDINARY_PORT)]
        overload.run(emit, scenarios=scenarios, seconds=SCENARIO_S, **options)


def _measure_fleet(emit: Emit, request: Request, repeats: Repeats) -> None:
    for attempt in repeats.attempts(emit, OURS, {"phase": "all phases"}):
        if request.is_quick:
            fleet.run_quick(attempt)
        else:
            fleet.run(attempt, instances=instances_target(is_halved=request.is_halved))


def _measure_availability(emit: Emit, request: Request, repeats: Repeats) -> None:
    campaign = Plan(
        scenarios=("kill-worker", "busy") if request.is_quick else availability.SCENARIOS,
        interval_s_max=0 if request.is_quick else availability.INTERVAL_S,
        requests_min=0 if request.is_quick else REQUESTS_MIN,
        repeats_s=repeats.time_s,
        has_all_callers=False,
    )
    availability.run_plan(emit, campaign)
