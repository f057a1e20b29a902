"""Measure clusters of several shapes with the turn of `overload`: 200 tokens at 50 a second, each for a new user.

The scenario `cost` offers a fixed rate. The scenario `capacity` is an emulation, in which a CPU quota stands for each
worker's machine. A result is the median of the runs.

- `emulated_capacity_per_s`: the highest rate, in steps of 10 %, at which 95 % of the offered turns began within 2 s
  and finished, and their delays did not grow.
- `emulated_growth`: that rate over the one of the series' smallest cluster, in the same run.
- `quota_used`: the share of their quotas that the workers used at that rate.

These are for one turn, at the fixed rate or the highest:

- `cpu_ms`: the CPU time of the whole cluster, with its periodic work. It is the sum of the next five.
- `shard_workers_cpu_ms`, `instances_cpu_ms`, `masters_cpu_ms`: that of the daemons' own processes.
- `gateways_cpu_ms`: that of the processes that serve the shard workers' ordinary ports.
- `handlers_cpu_ms`: that of all other processes that the workers and the stateless instances have started.
- `commits`: the records that primaries add to their shards' logs.
- `syncs`: those of the commit logs, on all copies. The later write-back to SQLite is left out.
- `replication_messages`: requests and responses between copies.
- `dispatcher_frames`, `instance_frames`: what each end of the dispatch streams sends, also within one worker.

`spin_ms` is the CPU time of a fixed piece of work, which shows the machine's speed. Standard error has each run's
results as they come, and a line in the format of `overload` for each rate that was offered.
"""

from __future__ import annotations

import gc
import statistics
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.growth.fleet import LOGS, Fleet, started_fleet
from tools.benchmarks.growth.probe import probe, warm_up
from tools.benchmarks.growth.quotas import cpu_groups
from tools.benchmarks.growth.search import Search, delay_growth, is_sustained
from tools.benchmarks.growth.shapes import BASELINES, CAPACITY_SHAPES, COST_SHAPES
from tools.benchmarks.overload.benchmark import MODEL
from tools.benchmarks.overload.cores import usable_cores
from tools.benchmarks.overload.report import Quantity
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.turn.systems import TurnError
from tools.dev.environment import ROOT
from tools.dev.models import api_server

OPTIONS = ("runs", "rate", "seconds", "src")
SCENARIOS = {"cost": COST_SHAPES, "capacity": CAPACITY_SHAPES}
SHAPES = COST_SHAPES | CAPACITY_SHAPES
COST_S = 20.0
PROBE_S = 10.0
WARM_UP_FACTOR = 1.3
"""A whole turn takes about this many times the quota of a short one in the warm-up. It only sets the first guess."""
CAPACITY = "emulated_capacity_per_s"

Metrics = dict[str, Quantity]


@dataclass(frozen=True, slots=True)
class Plan:
    """The options of `tools/bench`."""

    scenarios: Sequence[str] = tuple(SCENARIOS)
    shapes: Sequence[str] = tuple(SHAPES)
    runs: int = 3
    rate: float = 2
    seconds: float | None = None
    """For how long a rate is measured, if not for the scenario's default time."""
    src: Path = ROOT

    @property
    def chosen_shapes(self) -> list[str]:
        """Those of `shapes` that belong to one of the scenarios."""
        return [name for name in self.shapes if any(name in SCENARIOS[each] for each in self.scenarios)]


def run(emit: Emit, **options: Any) -> None:
    """Measure each shape once in each run, so that a change in the machine's speed affects them all."""
    plan = Plan(**options)
    _check(plan)
    raise_open_file_limit()
    gc.disable()  # A collection would pause every client at once. There is one before each probe.
    results: dict[str, list[Metrics]] = {name: [] for name in plan.chosen_shapes}
    with api_server(MODEL) as model_url:
        try:
            for number in range(1, plan.runs + 1):
                _measure_each_shape(results, plan, model_url, number=number)
        finally:  # A late failure must not lose the shapes before it.
            _emit_medians(emit, {name: runs for name, runs in results.items() if runs})


def _measure_each_shape(results: Mapping[str, list[Metrics]], plan: Plan, model_url: str, *, number: int) -> None:
    for name, runs in results.items():
        begun_s = time.monotonic()
        if name in COST_SHAPES:
            metrics = uvloop.run(_measure_cost(name, plan, model_url))
        else:
            metrics = uvloop.run(_measure_capacity(name, plan, model_url, earlier_runs=runs))
        runs.append(metrics)
        values = " ".join(f"{metric}={each.value:.4g}" for metric, each in metrics.items())
        print(f"{name} run {number} ({time.monotonic() - begun_s:.0f} s): {values}", file=sys.stderr)


def _emit_medians(emit: Emit, results: Mapping[str, Sequence[Metrics]]) -> None:
    for name, runs in results.items():
        for metric, first in runs[0].items():
            samples = [each[metric].value for each in runs]
            emit(OURS, metric, statistics.median(samples), first.unit, {"shape": name}, samples)
    for name, baseline in BASELINES.items():
        if name in results and baseline in results:
            pairs = zip(results[name], results[baseline], strict=False)
            ratios = [large[CAPACITY].value / small[CAPACITY].value for large, small in pairs]
            emit(OURS, "emulated_growth", statistics.median(ratios), "times", {"shape": name}, ratios)


def _check(plan: Plan) -> None:
    if not plan.chosen_shapes:
        sys.exit(f"tools/bench: none of these shapes belongs to {','.join(plan.scenarios)}; omit --scenarios")
    if not (plan.src / "worker_agent").is_dir():  # Python would silently import the installed code.
        sys.exit(f"tools/bench: --src {plan.src} has no worker_agent; name the root of a checkout")
    if plan.runs <= 0 or plan.rate <= 0 or (plan.seconds is not None and plan.seconds <= 0):
        sys.exit("tools/bench: --runs, --rate and --seconds must be positive")
    if any(name in CAPACITY_SHAPES for name in plan.chosen_shapes):
        _check_quotas()


def _check_quotas() -> None:
    if len(usable_cores()) < 2:
        sys.exit("tools/bench: the scenario capacity needs Linux and two cores; use --scenarios cost")
    try:
        with cpu_groups(1):
            pass
    except OSError as error:
        sys.exit(f"tools/bench: cannot set a CPU quota ({error}); run as root on the host, or use --scenarios cost")


async def _measure_cost(name: str, plan: Plan, model_url: str) -> Metrics:
    async with started_fleet(SHAPES[name], source=plan.src.resolve(), model_url=model_url) as fleet:
        await warm_up(fleet)
        process_ids = " ".join(str(each.pid) for each in fleet.workers)
        print(f"  {name} is warm; its shard workers are the processes {process_ids}", file=sys.stderr)
        found = await probe(fleet, rate_per_s=plan.rate, seconds=plan.seconds or COST_S)
    print(f"  {name} at {plan.rate:g}/s: {found.report.describe()}", file=sys.stderr)
    if not found.cost or not all(turn.is_answered for turn in found.report.turns):
        raise TurnError(f"{name} did not keep up with {plan.rate:g} turns a second; lower --rate, or see {LOGS}")
    return {**found.cost.metrics(), "spin_ms": Quantity(found.report.spin_ms, "ms")}


async def _measure_capacity(name: str, plan: Plan, model_url: str, *, earlier_runs: Sequence[Metrics]) -> Metrics:
    shape = SHAPES[name]
    assert shape.quota_cores
    cores = shape.workers * shape.quota_cores
    with cpu_groups(shape.workers) as groups:
        async with started_fleet(shape, source=plan.src.resolve(), model_url=model_url) as fleet:
            for group, worker in zip(groups, fleet.workers, strict=True):
                group.add(worker)
            warm = await warm_up(fleet)
            if earlier_runs:
                guess_per_s = statistics.median(each[CAPACITY].value for each in earlier_runs)
            elif warm.cost:
                guess_per_s = cores / (WARM_UP_FACTOR * warm.cost.whole_workers_cpu_s)
            else:
                guess_per_s = cores  # The machine is too slow even for the warm-up. Allow a second for a turn.
            for group in groups:
                group.limit(shape.quota_cores)
            return await _search(name, fleet, Search(guess_per_s), cores=cores, seconds=plan.seconds or PROBE_S)


async def _search(name: str, fleet: Fleet, search: Search, *, cores: float, seconds: float) -> Metrics:
    best: Metrics = {}
    while not search.is_done:
        rate_per_s = search.rate_per_s
        found = await probe(fleet, rate_per_s=rate_per_s, seconds=seconds)
        was_sustained = False
        verdict = "abandoned"
        if found.cost:
            was_sustained = is_sustained(found.turns)
            used_share = rate_per_s * found.cost.whole_workers_cpu_s / cores
            verdict = "sustained" if was_sustained else "not sustained"
            verdict += f" quota_used={used_share:.2f} delay_growth={delay_growth(found.turns):.3f}"
            if was_sustained:
                best = {
                    CAPACITY: Quantity(rate_per_s, "1/s"),
                    "quota_used": Quantity(used_share, "share"),
                    **found.cost.metrics(),
                    "spin_ms": Quantity(found.report.spin_ms, "ms"),
                }
        print(f"  {name} at {rate_per_s:.2f}/s: {verdict} | {found.report.describe()}", file=sys.stderr)
        search.observe(was_sustained=was_sustained)
    return best
