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
from tools.benchmarks.page.tables import join_words
from tools.benchmarks.records import OBJECTIVES, PAGE, RATIOS_CHART, SCALING_CHART, Record
from tools.dev.blocks import replace_block

TEMPLATE = Path(__file__).with_name("README.md.template")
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
    """Return the project's README, given its present text, with the objectives replaced.

    Raises:
        RecordError: The records overlap.
        MissingBlock: The README has no place for the objectives.
    """
    whole, halved = _find_runs(records)
    if whole.has_all_parts:
        origin = _describe_runs_origin(whole, halved)
        table = runs.verdicts(whole, halved, page=PAGE.as_posix())
    else:
        others = _without_objectives(records)
        origin = _describe_origin(others)
        table = objectives(_select_all(others), page=PAGE.as_posix())
    return replace_block(text, f"{table}\n\n{origin}", name="the objectives", source="tools/benchmarks/recorded/")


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
    dates = join_words(sorted({each.date for each in origins}))
    machines = " and ".join(sorted({f"{each.cores} cores ({each.cpu}) and Python {each.python}" for each in origins}))
    commits = list(dict.fromkeys(f"{each.commit:.8}" for each in origins))
    noun = "commit" if len(commits) == 1 else "commits"
    return (
        f"The results are from {source} {noun} {join_words(commits)}.\n"
        f"They were measured on {dates}, on one machine with {machines}."
    )


def _list_commands(records: Sequence[Record]) -> str:
    """Name the commands, and then what went wrong in any of them."""
    commands = ", ".join(f"`{each.command}`" for each in records)
    problems = [f"- `{each.command}`: {problem}" for each in records for problem in find_problems(each)]
    missing = benchmarks().keys() - {OBJECTIVES} - {each.name for each in records}
    problems += [f"- `tools/bench {name}`: **Not run**" for name in sorted(missing)]
    summary = "\n".join(problems) or "Each of them ran to its end."
    adjustments = "\n".join(f"- {note}" for note in find_adjustments({each.command: each for each in records}))
    return f"The commands were {commands}.\n\n{summary}\n\n{adjustments}".rstrip()
