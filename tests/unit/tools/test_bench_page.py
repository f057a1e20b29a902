"""The page of benchmarks, which is generated from the records."""

from dataclasses import replace
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tools.benchmarks import records
from tools.benchmarks.page.render import render_benchmarks
from tools.benchmarks.records import PAGE, RECORDED, SCALING_CHART, Origin, Record, RecordError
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


def test_records_that_overlap_or_are_of_different_commits_are_refused(tmp_path: Path) -> None:
    record = record_of(Result("revocation", OURS, "revocation_s", 1, "s"))
    with pytest.raises(RecordError, match="overlap"):
        render_benchmarks([record, record])
    records.save(record, tmp_path / RECORDED / "old.json")
    records.save(replace(record, origin=replace(ORIGIN, commit="b" * 40)), tmp_path / RECORDED / "new.json")
    with pytest.raises(RecordError, match="different commits"):
        records.load(tmp_path)


@pytest.mark.parametrize(("metric", "cells"), [("lateness_ms", "| **8** | 2 |"), ("launches_per_s", "| 8 | 4 |")])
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
    assert "| Cron launches/s | 8 | 4 | Celery |" in page
    assert "| Cron task launches/s | **2** | 4 | Celery |" in page


def availability_of(caller: str, *, kind: str = "unplanned", **values: float) -> list[Result]:
    params = {"fault": "some fault", "kind": kind, "caller": caller}
    return [Result("availability", OURS, metric, value, "", params) for metric, value in values.items()]


def counters_with(*, ran_twice: int) -> list[Result]:
    values = {"ran_twice": ran_twice, "answered_but_not_stored": 0}
    return [Result("availability", OURS, metric, value, "") for metric, value in values.items()]


@pytest.mark.parametrize(
    ("requests", "bad", "counters", "cells"),
    [
        (30_000, 3, counters_with(ran_twice=0), "| 99.99 | Met |"),
        (30_000, 4, counters_with(ran_twice=0), "| **99.987** | **Missed** |"),
        (30_000, 0, counters_with(ran_twice=1), "| 100 | **Missed** |"),
        (30_000, 0, [], "| 100 | **Not shown** |"),
        (2_000, 0, counters_with(ran_twice=0), "| 100 | **Not shown** |"),
    ],
)
def test_only_a_whole_run_meets_the_objective_of_availability(
    requests: int, bad: int, counters: list[Result], cells: str
) -> None:
    counted = availability_of("haproxy", requests=requests, bad_requests=bad)
    not_counted = availability_of("nginx", requests=30_000, bad_requests=100)
    assert cells in page_of(*counted, *not_counted, *counters)


@pytest.mark.parametrize(
    ("caller", "kind", "lost", "delay"),
    [
        ("nginx", "unplanned", "0.5", "3"),
        ("client", "unplanned", "**0.5**", "3"),
        ("nginx", "planned", "**0.5**", "**3**"),
    ],
)
def test_the_target_for_a_fault_depends_on_its_kind_and_the_caller(
    caller: str, kind: str, lost: str, delay: str
) -> None:
    page = page_of(*availability_of(caller, kind=kind, lost_s=0.5, delay_s_max=3))
    assert f"| `some fault` | {lost} |" in page
    assert f"| `some fault` | {delay} |" in page


def rise_of(load: str, **values: float) -> list[Result]:
    return [Result("scaling", OURS, metric, value, "", {"load": load}) for metric, value in values.items()]


@pytest.mark.parametrize(
    ("compute", "latency", "utilization"),
    [
        ({"enough_instances_s": 45, "steady_utilization_percent": 63}, "45 | Met", "63 | Met"),
        ({"enough_instances_s": 61, "steady_utilization_percent": 52}, "**61** | **Missed**", "**52** | **Missed**"),
        ({}, " | **Not shown**", " | **Not shown**"),
    ],
)
def test_the_worse_load_decides_the_objectives_of_autoscaling(
    compute: dict[str, float], latency: str, utilization: str
) -> None:
    chat = rise_of("chat", enough_instances_s=30, steady_utilization_percent=72)
    page = page_of(*chat, *rise_of("compute", **compute))
    assert f"two loads, s | {latency} |" in page
    assert f"two loads, % | {utilization} |" in page


def test_the_size_and_the_plan_are_compared_with_the_need() -> None:
    chat = rise_of("chat", instances_needed=4, instances_max=5, instances_planned=5)
    compute = rise_of("compute", instances_needed=4, instances_max=6, instances_planned=2)
    page = page_of(*chat, *compute)
    assert "| Largest size over the need | 1.25 | **1.5** | ≤ 1.35 |" in page
    assert "| Planned instances less those needed | 1 | **-2** | -1 to 1 |" in page


def test_the_chart_has_a_point_for_each_result() -> None:
    overload = Result("overload", "aiohttp", "goodput", 0, "C", {"topology": "one-worker", "scenario": "5"})
    growth = Result("growth", OURS, "emulated_capacity_per_s", 15, "1/s", {"shape": "one-copy-4"})
    chart = render_benchmarks([record_of(overload), record_of(growth)])[SCALING_CHART]
    assert len(ElementTree.fromstring(chart).findall("{*}circle")) == 2


@pytest.mark.parametrize(
    ("working", "failed_by_phase", "cells"),
    [
        (100, {"steady": 0, "kills": 0, "restart": 0, "starved machine": 50}, "| 100 | Met |"),
        (100, {"steady": 0, "kills": 1, "restart": 0}, "| 100 | **Missed** |"),
        (99, {"steady": 0, "kills": 0, "restart": 0}, "| 99 | **Not shown** |"),
        (100, {"steady": 0}, "(#large-fleets) |  | **Not shown** |"),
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
