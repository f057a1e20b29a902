"""Measure clusters of several shapes with the turn of `overload`: 200 tokens at 50 a second, each for a new user.

The scenario `cost` offers a fixed rate. A result is the median of the runs. These are for one turn:

- `cpu_ms`: the CPU time of the whole cluster, with its periodic work. It is the sum of the next four.
- `shard_workers_cpu_ms`, `instances_cpu_ms`, `masters_cpu_ms`: that of the daemons' own processes.
- `handlers_cpu_ms`: that of all processes that the workers and the stateless instances have started.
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
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.growth.fleet import LOGS, started_fleet
from tools.benchmarks.growth.probe import probe, warm_up
from tools.benchmarks.growth.shapes import COST_SHAPES
from tools.benchmarks.overload.benchmark import MODEL
from tools.benchmarks.overload.report import Quantity
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.turn.systems import TurnError
from tools.dev.environment import ROOT
from tools.dev.models import api_server

OPTIONS = ("runs", "rate", "seconds", "src")
SCENARIOS = {"cost": COST_SHAPES}
SHAPES = COST_SHAPES
COST_S = 20.0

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
        for number in range(1, plan.runs + 1):
            for name, runs in results.items():
                begun_s = time.monotonic()
                metrics = uvloop.run(_measure_cost(name, plan, model_url))
                runs.append(metrics)
                values = " ".join(f"{metric}={each.value:.4g}" for metric, each in metrics.items())
                print(f"{name} run {number} ({time.monotonic() - begun_s:.0f} s): {values}", file=sys.stderr)
    for name, runs in results.items():
        for metric, first in runs[0].items():
            samples = [each[metric].value for each in runs]
            emit(OURS, metric, statistics.median(samples), first.unit, {"shape": name}, samples)


def _check(plan: Plan) -> None:
    if not plan.chosen_shapes:
        sys.exit(f"tools/bench: none of these shapes belongs to {','.join(plan.scenarios)}; omit --scenarios")
    if not (plan.src / "worker_agent").is_dir():  # Python would silently import the installed code.
        sys.exit(f"tools/bench: --src {plan.src} has no worker_agent; name the root of a checkout")
    if plan.runs <= 0 or plan.rate <= 0 or (plan.seconds is not None and plan.seconds <= 0):
        sys.exit("tools/bench: --runs, --rate and --seconds must be positive")


async def _measure_cost(name: str, plan: Plan, model_url: str) -> Metrics:
    async with started_fleet(SHAPES[name], source=plan.src.resolve(), model_url=model_url) as fleet:
        await warm_up(fleet)
        process_ids = " ".join(str(each.pid) for each in fleet.workers)
        print(f"  {name} is warm; its shard workers are the processes {process_ids}", file=sys.stderr)
        found = await probe(fleet, rate_per_s=plan.rate, seconds=plan.seconds or COST_S)
    print(f"  {name} at {plan.rate:g}/s: {found.report.describe()}", file=sys.stderr)
    if not all(turn.is_answered for turn in found.report.turns):
        raise TurnError(f"{name} did not answer every turn at {plan.rate:g} a second; lower --rate, or see {LOGS}")
    return {**found.cost.metrics(), "spin_ms": Quantity(found.report.spin_ms, "ms")}
