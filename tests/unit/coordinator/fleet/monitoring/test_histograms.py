"""Percentiles and availability, from the workers' reports to the files of several masters, in virtual time."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from coordinator.api.v1.metrics_pb2 import DispatcherSamples, GetLatencyRequest, HistogramReport
from coordinator.api.v1.session_pb2 import Heartbeat, NodeMetrics
from coordinator.common.metrics.buckets import Observations, bucket_of, percentiles_ms
from coordinator.common.metrics.expression import check_expression
from coordinator.common.metrics.registry import CLUSTER, Subject
from coordinator.common.metrics.slices import SLICE_MS, Collector, Key, encode
from coordinator.common.model import Shard
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import InvalidRequest
from coordinator.core.machine.persistent_map import Map
from coordinator.fleet.monitoring.histograms import availability, queries, store
from coordinator.fleet.monitoring.history import DAY_MS, HOUR_MS, MINUTE_MS, History
from tools.benchmarks.scaling.leader_cost import fleet_state
from worker_agent.cluster.telemetry.histograms import HistogramReporter
from worker_agent.tasks.load.unserved import Unserved

START_MS = 20_000 * DAY_MS
STATE = replace(fleet_state({"w1": ["a"]}), shards=Map({1: Shard(1, 0, 1 << 64, primary="w1")}))


@pytest.fixture
def files(tmp_path: Path) -> Iterator[list[History]]:
    with ExitStack() as stack:
        yield [stack.enter_context(closing(History(tmp_path / name))) for name in ("m1", "m2", "m3")]


class Worker:
    def __init__(self, clock: ManualClock) -> None:
        self._clock, self._source = clock, Observations()
        self.reporter = HistogramReporter(clock, [self._source])

    def observe(self, count: int, duration_ms: float, pool: str = "a", task_class: str = "P1") -> None:
        self._source["gpt_response_time", pool, task_class, bucket_of(duration_ms)] += count

    def report(self, leader: Collector, sequence: int = 2) -> None:
        self.reporter.on_heartbeat(heartbeat := Heartbeat(sequence=sequence, dispatcher=DispatcherSamples()))
        leader.add("w1", heartbeat.histograms, self._clock.monotonic())
        self.reporter.on_lease_grant()


def write(history: History, at_ms: int, counts_by_ms: dict[int, int]) -> None:
    counts = {bucket_of(ms): count for ms, count in counts_by_ms.items()}
    store.merge(history, [encode(Key(at_ms, "gpt_response_time", "a", "P1"), counts)], at_ms)


def total(history: History, now_ms: int, start_ms: int = 0, end_ms: int = 0) -> tuple[int, float, float]:
    """Return the count, p50 and p99 of a period."""
    (row,) = queries.latency(history, GetLatencyRequest(), start_ms, end_ms or now_ms, 0, now_ms).rows
    found = row.latencies["gpt_response_time"]
    return found.count, float(f"{found.p50_ms:.1g}"), float(f"{found.p99_ms:.1g}")


def copy(source: History, target: History, name: str, now_ms: int) -> None:
    while (page := store.changes(source, store.copied_version(target, name))).histograms:
        store.apply_changes(target, name, page, now_ms)


def test_percentiles_are_within_their_stated_error() -> None:
    rng = random.Random(1)
    values = sorted(2 + rng.lognormvariate(6, 3) for _ in range(5_000))
    exact = [values[math.ceil(len(values) * share) - 1] for share in (0.5, 0.95, 0.99)]
    assert percentiles_ms(Counter(map(bucket_of, values))) == pytest.approx(exact, rel=0.0225)
    assert percentiles_ms({bucket_of(0): 1}) == [1, 1, 1]


def test_current_percentiles_weigh_every_event_alike_for_a_minute() -> None:
    """The mean of the two workers' medians would be five seconds."""
    clock, leader = ManualClock(), Collector()
    busy, slow = Worker(clock), Worker(clock)
    busy.observe(98, 100)
    slow.observe(2, 10_000, "b")
    for worker in (busy, slow):
        worker.report(leader)
    clock.advance(55)
    values = leader.percentiles(clock.monotonic(), clock.wall_ms())
    for subject in (CLUSTER, Subject("class", "P1")):
        assert list(values[subject].values()) == pytest.approx([100, 100, 10_000], rel=0.03)
    assert values[Subject("pool", "b")]["gpt_response_time_p50"] == pytest.approx(10_000, rel=0.03)
    clock.advance(15)
    assert not leader.percentiles(clock.monotonic(), clock.wall_ms())


def test_a_failover_neither_loses_nor_repeats_events(files: list[History]) -> None:
    """The old leader dies with counts that nobody has copied, and returns after a worker has restarted."""
    clock, old, new = ManualClock(), Collector(), Collector()
    worker, now_ms = Worker(clock), clock.wall_ms()
    for _ in range(2):
        copy(files[0], files[1], "m1", now_ms)
        worker.observe(10, 100)
        worker.report(old)
        worker.report(old, sequence=1)
        store.merge(files[0], old.take_unsaved(), now_ms)
    worker.observe(5, 100)
    clock.advance(600)
    worker.report(new, sequence=1)
    restarted = Worker(clock)
    restarted.observe(3, 100)
    restarted.report(new, sequence=1)
    store.merge(files[1], new.take_unsaved(), now_ms := clock.wall_ms())
    for source, target in ((0, 2), (1, 2), (1, 0), (0, 1), (2, 0)):
        copy(files[source], files[target], f"m{source + 1}", now_ms)
    assert [total(each, now_ms)[0] for each in files] == [28] * 3


def test_invalid_reports_are_ignored() -> None:
    leader, key = Collector(), Key(0, "wait_time", "a", "P1")
    keys = key._replace(metric=availability.DOWN), key._replace(task_class="x"), key._replace(time_ms=1)
    bad = [*(encode(each, {1: 1}) for each in keys), *(encode(key, each) for each in ({}, {10**6: 1}, {1: 1 << 63}))]
    leader.add("w1", HistogramReport(histograms=bad), 0)
    assert not leader.take_unsaved()


@pytest.mark.parametrize("days", [0, 3, 40, 100, 360])
def test_downsampling_keeps_percentiles_exact(files: list[History], days: int) -> None:
    """A busy fast slice outweighs a quiet slow one at every resolution, also on a master that copies them later."""
    write(files[0], START_MS, {100: 980})
    write(files[0], START_MS + SLICE_MS, {10_000: 20})
    write(files[0], now_ms := START_MS + days * DAY_MS + 2 * HOUR_MS, {7: 1})
    copy(files[0], files[1], "m1", now_ms)
    for history in files[:2]:
        assert total(history, now_ms, START_MS, START_MS + 2 * SLICE_MS) == (1_000, 100, 10_000)
        assert total(history, now_ms)[0] == 1_001
        series = queries.percentile_series(history, "gpt_response_time_p50", "class", "", 0, now_ms, MINUTE_MS, now_ms)
        assert dict(series["P1"])[START_MS] == pytest.approx(100, rel=0.03)


def test_old_histograms_are_deleted(files: list[History]) -> None:
    write(files[0], START_MS, {100: 1})
    write(files[0], now_ms := START_MS + 370 * DAY_MS, {100: 1})
    assert {each.time_unix_ms for each in store.changes(files[0], 0).histograms} == {now_ms}


def test_tiles_cover_a_period_once() -> None:
    rng = random.Random(2)
    for _ in range(500):
        start_ms, end_ms = sorted(START_MS - round(10 ** rng.uniform(3, 10.4)) for _ in range(2))
        tiles = list(store.tile(start_ms, end_ms + 1, rng.choice((0, 30_000, 5 * MINUTE_MS, 2 * HOUR_MS)), START_MS))
        assert tiles[0][1] <= start_ms <= end_ms < tiles[-1][2]
        assert all(earlier[2] == later[1] for earlier, later in pairwise(tiles))
        assert all(first >= START_MS - store.RETENTION_MS[step] and first % step == 0 for step, first, _ in tiles)


def test_bad_queries_and_averages_of_percentiles_are_refused(files: list[History]) -> None:
    for request, message in ((GetLatencyRequest(by=["user"]), "use pool"), (GetLatencyRequest(task_class="x"), "P0")):
        with pytest.raises(InvalidRequest, match=message):
            queries.latency(files[0], request, 0, 1, 0, 1)
    assert not check_expression("wait_time_p95 > 2s and min(gpt_response_time_p99, 5m) > 1s", "class")
    assert "percentiles cannot be averaged" in check_expression("avg(wait_time_p95, 5m) > 2s")


def serve(history: History, start_s: int, end_s: int, has_leader: bool = True) -> None:
    marks = availability.Marks()
    for at_ms in range(START_MS + 1000 * start_s, START_MS + 1000 * end_s, 1_500):
        marks.on_check(STATE, has_leader, at_ms)
    marks.on_check(STATE, has_leader, START_MS + 1000 * end_s - 1)
    store.merge(history, marks.take_unsaved(), START_MS + 1000 * end_s)


def downtime_s(history: History, now_s: int, period_s: int = 30 * 86_400) -> int:
    now_ms = START_MS + 1000 * now_s + availability.SETTLED_MS
    return availability.measure(history, START_MS + 1000 * (now_s - period_s), now_ms, now_ms).downtime_s


def test_time_in_which_nothing_reports_is_downtime(files: list[History]) -> None:
    """The time before the first start is not. An outage counts while it lasts, and until it leaves the period."""
    history = files[0]
    assert not availability.measure(history, 0, START_MS, START_MS).HasField("percent")
    serve(history, 5, 100)
    assert downtime_s(history, 100) == 0
    assert downtime_s(history, 130) == 30
    serve(history, 143, 150, has_leader=False)
    serve(history, 150, 1_010)
    assert downtime_s(history, 1_010) == 50
    found = availability.measure(
        history, START_MS - availability.PERIOD_MS + 1_010_000, START_MS + 1_010_000, START_MS + 1_020_000
    )
    assert (found.percent, found.budget_s, found.start_unix_ms) == (95, 259.2, START_MS + SLICE_MS)
    serve(history, 40 * 86_400, 40 * 86_400 + 60)
    assert downtime_s(history, 40 * 86_400 + 60) == 30 * 86_400 - 60


def test_a_master_that_was_away_sees_no_outage(files: list[History]) -> None:
    for history, periods in zip(files, (((0, 33), (77, 100)), ((0, 50), (90, 100)), ((45, 80),)), strict=True):
        for period in periods:
            serve(history, *period)
    assert downtime_s(files[0], 100) == 44
    for index in (1, 2):
        copy(files[index], files[0], str(index), START_MS + 100_000)
    assert downtime_s(files[0], 100) == 0


@pytest.mark.parametrize("fault", ["none", "primary", "dispatcher", "instances", "provider"])
def test_an_outage_counts_from_its_start(files: list[History], fault: str) -> None:
    """The replicated state shows none of these."""
    marks, detector = availability.Marks(), availability.OutageDetector(3)
    for now_s in range(200):
        now_ms, stuck_ms = START_MS + 1000 * now_s, 1000 * (now_s - 50) * (50 < now_s < 150)
        current = fault if stuck_ms else "none"
        heartbeat = Heartbeat(dispatcher=DispatcherSamples(shards=int(current != "dispatcher")))
        detector.on_heartbeat("w2" if current == "primary" else "w1", heartbeat, now_s)
        values = {"slots": int(current != "instances"), "oldest_wait_time": stuck_ms}
        values["throttled_time"] = stuck_ms * (current == "provider")
        marks.on_check(STATE, True, now_ms)
        if (outage_s := detector.outage_s(STATE, {"a": values}, now_s)) is not None:
            marks.on_outage(outage_s, now_ms)
    store.merge(files[0], marks.take_unsaved(), now_ms)
    assert downtime_s(files[0], 200) == (0 if fault == "none" else 100)


def test_requests_that_were_not_served_are_downtime(files: list[History]) -> None:
    """Every daemon is up. Requests that wait together count once, and a write counts only if it is slow."""
    marks, unserved = availability.Marks(), Unserved()
    serve(files[0], 5, 100)
    for now_s in range(20, 100):
        if 40 <= now_s < 60:
            unserved.note(now_s - 9.9)
        metrics = NodeMetrics(unserved_ms=unserved.take_ms(now_s), write_ms=4_000 if now_s == 80 else 2_000)
        marks.on_heartbeat(metrics, START_MS + 1000 * now_s)
    store.merge(files[0], marks.take_unsaved(), START_MS + 100_000)
    assert downtime_s(files[0], 100) == 30 + 5
