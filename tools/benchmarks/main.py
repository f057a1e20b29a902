"""`tools/bench NAME [--json]`: runs one benchmark and prints its results, as a table for people or as JSON lines."""

from __future__ import annotations

import argparse
import importlib
import json
import pkgutil
import signal
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from pathlib import Path

from tools.benchmarks import records
from tools.benchmarks.host.slowdown import half_taken
from tools.benchmarks.objectives.plan import PARTS
from tools.benchmarks.result import OURS, Params, Result
from tools.dev.environment import ROOT

PART_OPTIONS = ("topology", "systems", "scenarios", "shapes")
"""These choose a part of a benchmark, which has a record of its own. So does --trace."""
SIZE_OPTIONS = ("capacity", "runs", "rate", "seconds", "instances")
HALVED_BENCHMARKS = ("availability", "fleet", "objectives", "overload", "scaling")


def benchmarks() -> dict[str, str]:
    """Map each benchmark's name to its module.

    A package keeps its benchmark out of `__init__`, so that the processes of peers do not import our code.
    """
    return {
        each.name: f"tools.benchmarks.{each.name}{'.benchmark' if each.ispkg else ''}"
        for each in pkgutil.iter_modules([str(Path(__file__).parent)])
        if each.name not in ("host", "main", "page", "records", "result")
    }


def main(arguments: list[str]) -> int:
    """Run a benchmark. Return 0 on success, 1 if a part of the objectives fails, 2 on a usage error."""
    modules = benchmarks()
    parser = argparse.ArgumentParser(prog="tools/bench", description=__doc__)
    parser.add_argument("name", nargs="?", metavar="NAME", help=f"one of: {', '.join(modules)}")
    parser.add_argument("--json", action="store_true", help="one JSON object per line, as results come")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--quick", action="store_true", help="a short version, where NAME has one: to see that it runs")
    length.add_argument("--full", action="store_true", help="the full size, which can take more than five minutes")
    parser.add_argument("--record", action="store_true", help="save the results; tools/generate then writes the page")
    parser.add_argument("--trace", type=Path, metavar="PATH", help="a CSV trace of the load (tasks, quota, scaling)")
    parser.add_argument("--systems", metavar="A,B", help="only these systems (overload, stream, turn, waits)")
    parser.add_argument(
        "--scenarios",
        metavar="A,B",
        help="only these scenarios (availability, growth, overload, scaling, state, stream), or features (sweep)",
    )
    parser.add_argument("--seconds", type=float, help="the length of each scenario (availability, growth, overload)")
    parser.add_argument("--rate", type=float, help="a fixed load a second (availability; growth's cost, default: 2)")
    parser.add_argument("--instances", type=int, metavar="N", help="the size of the fleet (fleet; default: 100)")
    parser.add_argument(
        "--half-cpu", action="store_true", help=f"take half of the CPU time away ({', '.join(HALVED_BENCHMARKS)})"
    )
    objectives = parser.add_argument_group("options of objectives")
    objectives.add_argument("--parts", metavar="A,B", help=f"only these: {', '.join(PARTS)}")
    objectives.add_argument("--resume", action="store_true", help="with --record: only the parts that have not ended")
    overload = parser.add_argument_group("options of overload")
    overload.add_argument("--topology", help="one-worker (default), three-workers, one-instance or two-instances")
    overload.add_argument("--capacity", type=float, metavar="C", help="turns a second; skips the search and the peer")
    growth = parser.add_argument_group("options of growth")
    growth.add_argument("--shapes", metavar="A,B", help="only these clusters, such as 3x4 or one-copy-2")
    growth.add_argument("--runs", type=int, help="how often each shape is measured (default: 3)")
    both = parser.add_argument_group("options of growth and overload")
    both.add_argument("--src", type=Path, metavar="CHECKOUT", help="run the server from another checkout")
    options = parser.parse_args(arguments)
    if options.name is None:
        print("\n".join(modules))
        return 0
    if options.name not in modules:
        print(f"tools/bench: there is no benchmark {options.name!r}; there are: {', '.join(modules)}", file=sys.stderr)
        return 2
    if problem := _find_conflict(options):
        parser.error(problem)
    try:
        origin = records.find_origin(ROOT) if options.record else None
    except records.RecordError as error:
        print(f"tools/bench: {error}", file=sys.stderr)
        return 2
    results: list[Result] = []

    def print_json(result: Result) -> None:
        if options.json:
            print(json.dumps(result.as_json()), flush=True)

    def emit(system: str, metric: str, value: float, unit: str, params: Params, samples: Sequence[float] = ()) -> None:
        result = Result(options.name, system, metric, value, unit, params, samples)
        results.append(result)
        print_json(result)

    # Unwind the stack on SIGTERM as on Ctrl-C, so that benchmarks stop the daemons they started.
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
    begun_s = time.perf_counter()
    module = importlib.import_module(modules[options.name])
    selection = {}
    for option in ("systems", "scenarios", "shapes", "parts"):
        chosen = getattr(options, option)
        if not chosen:
            continue
        selection[option] = chosen.split(",")
        offered = getattr(module, option.upper(), ())
        if not offered:
            parser.error(f"the {options.name} benchmark does not take --{option}")
        if not set(selection[option]) <= set(offered):
            parser.error(f"--{option} takes some of: {','.join(offered)}")
    for option in ("topology", "capacity", "runs", "rate", "seconds", "instances", "src"):
        if getattr(options, option) is None:
            continue
        if option not in getattr(module, "OPTIONS", ()):
            parser.error(f"the {options.name} benchmark does not take --{option}")
        selection[option] = getattr(options, option)
    if options.trace and not hasattr(module, "run_trace"):
        parser.error(f"the {options.name} benchmark does not take --trace")
    if options.name == records.OBJECTIVES:
        return _run_objectives(options, selection.get("parts", ()), origin, print_json)
    is_complete = False
    try:
        with half_taken(emit) if options.half_cpu else nullcontext():
            if options.trace:
                module.run_trace(emit, options.trace)
            else:
                # `run` is the full size. A benchmark for which that takes over five minutes also has `run_default`.
                entry = "run" if options.full else "run_quick" if options.quick else "run_default"
                getattr(module, entry, module.run)(emit, **selection)
        is_complete = True
    finally:
        if origin:
            record = records.Record(
                name=options.name,
                arguments=_recorded_arguments(options),
                origin=origin,
                duration_s=round(time.perf_counter() - begun_s),
                is_complete=is_complete,
                results=results,
            )
            records.save(record, _record_path(options))
    if not options.json:
        print("\n".join(getattr(module, "table", table)(results)))
        print(f"\n{options.name}: {len(results)} results in {time.perf_counter() - begun_s:.0f} s")
    return 0


def _find_conflict(options: argparse.Namespace) -> str:
    """Return why these options do not go together, or ""."""
    is_objectives = options.name == records.OBJECTIVES
    if options.record and options.src:
        return "a record names this checkout's commit; omit --src or --record"
    if options.half_cpu and options.name not in HALVED_BENCHMARKS:
        return f"the {options.name} benchmark does not take --half-cpu"
    if options.half_cpu and options.record and not is_objectives:
        return "only the objectives are recorded with half of the CPU time; omit --half-cpu or --record"
    if options.resume and not (is_objectives and options.record):
        return "--resume continues a recorded run; use `tools/bench objectives --record --resume`"
    if options.quick and options.record and is_objectives:
        return "a quick run cannot meet an objective; omit --quick or --record"
    return ""


def _run_objectives(
    options: argparse.Namespace,
    parts: Sequence[str],
    origin: records.Origin | None,
    on_result: Callable[[Result], None],
) -> int:
    """Print the verdicts, and return 1 if a part has failed to reach its end."""
    from tools.benchmarks.objectives import benchmark
    from tools.benchmarks.page.runs import describe_run

    benchmark.check_machine()
    request = benchmark.Request(
        root=ROOT,
        parts=parts,
        is_halved=options.half_cpu,
        is_quick=options.quick,
        resumes=options.resume,
        origin=origin,
    )
    run = benchmark.run(request, on_result)
    print(describe_run(run), file=sys.stderr if options.json else sys.stdout)
    return 1 if set(run.unfinished()) & set(parts or PARTS) else 0


def _recorded_arguments(options: argparse.Namespace) -> list[str]:
    """Return the arguments that affect the results, without this machine's directories."""
    arguments = [f"--{flag}" for flag in ("quick", "full") if getattr(options, flag)]
    for option in (*PART_OPTIONS, *SIZE_OPTIONS):
        if (value := getattr(options, option)) is not None:
            arguments += [f"--{option}", str(value)]
    if options.trace:
        arguments += ["--trace", options.trace.name]
    return arguments


def _record_path(options: argparse.Namespace) -> Path:
    parts = [options.name, *(getattr(options, option) for option in PART_OPTIONS)]
    if options.trace:
        parts.append(options.trace.stem)
    stem = "-".join(filter(None, parts)).replace(",", "-")
    return ROOT / records.RECORDED / f"{stem}.json"


def table(results: Sequence[Result]) -> list[str]:
    """Format one block per metric, one row per case and one column per system, with each peer's ratio to ours."""
    systems = sorted({result.system for result in results}, key=lambda system: (system != OURS, system))
    rows: dict[tuple[str, str], dict[str, Result]] = {}
    for result in results:
        case = ", ".join(
            f"{value:,} {name}" if isinstance(value, int) else f"{value}" for name, value in result.params.items()
        )
        rows.setdefault((f"{result.metric} ({result.unit})", case), {})[result.system] = result
    columns = [system for system in systems for system in ((system,) if system == OURS else (system, "/ours"))]
    width = max([len(case) for _, case in rows], default=0)
    lines: list[str] = []
    heading = ""
    for (metric, case), by_system in sorted(rows.items(), key=lambda row: row[0][0]):
        if metric != heading:
            cells = "".join(name.rjust(_width(name)) for name in columns)
            lines += [*([""] if lines else []), metric.ljust(width + 2) + cells]
            heading = metric
        cells = "".join(
            cell.rjust(_width(name)) for name, cell in zip(columns, _cells(systems, by_system), strict=True)
        )
        lines.append(("  " + case.ljust(width) + cells).rstrip())
    return lines


def _width(column: str) -> int:
    return 8 if column == "/ours" else max(12, len(column) + 2)


def _cells(systems: Sequence[str], by_system: dict[str, Result]) -> list[str]:
    """Format one row's values, following each peer's value with its ratio to ours."""
    ours = by_system.get(OURS)
    cells = []
    for system in systems:
        found = by_system.get(system)
        cells.append("" if found is None else format_value(found.value))
        if system != OURS:
            cells.append("" if found is None or ours is None or not ours.value else f"{found.value / ours.value:.2f}")
    return cells


def format_value(value: float) -> str:
    """Format a value with four significant digits, or with thousands separators from 10,000 up."""
    if abs(value) >= 10_000:
        return f"{value:,.0f}"
    return f"{value:.4g}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
