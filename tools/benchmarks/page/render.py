"""Fill the template with the tables. `tools/generate` writes the files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from string import Template

from tools.benchmarks.main import benchmarks
from tools.benchmarks.objectives.plan import Run
from tools.benchmarks.page import availability, charts, figures, overload, peers, runs, scaling
from tools.benchmarks.page.failures import failures
from tools.benchmarks.page.notes import find_adjustments, find_problems
from tools.benchmarks.page.objectives import objectives
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.records import FRONT_PAGE, OBJECTIVES, PAGE, RATIOS_CHART, SCALING_CHART, Record, RecordError

TEMPLATE = Path(__file__).with_name("README.md.template")
OBJECTIVES_START = "<!-- tools/generate writes the objectives from tools/benchmarks/recorded/. -->\n"
OBJECTIVES_END = "<!-- End of the objectives. -->\n"
RUNS_TEMPLATE = Path(__file__).with_name("runs.md.template")


def render_benchmarks(records: Sequence[Record]) -> dict[Path, str]:
    """Return the page and the charts, by their paths in the checkout. Raises RecordError."""
    others = _without_objectives(records)
    run = _select_all(others)
    page = Template(TEMPLATE.read_text(encoding="utf-8")).substitute(
        objectives=_show_objectives(records),
        fleets=figures.figure_table(scaling.fleets(run)),
        growth=scaling.growth(run),
        overload=overload.scenarios(run),
        overload_peer=peers.side_by_side(peers.overload(run)),
        availability=availability.callers(run),
        rises=scaling.rises(run),
        traces=scaling.traces(run),
        failures=failures(run),
        turns=peers.side_by_side(peers.turns(run)),
        tasks=peers.side_by_side(peers.tasks(run)),
        cron=peers.side_by_side(peers.cron(run)),
        coordination=peers.one_by_one([*peers.coordination(run), *peers.storage(run)]),
        model_calls=peers.one_by_one(peers.model_calls(run)),
        residents=peers.side_by_side(peers.residents(run)),
        voice=figures.figure_table(figures.voice(run)),
        optimizations=figures.figure_table(figures.optimizations(run)),
        operations=figures.figure_table(figures.operations(run)),
        commands=_list_commands(others),
    )
    return {
        PAGE: page,
        SCALING_CHART: charts.draw_scaling(run),
        RATIOS_CHART: charts.draw_ratios([*peers.against_the_best(run), *scaling.worst_traces(run)]),
    }


def render_front_page(records: Sequence[Record], text: str) -> str:
    """Return the project's README, given its present text, with the objectives replaced. Raises RecordError."""
    before, _, rest = text.partition(OBJECTIVES_START)
    _, end, after = rest.partition(OBJECTIVES_END)
    if not end:
        raise RecordError(f"{FRONT_PAGE} has no place for the objectives; add:\n{OBJECTIVES_START}{OBJECTIVES_END}")
    whole, halved = _find_runs(records)
    if whole.has_all_parts:
        origin = _describe_runs_origin(whole, halved)
        table = runs.verdicts(whole, halved, page=PAGE.as_posix())
    else:
        others = _without_objectives(records)
        origin = _describe_origin(others)
        table = objectives(_select_all(others), page=PAGE.as_posix())
    # Without the empty lines, some renderers would join the table and the comments.
    return f"{before}{OBJECTIVES_START}{origin}\n\n{table}\n\n{OBJECTIVES_END}{after}"


def _show_objectives(records: Sequence[Record]) -> str:
    """Take the verdicts from `tools/bench objectives` once its first run is whole, and else from the other records."""
    others = _without_objectives(records)
    whole, halved = _find_runs(records)
    if not whole.has_all_parts:
        return f"{objectives(_select_all(others))}\n\n{_describe_origin(others)}"
    text = Template(RUNS_TEMPLATE.read_text(encoding="utf-8")).substitute(
        verdicts=runs.verdicts(whole, halved),
        origin=_describe_runs_origin(whole, halved),
        details=runs.details([whole, halved]),
        others_origin=_describe_origin(others),
    )
    return text.rstrip()


def _find_runs(records: Sequence[Record]) -> tuple[Run, Run]:
    return Run.among(records, is_halved=False), Run.among(records, is_halved=True)


def _without_objectives(records: Sequence[Record]) -> list[Record]:
    return [each for each in records if each.name != OBJECTIVES]


def _select_all(records: Sequence[Record]) -> Selection:
    return Selection([result for record in records for result in record.results])


def _describe_runs_origin(whole: Run, halved: Run) -> str:
    return _describe_origin([*whole.records.values(), *halved.records.values()], source="`tools/bench objectives` at")


def _describe_origin(records: Sequence[Record], *, source: str = "one run of") -> str:
    if not records:
        return "No run has been recorded."
    origins = [each.origin for each in records]
    dates = " and ".join(sorted({each.date for each in origins}))
    machines = " and ".join(sorted({f"{each.cores} cores ({each.cpu}) and Python {each.python}" for each in origins}))
    commits = " and ".join(dict.fromkeys(f"commit {each.commit:.8}" for each in origins))
    return f"The results are from {source} {commits} on {dates}, on one machine with {machines}."


def _list_commands(records: Sequence[Record]) -> str:
    """Name the commands, and then what went wrong in any of them."""
    commands = ", ".join(f"`{each.command}`" for each in records)
    problems = [f"- `{each.command}`: {problem}" for each in records for problem in find_problems(each)]
    missing = benchmarks().keys() - {OBJECTIVES} - {each.name for each in records}
    problems += [f"- `tools/bench {name}`: **Not run**" for name in sorted(missing)]
    summary = "\n".join(problems) or "Each of them ran to its end."
    adjustments = "\n".join(f"- `{each.command}`: {note}" for each in records for note in find_adjustments(each))
    return f"The commands were {commands}.\n\n{summary}\n\n{adjustments}".rstrip()
