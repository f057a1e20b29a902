"""Measure each feature through each of its interfaces, at a usual size and at ten times it.

- `cpu_ms`: the CPU time of one use, in the caller, in the worker with its gateway and handlers, and in the master.
- `ratio`: their sum at ten times the size, over that at the usual size.
- `stall_ms`: the longest stall of the worker's event loop, at either size. See watched_worker.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from operator import attrgetter
from pathlib import Path
from tempfile import TemporaryDirectory

from tools.benchmarks.result import OURS, Emit, Result
from tools.benchmarks.sweep.feature import Feature
from tools.benchmarks.sweep.features import FEATURES
from tools.benchmarks.sweep.interfaces import Site, interfaces_of, open_site
from tools.benchmarks.sweep.meter import Cost

SCENARIOS = tuple(dict.fromkeys(feature.name for feature in FEATURES))
FACTOR = 10
RATIO_MAX = 12
STALL_MS_MAX = 100
IDLE_S = 3.0
READING_S = 0.15
"""What only reads is repeated for this long."""
USUAL_RUNS = 3
"""Anything else is short at its usual size, so that takes the median of these runs."""
PARTS = ("caller", "worker", "master")
SIZES = ("usual", "tenfold")


def run(emit: Emit, scenarios: Sequence[str] = SCENARIOS, *, is_quick: bool = False) -> None:
    """Measure the features with these names."""
    with TemporaryDirectory(prefix="coordinator-bench-") as directory, open_site(Path(directory)) as site:
        site.meter.calibrate(IDLE_S)
        for feature in FEATURES:
            if feature.name in scenarios:
                measure(emit, site, feature, is_quick=is_quick)


def run_quick(emit: Emit, scenarios: Sequence[str] = SCENARIOS) -> None:
    """Measure once, at a tenth of the sizes."""
    run(emit, scenarios, is_quick=True)


def measure(emit: Emit, site: Site, feature: Feature, *, is_quick: bool = False) -> None:
    """Emit a feature's results. Sizes only rise, because some data cannot be taken away."""
    size = max(1, feature.size // FACTOR) if is_quick else feature.size
    runs = 1 if is_quick or feature.only_reads else USUAL_RUNS
    interfaces = interfaces_of(feature)
    warm_up(site, feature)
    usual = {each: _median_cost(site, feature, interface=each, size=size, runs=runs) for each in interfaces}
    for interface in interfaces:
        tenfold = _median_cost(site, feature, interface=interface, size=FACTOR * size, runs=1)
        params = {"feature": feature.name, "interface": interface, "size": f"{size:,} {feature.unit}"}
        for label, cost in zip(SIZES, (usual[interface], tenfold), strict=True):
            for part in PARTS:
                emit(OURS, "cpu_ms", getattr(cost, f"{part}_ms"), "ms", {**params, "at": label, "of": part})
        emit(OURS, "ratio", tenfold.cpu_ms / usual[interface].cpu_ms, "times", params)
        emit(OURS, "stall_ms", max(usual[interface].stall_ms, tenfold.stall_ms), "ms", params)


def warm_up(site: Site, feature: Feature) -> None:
    """Use a feature at size 1 through each interface, so that no measurement includes its imports."""
    for interface in interfaces_of(feature):
        with site.using(feature, interface, site.prepare(feature, 1)) as use:
            use()


def _median_cost(site: Site, feature: Feature, *, interface: str, size: int, runs: int) -> Cost:
    costs = []
    for _ in range(runs):
        with site.using(feature, interface, site.prepare(feature, size)) as use:
            costs.append(site.meter.measure(use, READING_S if feature.only_reads else 0))
    median = sorted(costs, key=attrgetter("cpu_ms"))[runs // 2]
    return median._replace(stall_ms=max(cost.stall_ms for cost in costs))


def table(results: Sequence[Result]) -> list[str]:
    """Format a row for each feature and interface. The one that is furthest from a target comes first."""
    rows: dict[tuple[object, ...], dict[str, float]] = defaultdict(dict)
    for result in results:
        params = result.params
        column = f"{params['at']} {params['of']}" if result.metric == "cpu_ms" else result.metric
        rows[params["feature"], params["interface"], params["size"]][column] = result.value

    def share_of_target(row: dict[str, float]) -> float:
        return max(row["ratio"] / RATIO_MAX, row["stall_ms"] / STALL_MS_MAX)

    columns = [f"{size} {part}" for size in SIZES for part in PARTS]
    parts = "".join(f"{part:>8}" for part in 2 * PARTS)
    lines = [
        f"{'':48}{'CPU ms, usual size':>24}{'CPU ms, ten times':>24}",
        f"{'feature':20}{'interface':10}{'usual size':18}{parts}{'ratio':>7}{'stall ms':>10}",
    ]
    for (feature, interface, size), row in sorted(rows.items(), key=lambda item: -share_of_target(item[1])):
        times = "".join(f"{row[column]:8.1f}" for column in columns)
        verdict = "  missed" if share_of_target(row) > 1 else ""
        lines.append(f"{feature:20}{interface:10}{size:18}{times}{row['ratio']:7.1f}{row['stall_ms']:10.0f}{verdict}")
    met = sum(share_of_target(row) <= 1 for row in rows.values())
    targets = f"a ratio of at most {RATIO_MAX}, and no stall over {STALL_MS_MAX} ms"
    return [*lines, "", f"{met} of {len(rows)} meet both targets: {targets}."]
