"""The page of benchmarks, which is generated from the records."""

from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tools.benchmarks import records
from tools.benchmarks.availability.faults import FAULTS
from tools.benchmarks.overload.benchmark import SCENARIOS
from tools.benchmarks.page.render import render_benchmarks, render_front_page
from tools.benchmarks.records import FRONT_PAGE, PAGE, RECORDED, SCALING_CHART, Origin, Record, RecordError
from tools.benchmarks.result import OURS, Result
from tools.dev.environment import ROOT

ORIGIN = Origin(commit="a" * 40, date="2027-01-01", python="3.11.2", cpu="Some CPU", cores=2)


def record_of(*results: Result) -> Record:
    return Record(name=results[0].name, arguments=[], origin=ORIGIN, duration_s=1, is_complete=True, results=results)


def page_of(*results: Result) -> str:
    return render_benchmarks([record_of(*results)])[PAGE]


def test_the_committed_page_and_charts_show_the_committed_records() -> None:
    for path, content in render_benchmarks(records.load(ROOT)).items():
        assert (ROOT / path).read_text(encoding="utf-8") == content, "run tools/generate"
    front_page = (ROOT / FRONT_PAGE).read_text(encoding="utf-8")
    assert render_front_page(records.load(ROOT), front_page) == front_page, "run tools/generate"


def test_a_readme_without_a_place_for_the_objectives_is_refused() -> None:
    with pytest.raises(RecordError, match="no place for the objectives"):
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
    ("metric", "cells"),
    [("lateness_ms", "| **8** / **No result** | 2 / 2 |"), ("launches_per_s", "| 8 / **No result** | 4 / 4 |")],
)
def test_a_loss_against_the_best_variant_of_a_peer_is_bold(metric: str, cells: str) -> None:
    params = {"leader": "steady", "start": "burst", "of": "p50", "workers": "real"}
    values = {OURS: 8, "apscheduler-cron": 4, "apscheduler-interval": 2}
    assert cells in page_of(*(Result("cron", system, metric, value, "", params) for system, value in values.items()))


def test_commands_and_task_jobs_are_each_compared_with_the_peers() -> None:
    page = page_of(
        Result("cron", OURS, "launches_per_s", 8, "", {"workers": "real"}),
        Result("cron", OURS, "launches_per_s", 2, "", {"workers": "real", "job": "task"}),
        Result("cron", "celery", "launches_per_s", 4, "", {"workers": "real"}),
    )
    assert "| Cron launches a second (commands / tasks) | 8 / **2** |" in page


def test_a_trace_on_which_the_peer_is_better_is_counted_and_the_worst_is_shown() -> None:
    changes = {"won": (1, 2), "lost": (30, 20), "lost badly": (4, 1)}
    results = [
        Result("scaling", system, "size_changes", value, "", {"trace": trace, "pool": "elastic"})
        for trace, values in changes.items()
        for system, value in zip((OURS, "hpa_equal_cost"), values, strict=True)
    ]
    assert "| Changes of size | **Worse on 2 of 3 traces**, at worst our 4 against 1 |" in page_of(*results)


WITH_CRITICAL_WORK = [name for name in SCENARIOS if name not in ("burst", "short")]


@pytest.mark.parametrize(
    ("delays_ms", "verdict", "conditions"),
    [
        (dict.fromkeys(WITH_CRITICAL_WORK, 400), "Met", "holds in 23 of 23"),
        (
            {**dict.fromkeys(WITH_CRITICAL_WORK, 400), "nginx-retry": 501},
            "**Missed**",
            "holds in 22 of 23 scenarios, with at most 400 ms. The misses: refused users retry at once (behind nginx)",
        ),
        ({"5": 400}, "**Not shown**", "holds in 1 of 23"),
    ],
)
def test_the_response_time_must_hold_in_every_scenario(
    delays_ms: dict[str, float], verdict: str, conditions: str
) -> None:
    results = [
        Result("overload", OURS, "p0_ms", delay_ms, "", {"topology": "one-worker", "scenario": name, "of": "p99"})
        for name, delay_ms in delays_ms.items()
    ]
    page = page_of(*results)
    assert f"in the worst scenario | {verdict} |" in page
    assert conditions in page


def availability_of(caller: str, *, fault: str = "kill-worker", **values: float) -> list[Result]:
    params = {"fault": fault, "kind": "unplanned", "caller": caller}
    return [Result("availability", OURS, metric, value, "", params) for metric, value in values.items()]


def counters_with(*, ran_twice: int) -> list[Result]:
    values = {"ran_twice": ran_twice, "answered_but_not_stored": 0}
    return [Result("availability", OURS, metric, value, "") for metric, value in values.items()]


@pytest.mark.parametrize(
    ("requests", "bad", "counters", "cells"),
    [
        (30_000, 3, counters_with(ran_twice=0), "| 99.99 % of 30,000 requests | Met |"),
        (30_000, 4, counters_with(ran_twice=0), "| **99.9867** % of 30,000 requests | **Missed** |"),
        (30_000, 0, counters_with(ran_twice=1), "| 100 % of 30,000 requests | **Missed** |"),
        (30_000, 0, [], "| 100 % of 30,000 requests | **Not shown** |"),
        (2_000, 0, counters_with(ran_twice=0), "| 100 % of 2,000 requests | **Not shown** |"),
    ],
)
def test_only_a_whole_run_meets_the_objective_of_availability(
    requests: int, bad: int, counters: list[Result], cells: str
) -> None:
    counted = availability_of("haproxy", requests=requests, bad_requests=bad)
    not_counted = availability_of("nginx", requests=30_000, bad_requests=100)
    assert cells in page_of(*counted, *not_counted, *counters)


@pytest.mark.parametrize("bad", [0, 1])
def test_the_objective_of_availability_admits_the_failures_that_it_does_not_count(bad: int) -> None:
    counted = availability_of("haproxy", requests=30_000, bad_requests=1)
    not_counted = availability_of("nginx", requests=3_000, bad_requests=bad)
    is_admitted = "Through nginx or Traefik, some requests failed" in page_of(*counted, *not_counted)
    assert is_admitted == bool(bad)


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
            "45 s | Met",
            "63 to 72 %, with up to 0 % refused or late | Met",
        ),
        (
            rise_of("compute", latency_s=61, percent=52),
            "**61** s | **Missed**",
            "**52** to 72 %, with up to 0 % refused or late | **Missed**",
        ),
        (
            rise_of("compute", late_percent=2),
            "30 s | Met",
            "72 to 72 %, with up to **2** % refused or late | **Missed**",
        ),
        ([], "**No result** | **Not shown**", "72 to 72 %, with up to 0 % refused or late | **Not shown**"),
    ],
)
def test_the_worst_load_decides_the_objectives_of_autoscaling(
    compute: list[Result], latency: str, utilization: str
) -> None:
    page = page_of(*rise_of("chat-4"), *rise_of("chat"), *rise_of("chat-10"), *compute)
    assert f"| Under 60 s | {latency} |" in page
    assert f"| 60 to 80 % | {utilization} |" in page


def test_the_chart_has_a_point_for_each_result() -> None:
    overload = Result("overload", "aiohttp", "goodput", 0, "C", {"topology": "one-worker", "scenario": "5"})
    growth = Result("growth", OURS, "emulated_capacity_per_s", 15, "1/s", {"shape": "one-copy-4"})
    chart = render_benchmarks([record_of(overload), record_of(growth)])[SCALING_CHART]
    assert len(ElementTree.fromstring(chart).findall("{*}circle")) == 2


@pytest.mark.parametrize(
    ("working", "failed_by_phase", "cells"),
    [
        (100, {"steady": 0, "kills": 0, "restart": 0, "starved machine": 50}, "| 100 instances | Met |"),
        (100, {"steady": 0, "kills": 1, "restart": 0}, "| 100 instances | **Missed** |"),
        (99, {"steady": 0, "kills": 0, "restart": 0}, "| 99 instances | **Not shown** |"),
        (100, {"steady": 0}, "100+ instances | **No result** | **Not shown** |"),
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
