"""Fill the template with the tables. `tools/generate` writes the files."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from string import Template

from tools.benchmarks.main import benchmarks
from tools.benchmarks.page import availability, charts, fleet, peers, scaling, targets
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.page.tables import cell, figure_table, table
from tools.benchmarks.records import PAGE, RATIOS_CHART, SCALING_CHART, Record

TEMPLATE = Path(__file__).with_name("README.md.template")
FAILURE_METRICS = ("failed", "incomplete", "not_completed")


def render_benchmarks(records: Sequence[Record]) -> dict[Path, str]:
    """Return the page and the charts, by their paths in the checkout. Raises RecordError."""
    run = Selection([result for record in records for result in record.results])
    page = Template(TEMPLATE.read_text(encoding="utf-8")).substitute(
        origin=_describe_origin(records),
        objectives=scaling.objectives(run),
        overload_peer=peers.side_by_side(peers.overload(run)),
        overload=scaling.overload(run),
        growth=scaling.growth(run),
        turn_cost=scaling.turn_cost(run),
        coordination=peers.one_by_one([*peers.coordination(run), *peers.storage(run)]),
        turns=peers.side_by_side(peers.turns(run)),
        tasks=peers.side_by_side(peers.tasks(run)),
        model_calls=peers.one_by_one(peers.model_calls(run)),
        residents=peers.side_by_side(peers.residents(run)),
        availability=availability.callers(run),
        lost_traffic=availability.lost_traffic(run),
        delays=availability.delays(run),
        counters=availability.counters(run),
        fleet=fleet.figures(run),
        large_fleets=scaling.large_fleets(run),
        rises=scaling.rises(run),
        autoscaling=scaling.autoscaling(run),
        elastic_traces=scaling.traces(run, pool="elastic"),
        traces=scaling.traces(run, pool=None),
        faults=figure_table(targets.faults(run)),
        contention=figure_table(targets.contention(run)),
        users=figure_table(targets.users(run)),
        calls=targets.calls(run),
        attacks=targets.attacks(run),
        ledger=figure_table(targets.ledger(run)),
        pools=targets.pools(run),
        optimizations=figure_table(targets.optimizations(run)),
        costs=figure_table([*targets.costs(run), *targets.residents(run)]),
        commands=_list_commands(records),
    )
    return {
        PAGE: page,
        SCALING_CHART: charts.draw_scaling(run),
        RATIOS_CHART: charts.draw_ratios(peers.against_the_best(run)),
    }


def _describe_origin(records: Sequence[Record]) -> str:
    if not records:
        return "No run has been recorded."
    origins = [each.origin for each in records]
    dates = " and ".join(sorted({each.date for each in origins}))
    machines = " and ".join(sorted({f"{each.cores} cores ({each.cpu}) with Python {each.python}" for each in origins}))
    return f"Every figure is from [one run](#the-run) of commit {origins[0].commit:.8} on {dates}, on {machines}."


def _list_commands(records: Sequence[Record]) -> str:
    rows = [[f"`{each.command}`", cell(each.duration_s), _describe_problems(each)] for each in records]
    missing = benchmarks().keys() - {each.name for each in records}
    rows += [[f"`tools/bench {name}`", "", "**Not run**"] for name in sorted(missing)]
    return table(["Command", "Duration, s", "Problems"], rows)


def _describe_problems(record: Record) -> str:
    """Name the cases that failed, which would otherwise only be absent from the tables."""
    problems = [] if record.is_complete else ["**Ended early**"]
    for result in record.results:
        if (result.metric in FAILURE_METRICS and result.value) or result.params.get("outcome") == "FAILED":
            case = ", ".join(f"{name}: {value}" for name, value in result.params.items())
            problems.append(f"**`{result.metric}`** for {result.system} ({case})")
    return ". ".join(problems)
