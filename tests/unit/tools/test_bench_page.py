"""The page of benchmarks, which is generated from the records."""

import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tools.benchmarks import records
from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.overload.benchmark import SCENARIOS
from tools.benchmarks.page import overload, peers
from tools.benchmarks.page.render import render_benchmarks, render_front_page
from tools.benchmarks.page.scaling import LOAD_LABELS
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.records import (
    FRONT_PAGE,
    PAGE,
    RATIOS_CHART,
    RECORDED,
    SCALING_CHART,
    Origin,
    Record,
    RecordError,
)
from tools.benchmarks.result import OURS, Result
from tools.benchmarks.scaling.rise import RISES
from tools.dev.blocks import MissingBlock
from tools.dev.environment import ROOT

ORIGIN = Origin(commit="a" * 40, date="2027-01-01", python="3.11.2", cpu="Some CPU", cores=2)
NUMBER = re.compile(r"\d[\d,.]*(?:e[-+]\d+)?")


def record_of(*results: Result) -> Record:
    return Record(name=results[0].name, arguments=[], origin=ORIGIN, duration_s=1, is_complete=True, results=results)


def page_of(*results: Result) -> str:
    return render_benchmarks([record_of(*results)])[PAGE]


def chart_of(*results: Result) -> str:
    return render_benchmarks([record_of(*results)])[RATIOS_CHART]


def rows_of(page: str) -> Iterator[dict[str, str]]:
    """Yield each row of each table, by heading."""
    for block in page.split("\n\n"):
        if block.startswith("|"):
            headings, _, *rows = [line[2:-2].split(" | ") for line in block.splitlines()]
            yield from (dict(zip(headings, row, strict=True)) for row in rows)


def result_of(page: str, objective: str) -> str:
    [row] = [row for row in rows_of(page) if row.get("Objective", "").startswith(f"[{objective}]")]
    return row["Result"]


def committed_results() -> list[Result]:
    return [result for record in records.load(ROOT) for result in record.results]


def test_the_committed_page_and_charts_show_the_committed_records() -> None:
    for path, content in render_benchmarks(records.load(ROOT)).items():
        assert (ROOT / path).read_text(encoding="utf-8") == content, "run tools/generate"
    front_page = (ROOT / FRONT_PAGE).read_text(encoding="utf-8")
    assert render_front_page(records.load(ROOT), front_page) == front_page, "run tools/generate"


@pytest.mark.parametrize("late_percent", [None, 0, 2])
def test_a_cell_has_one_number_unless_it_describes_an_objective(late_percent: float | None) -> None:
    """Check the committed records, both as they are and with a result for every rise."""
    results = committed_results()
    if late_percent is not None:
        results = [each for each in results if each.name != "scaling" or "load" not in each.params]
        for load in RISES:
            results += rise_of(load, late_percent=late_percent)

    rows = list(rows_of(page_of(*results)))
    assert len(rows) > 50
    for row in rows:
        assert " / " not in " ".join([*row.keys(), *row.values()]), row
        if "Objective" in row:
            assert all(len(text.split()) <= 24 for text in row.values()), row
            continue
        # The label and the target describe a result, and may need several numbers for that.
        _, *headings = row
        for heading in set(headings) - {"Target"}:
            assert len(NUMBER.findall(row[heading])) <= 1, row


def test_every_peer_has_a_row_and_every_loss_a_bar() -> None:
    results = committed_results()
    run = Selection(results)
    tables = "\n".join(line for line in page_of(*results).splitlines() if line.startswith("|"))
    texts = [each.text for each in ElementTree.fromstring(chart_of(*results)).findall("{*}text")]
    for comparison in peers.against_the_best(run):
        assert f"| {comparison.peer} |" in tables
        if comparison.is_loss:
            assert f"{comparison.label}: {comparison.peer}" in texts


def test_a_lesser_measure_has_a_row_only_if_the_chart_cannot_show_its_ratio() -> None:
    def reads(ours_per_s: float) -> list[Result]:
        rates = {OURS: ours_per_s, "redis-durable": 4}
        return [Result("state", system, "gets_per_s", rate, "", {"clients": 64}) for system, rate in rates.items()]

    assert "Reads a second" in chart_of(*reads(2))
    assert "Reads a second" not in page_of(*reads(2))
    assert "| Reads a second, from 64 clients | **0** | 4 |" in page_of(*reads(0))
    assert ">∞<" in chart_of(*reads(0))


def test_the_page_knows_every_scenario_of_the_benchmarks() -> None:
    assert {*overload.LABELS, overload.ORDINARY_PORT, "short"} == SCENARIOS.keys()
    assert LOAD_LABELS.keys() == RISES.keys()


@pytest.mark.parametrize(
    ("changes", "cells"),
    [
        ({}, None),
        ({"first_token_ms": 2_001}, "5 | **2,001** | 400 | 0"),
        ({"p0_ms": 501}, "5 | 900 | **501** | 0"),
        ({"lost": 1}, "5 | 900 | 400 | **1**"),
        ({"goodput": None}, "**No result** | 900 | 400 | 0"),
    ],
)
def test_a_lesser_overload_has_a_row_only_if_something_went_wrong(
    changes: dict[str, float | None], cells: str | None
) -> None:
    values: dict[str, float | None] = {"goodput": 0.5, "first_token_ms": 900, "p0_ms": 400, "lost": 0, **changes}
    params = {"topology": "one-worker", "scenario": "grpc", "of": "p99"}
    results = [Result("overload", OURS, name, value, "", params) for name, value in values.items() if value is not None]
    capacity = Result("overload", OURS, "capacity_per_s", 10, "", {"topology": "one-worker"})
    page = page_of(capacity, *results)
    if cells is None:
        assert overload.LABELS["grpc"] not in page
    else:
        assert f"| {overload.LABELS['grpc']} | {cells} |" in page


def test_a_readme_without_a_place_for_the_objectives_is_refused() -> None:
    with pytest.raises(MissingBlock, match="no place for the objectives"):
        render_front_page([], "# Some project\n")


def test_a_value_that_either_side_lacks_is_loud() -> None:
    page = page_of(
        Result("raft", OURS, "commit_ms", 3, "", {"through": "leader", "of": "p50"}),
        Result("raft", "etcd", "leader_failover_s", 1, "", {"of": "p50"}),
    )
    assert "| 3 | **No result** | etcd |" in page
    assert "| **No result** | 1 | etcd |" in page


def test_lost_work_gets_a_bold_row() -> None:
    def page_with(missed: int) -> str:
        return page_of(Result("cron", OURS, "missed", missed, ""), Result("cron", OURS, "doubled", 0, ""))

    assert "| Missed or doubled cron runs | **2** |" in page_with(2)
    assert "there were none:\n\n- missed or doubled cron runs" in page_with(0)


def test_records_that_overlap_or_are_of_different_commits_are_refused(tmp_path: Path) -> None:
    record = record_of(Result("fleet", OURS, "instances_with_work", 1, ""))
    with pytest.raises(RecordError, match="overlap"):
        render_benchmarks([record, record])
    records.save(record, tmp_path / RECORDED / "old.json")
    records.save(replace(record, origin=replace(ORIGIN, commit="b" * 40)), tmp_path / RECORDED / "new.json")
    with pytest.raises(RecordError, match="different commits"):
        records.load(tmp_path)


@pytest.mark.parametrize(
    ("metric", "job", "cells"),
    [("lateness_ms", {"job": "task"}, "p50, ms | **8** | 2 |"), ("launches_per_s", {}, "a second | 8 | 4 |")],
)
def test_a_loss_against_the_best_variant_of_a_peer_is_bold(metric: str, job: dict[str, str], cells: str) -> None:
    params = {"leader": "steady", "start": "burst", "of": "p50", "workers": "real", **job}
    values = {OURS: 8, "apscheduler-cron": 4, "apscheduler-interval": 2}
    assert cells in page_of(*(Result("cron", system, metric, value, "", params) for system, value in values.items()))


def test_commands_and_task_jobs_are_each_compared_with_the_peers() -> None:
    results = (
        Result("cron", OURS, "launches_per_s", 8, "", {"workers": "real"}),
        Result("cron", OURS, "launches_per_s", 2, "", {"workers": "real", "job": "task"}),
        Result("cron", "celery", "launches_per_s", 4, "", {"workers": "real"}),
    )
    assert "| Cron commands launched a second | 8 | **No result** | 4 |" in page_of(*results)
    comparisons = peers.against_the_best(Selection(results))
    assert [each.label for each in comparisons if each.is_loss] == ["Cron tasks launched a second"]


def test_a_trace_on_which_the_peer_is_better_is_counted_and_the_worst_is_shown() -> None:
    changes = {"won": (1, 2), "lost": (30, 20), "lost badly": (4, 1)}
    results = [
        Result("scaling", system, "size_changes", value, "", {"trace": trace, "pool": "elastic"})
        for trace, values in changes.items()
        for system, value in zip((OURS, "hpa_equal_cost"), values, strict=True)
    ]
    assert "| Changes of size | HPA | 3 | **2** | **No result** |" in page_of(*results)
    assert "Changes of size with the default pool, on the worst trace: HPA" in chart_of(*results)
    assert ">4.0x<" in chart_of(*results)


WITH_CRITICAL_WORK = [name for name in SCENARIOS if name not in ("burst", "short", "ordinary-port")]


@pytest.mark.parametrize(
    ("delays_ms", "result", "met_count"),
    [
        (dict.fromkeys(WITH_CRITICAL_WORK, 400), "Met: 400 ms in the worst scenario", 23),
        (
            {**dict.fromkeys(WITH_CRITICAL_WORK, 400), "nginx-retry": 501},
            "**Missed**: within the target in 22 of 23 scenarios; the worst took **501** ms",
            22,
        ),
        ({**dict.fromkeys(WITH_CRITICAL_WORK, 400), "ordinary-port": 900}, "Met: 400 ms in the worst scenario", 23),
        ({"5": 400}, "**Not shown**: 400 ms in the worst scenario; only 1 of the scenarios ran", 1),
    ],
)
def test_the_response_time_must_hold_in_every_scenario(
    delays_ms: dict[str, float], result: str, met_count: int
) -> None:
    results = [
        Result("overload", OURS, "p0_ms", delay_ms, "", {"topology": "one-worker", "scenario": name, "of": "p99"})
        for name, delay_ms in delays_ms.items()
    ]
    page = page_of(*results)
    assert result_of(page, "Response time") == result
    assert f"met its target in {met_count} of 23 scenarios" in page


def availability_of(caller: str, *, fault: str = "kill-worker", **values: float) -> list[Result]:
    params = {"fault": fault, "kind": "unplanned", "caller": caller}
    return [Result("availability", OURS, metric, value, "", params) for metric, value in values.items()]


def counters_with(*, ran_twice: int) -> list[Result]:
    values = {"ran_twice": ran_twice, "answered_but_not_stored": 0}
    return [Result("availability", OURS, metric, value, "") for metric, value in values.items()]


@pytest.mark.parametrize(
    ("requests", "bad", "counters", "beginning", "ending"),
    [
        (30_000, 3, counters_with(ran_twice=0), "Met: 99.99 % of 30,000 requests", "answered in time"),
        (30_000, 4, counters_with(ran_twice=0), "**Missed**: **99.9867** %", "; **4** failed or were late"),
        (30_000, 0, counters_with(ran_twice=1), "**Missed**: 100 %", "; **1** ran twice or were not stored"),
        (30_000, 0, [], "**Not shown**: 100 %", "; the run ended before it checked what was stored"),
        (2_000, 0, counters_with(ran_twice=0), "**Not shown**: 100 %", "; the objective needs 30,000"),
    ],
)
def test_only_a_whole_run_meets_the_objective_of_availability(
    requests: int, bad: int, counters: list[Result], beginning: str, ending: str
) -> None:
    counted = availability_of("haproxy", requests=requests, bad_requests=bad)
    not_counted = availability_of("nginx", requests=30_000, bad_requests=100)
    result = result_of(page_of(*counted, *not_counted, *counters), "Availability")
    assert result.startswith(beginning)
    assert result.endswith(ending)


def test_one_bad_request_of_our_client_misses_the_objective_of_availability() -> None:
    """The percentage alone would hide the reason."""
    page = page_of(*availability_of("client", requests=30_000, bad_requests=1), *counters_with(ran_twice=0))
    result = result_of(page, "Availability")
    assert result.startswith("**Missed**: 99.9967 %")
    assert result.endswith("; **1** of our client's failed or were late, where none may")


@pytest.mark.parametrize(("caller", "proxy"), [("nginx", "nginx"), ("traefik-stream", "Traefik")])
def test_the_failures_that_the_objective_of_availability_does_not_count_have_a_row(caller: str, proxy: str) -> None:
    counted = availability_of("haproxy", requests=30_000, bad_requests=0)
    not_counted = availability_of(caller, requests=3_000, bad_requests=3)
    page = page_of(*counted, *not_counted)
    assert "| Only requests from our client or through HAProxy" in page
    assert f"| HTTP through {proxy} | 3,000 | **3** | **99.9** |" in page


def test_the_estimate_for_a_year_counts_every_fault_for_the_worse_caller() -> None:
    """A second for each of the 585 faults, and 393 s for the others, make 978 s. All their delays add 600 s."""
    results = []
    for fault in FAULTS:
        results += availability_of("nginx", fault=fault, lost_s=0, delay_s_max=1)
        results += availability_of("nginx-stream", fault=fault, lost_s=1, delay_s_max=0)
    assert "| 99.9969 | 99.995 |" in page_of(*results)


def rise_of(load: str, *, latency_s: float = 30, percent: float = 72, late_percent: float = 0) -> list[Result]:
    return [
        Result("scaling", OURS, "enough_instances_s", latency_s, "", {"load": load}),
        Result("scaling", OURS, "steady_utilization_percent", 50, "", {"load": load}),
        Result("scaling", OURS, "settled_utilization_percent", percent, "", {"load": load}),
        Result("scaling", OURS, "not_in_time_percent", late_percent, "", {"load": load, "during": "settled"}),
    ]


@pytest.mark.parametrize(
    ("compute", "latency", "utilization"),
    [
        (
            rise_of("compute", latency_s=45, percent=63),
            "Met: enough instances served within 45 s",
            "Met: the pools were 63 to 72 % busy",
        ),
        (
            rise_of("compute", latency_s=61, percent=52),
            "**Missed**: within the target for 1 of 2 loads; the worst took **61** s",
            "**Missed**: the pools were **52** to 72 % busy; that puts 1 of 4 outside the target",
        ),
        (
            rise_of("compute", percent=81),
            "Met: enough instances served within 30 s",
            "**Missed**: the pools were 72 to **81** % busy; that puts 1 of 4 outside the target",
        ),
        (
            rise_of("compute", late_percent=2),
            "Met: enough instances served within 30 s",
            "**Missed**: the pools were 72 % busy; **2** % of the worst pool's requests were refused or late",
        ),
        (
            [],
            "**Not shown**: **No result**",
            "**Not shown**: the pools were 72 % busy; the load `compute` did not run",
        ),
    ],
)
def test_the_worst_load_decides_the_objectives_of_autoscaling(
    compute: list[Result], latency: str, utilization: str
) -> None:
    page = page_of(*rise_of("chat-4"), *rise_of("chat"), *rise_of("chat-10"), *compute)
    assert result_of(page, "Autoscaling latency") == latency
    assert result_of(page, "Utilization") == utilization


def test_the_chart_has_a_point_for_each_result() -> None:
    goodput = Result("overload", "aiohttp", "goodput", 0, "C", {"topology": "one-worker", "scenario": "5"})
    growth = Result("growth", OURS, "emulated_capacity_per_s", 15, "1/s", {"shape": "one-copy-4"})
    chart = render_benchmarks([record_of(goodput), record_of(growth)])[SCALING_CHART]
    assert len(ElementTree.fromstring(chart).findall("{*}circle")) == 2


@pytest.mark.parametrize(
    ("working", "failed_by_phase", "cells"),
    [
        (100, {"steady": 0, "kills": 0, "restart": 0, "starved machine": 50}, "| Met: 100 instances ran tasks |"),
        (
            100,
            {"steady": 0, "kills": 1, "restart": 0},
            "| **Missed**: 100 instances ran tasks; **1** of the requests failed |",
        ),
        (
            99,
            {"steady": 0, "kills": 0, "restart": 0},
            "| **Not shown**: 99 instances ran tasks; the objective needs 100 |",
        ),
        (100, {"steady": 0}, "kills and restarts | **Not shown**: **No result** |"),
    ],
)
def test_a_hundred_instances_must_all_work_and_lose_no_request(
    working: int, failed_by_phase: dict[str, int], cells: str
) -> None:
    spread = Result("fleet", OURS, "instances_with_work", working, "")
    failures = [
        Result("fleet", OURS, "failed_requests", failed, "", {"phase": phase})
        for phase, failed in failed_by_phase.items()
    ]
    assert cells in page_of(spread, *failures)
