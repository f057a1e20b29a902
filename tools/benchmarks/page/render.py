"""Fill the template with the tables. `tools/generate` writes the files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from string import Template

from tools.benchmarks.main import benchmarks
from tools.benchmarks.page import availability, charts, figures, overload, peers, scaling
from tools.benchmarks.page.failures import failures
from tools.benchmarks.page.objectives import objectives
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.records import FRONT_PAGE, PAGE, RATIOS_CHART, SCALING_CHART, Record, RecordError

TEMPLATE = Path(__file__).with_name("README.md.template")
OBJECTIVES_START = "<!-- tools/generate writes the objectives from tools/benchmarks/recorded/. -->\n"
OBJECTIVES_END = "<!-- End of the objectives. -->\n"
FAILURE_METRICS = ("failed", "incomplete", "not_completed")


def render_benchmarks(records: Sequence[Record]) -> dict[Path, str]:
    """Return the page and the charts, by their paths in the checkout. Raises RecordError."""
    run = _select_all(records)
    page = Template(TEMPLATE.read_text(encoding="utf-8")).substitute(
        origin=_describe_origin(records),
        objectives=objectives(run),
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
        commands=_list_commands(records),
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
    table = objectives(_select_all(records), page=PAGE.as_posix())
    # Without the empty lines, some renderers would join the table and the comments.
    return f"{before}{OBJECTIVES_START}{_describe_origin(records)}\n\n{table}\n\n{OBJECTIVES_END}{after}"


def _select_all(records: Sequence[Record]) -> Selection:
    return Selection([result for record in records for result in record.results])


def _describe_origin(records: Sequence[Record]) -> str:
    if not records:
        return "No run has been recorded."
    origins = [each.origin for each in records]
    dates = " and ".join(sorted({each.date for each in origins}))
    machines = " and ".join(sorted({f"{each.cores} cores ({each.cpu}) and Python {each.python}" for each in origins}))
    return f"The results are from one run of commit {origins[0].commit:.8} on {dates}, on one machine with {machines}."


def _list_commands(records: Sequence[Record]) -> str:
    """Name the commands, and then what went wrong in any of them."""
    commands = ", ".join(f"`{each.command}`" for each in records)
    problems = [f"- `{each.command}`: {problem}" for each in records for problem in _find_problems(each)]
    missing = benchmarks().keys() - {each.name for each in records}
    problems += [f"- `tools/bench {name}`: **Not run**" for name in sorted(missing)]
    summary = "\n".join(problems) or "Each of them ran to its end."
    return f"The commands were {commands}.\n\n{summary}"


def _find_problems(record: Record) -> list[str]:
    """Name the cases that failed, which the tables may not show."""
    problems = [] if record.is_complete else ["**Ended early**"]
    for result in record.results:
        if (result.metric in FAILURE_METRICS and result.value) or result.params.get("outcome") == "FAILED":
            case = ", ".join(f"{name}: {value}" for name, value in result.params.items())
            problems.append(f"**`{result.metric}`** for {result.system} ({case})")
    return problems
