"""The objectives' parts are recorded as they end, and published once a run is whole."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tools.benchmarks import main, records
from tools.benchmarks.host.speed import Repeats
from tools.benchmarks.objectives import benchmark, plan
from tools.benchmarks.objectives.benchmark import Request
from tools.benchmarks.objectives.plan import PARTS, Run
from tools.benchmarks.overload import benchmark as overload
from tools.benchmarks.overload.turn import arrival_times
from tools.benchmarks.page.objectives import Verdict, findings
from tools.benchmarks.page.overload import ORDINARY_PORT, WITH_CRITICAL_WORK
from tools.benchmarks.page.render import render_benchmarks, render_front_page
from tools.benchmarks.page.selection import Selection
from tools.benchmarks.records import FRONT_PAGE, OBJECTIVES, PAGE, Origin, Record
from tools.benchmarks.result import OURS, Emit, Result
from tools.dev.environment import ROOT

ORIGIN = Origin(commit="b" * 40, date="2027-02-02", python="3.14.8", cpu="Some CPU", cores=2)
OTHERS = [each for each in records.load(ROOT) if each.name != OBJECTIVES]


def result(metric: str, value: float, **params: str) -> Result:
    return Result(OBJECTIVES, OURS, metric, value, "", params)


def delay(scenario: str, delay_ms: float, metric: str = "p0_ms") -> Result:
    return result(metric, delay_ms, topology="one-worker", scenario=scenario, of="p99")


def pool(load: str) -> list[Result]:
    return [
        result("enough_instances_s", 40, load=load),
        result("settled_utilization_percent", 65, load=load),
        result("not_in_time_percent", 0, load=load, during="settled"),
    ]


def run_of(*, is_halved: bool, instances: int, extra: Mapping[str, Sequence[Result]] | None = None) -> list[Record]:
    """Return the records of a run in which only the measures outside the verdicts are bad."""
    results = {
        "overload": [*(delay(name, 300) for name in WITH_CRITICAL_WORK), delay(ORDINARY_PORT, 900)],
        "fleet": [
            result("instances_with_work", instances),
            *(result("failed_requests", 0, phase=phase) for phase in ("steady", "kills", "restart")),
        ],
        "chat": [result("enough_instances_s", 30, load="chat")],
        "chat-10": pool("chat-10"),
        "compute": pool("compute"),
        "availability": [
            result("requests", 30_000, caller="client"),
            result("bad_requests", 0, caller="client"),
            result("ran_twice", 0),
            result("busy_requests", 2_000),
            result("busy_bad_requests", 50),
        ],
    }
    return [
        Record(
            name=OBJECTIVES,
            arguments=plan.arguments_of(part, is_halved=is_halved),
            origin=ORIGIN,
            duration_s=600,
            is_complete=True,
            results=[*results[part], *(extra or {}).get(part, ())],
        )
        for part in PARTS
    ]


WHOLE = run_of(is_halved=False, instances=100)
HALVED = run_of(is_halved=True, instances=50)


def front_page_of(*runs: Record) -> str:
    return render_front_page([*OTHERS, *runs], (ROOT / FRONT_PAGE).read_text(encoding="utf-8"))


def page_of(*runs: Record) -> str:
    return render_benchmarks([*OTHERS, *runs])[PAGE]


def test_nothing_is_published_until_the_first_run_has_all_its_parts() -> None:
    assert page_of(*WHOLE[1:], *HALVED) == page_of()
    assert front_page_of(*WHOLE[1:], *HALVED) == front_page_of()


def test_both_runs_decide_the_verdicts_and_the_other_records_stay() -> None:
    page = page_of(*WHOLE, *HALVED)
    for text in (page, front_page_of(*WHOLE, *HALVED)):
        assert text.count("| Met: ") == 10
        assert "**We missed 0 of the 5 objectives, and 0 of 5 with half the CPU time.**\n" in text
        assert "| Met: 100 instances ran tasks | Met: 50 instances ran tasks |" in text
        assert "from `tools/bench objectives` at commit bbbbbbbb.\nThey were measured on 2027-02-02" in text
    assert "p99, ms | **900** | **900** |" in page
    assert "in that minute, % | **2.5** | **2.5** |" in page
    assert page.endswith(page_of().partition("### Large fleets")[2])


def test_a_second_run_that_is_missing_is_not_shown() -> None:
    page = front_page_of(*WHOLE)
    assert page.count("| Met: ") == page.count("| **Not shown**: **No result** |\n") == 5
    assert '"Not shown" means that' in page


def test_fifty_instances_are_too_few_for_the_whole_machine() -> None:
    assert "| **Not shown**: 50 instances ran tasks; " in front_page_of(*run_of(is_halved=False, instances=50))


def test_a_miss_of_the_second_run_gives_its_reason() -> None:
    late = result("not_in_time_percent", 4, load="other", during="settled")
    halved = run_of(is_halved=True, instances=50, extra={"compute": [late]})
    page = front_page_of(*WHOLE, *halved)
    assert "| Met: the pools were 65 % busy | **Missed**: the pools were 65 % busy; **4** % of the worst" in page
    assert "We missed 0 of the 5 objectives, and 1 of 5 with half the CPU time." in page


def test_a_fleet_that_does_not_recover_is_a_miss_with_that_reason() -> None:
    """No failed request would explain it."""
    stuck = result("not_completed", 1, phase="restart")
    page = front_page_of(*run_of(is_halved=False, instances=100, extra={"fleet": [stuck]}))
    assert "**Missed**: 100 instances ran tasks; the fleet did not recover in time from the restarts" in page


def test_every_commit_of_a_resumed_run_is_named() -> None:
    last = replace(WHOLE[-1], origin=replace(ORIGIN, commit="c" * 40))
    assert "at commits bbbbbbbb and cccccccc." in front_page_of(*WHOLE[:-1], last)


def test_repeats_and_lowered_loads_are_named_with_what_was_discarded() -> None:
    adjustments = [
        result("discarded_host_spin_ms", 40, scenario="10", when="before"),
        delay("10", 700, "discarded_p0_ms"),
        result("discarded_lost", 2, scenario="10"),
        result("speed_changed", 1, scenario="5"),
        result("speed_changed", 1, scenario="flood"),
        result("speed_changed", 1, scenario="flood"),
        result("speed_changed", 0, scenario="2"),
        result("lowered_multiple", 7, scenario="haproxy-fresh"),
    ]
    page = page_of(*run_of(is_halved=False, instances=100, extra={"overload": adjustments}))
    assert "| Met: 300 ms in the worst scenario |" in page
    assert [line for line in page.splitlines() if line.startswith("- ") and "`overload`" in line] == [
        "- These count, although the host's speed changed during them: `overload` (`5`, `flood` 2 times).",
        "- These were repeated, because the host's speed changed: `overload` (`10`).",
        "- These ran at a lower load, because the clients' core was too busy: `overload` (`haproxy-fresh` at 7x).",
        "- In the discarded attempts of `overload`, 2 requests failed and critical work's p99 was up to 700 ms.",
    ]


def test_repeats_get_only_the_time_that_the_remaining_parts_leave() -> None:
    assert 0 < plan.spare_s({}) < 600
    assert plan.spare_s({"fleet": 60 * (PARTS["fleet"].budget_minutes - 4)}) == plan.spare_s({}) + 4 * 60
    assert plan.spare_s({"fleet": 60 * 60}) == 0


def test_each_scenario_of_overload_has_300_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(overload, "run", run := Mock())
    benchmark.measure("overload", Mock(), Request(ROOT), Repeats())
    chosen = overload.Plan(**run.call_args.kwargs)
    assert chosen.seconds
    assert len(arrival_times(chosen.p0_per_s, begun_s=0, duration_s=chosen.seconds)) == 300
    assert set(chosen.scenarios) == {*WITH_CRITICAL_WORK, ORDINARY_PORT}


class Parts:
    """Stands in for the measurements, and notes which begin."""

    def __init__(self) -> None:
        self.begun: list[str] = []
        self.errors: dict[str, BaseException] = {}

    def measure(self, name: str, emit: Emit, request: Request, repeats: Repeats) -> None:
        self.begun.append(name)
        emit(OURS, "number", len(self.begun), "", {})
        if name in self.errors:
            raise self.errors.pop(name)


@pytest.fixture
def parts(monkeypatch: pytest.MonkeyPatch) -> Parts:
    parts = Parts()
    monkeypatch.setattr(benchmark, "measure", parts.measure)
    return parts


def test_a_run_that_was_cut_off_resumes_with_the_failed_and_the_missing_parts(tmp_path: Path, parts: Parts) -> None:
    """The parts of the run before it do not count."""
    request = Request(tmp_path, origin=ORIGIN)
    benchmark.run(request, Mock())
    parts.errors = {"fleet": TimeoutError(), "compute": KeyboardInterrupt()}
    with pytest.raises(KeyboardInterrupt):
        benchmark.run(request, Mock())

    parts.begun.clear()
    run = benchmark.run(replace(request, resumes=True), Mock())
    assert parts.begun == ["fleet", "compute", "availability"]
    assert not run.unfinished()
    assert Run.among(records.load(tmp_path), is_halved=False).results() == run.results()


def test_a_part_that_ended_early_can_miss_its_objective_but_not_meet_it() -> None:
    def verdict_of(results: list[Result]) -> Verdict:
        record = replace(Run.among(WHOLE, is_halved=False).records["fleet"], is_complete=False, results=results)
        return findings(Selection(Run(False, {"fleet": record}).results()))[0].verdict

    all_work = result("instances_with_work", 100)
    no_failures = [result("failed_requests", 0, phase=phase) for phase in ("steady", "kills", "restart")]
    assert verdict_of([all_work, *no_failures]) is Verdict.NOT_SHOWN
    assert verdict_of([all_work, result("failed_requests", 1, phase="kills")]) is Verdict.MISSED


def test_a_single_part_replaces_only_its_own_record(tmp_path: Path, parts: Parts) -> None:
    benchmark.run(Request(tmp_path, origin=ORIGIN), Mock())
    benchmark.run(Request(tmp_path, parts=["fleet"], origin=ORIGIN), Mock())
    benchmark.run(Request(tmp_path, parts=["chat"]), Mock())
    recorded = Run.among(records.load(tmp_path), is_halved=False)
    assert [each.value for each in recorded.results()] == [1, 7, 3, 4, 5, 6]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("objectives --resume", "--record --resume"),
        ("objectives --quick --record", "cannot meet an objective"),
        ("objectives --parts flet", "--parts takes some of: overload,fleet"),
        ("objectives --seconds 5", "does not take --seconds"),
        ("overload --half-cpu --record", "only the objectives are recorded"),
        ("overload --parts fleet", "does not take --parts"),
        ("raft --half-cpu", "does not take --half-cpu"),
    ],
)
def test_options_that_do_not_fit_are_refused(
    arguments: str, error: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("signal.signal", Mock())
    with pytest.raises(SystemExit):
        main.main(arguments.split())
    assert error in capsys.readouterr().err
