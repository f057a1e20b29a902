"""From handlers and model streams that hang, or are only slow, to the problems of the status, in virtual time."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from coordinator.api.v1.session_pb2 import Heartbeat
from coordinator.fleet.monitoring.alerts.observation import observe
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN
from tests.support.drivers.owner import POOL
from tests.unit.coordinator.fleet.monitoring.test_monitor import WORK
from tests.unit.coordinator.fleet.monitoring.test_symptoms import Pool
from worker_agent.base import metrics
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.common.model_errors import ModelError
from worker_agent.runtime.llm import health
from worker_agent.runtime.llm.formats import describe
from worker_agent.runtime.llm.metered_http.receiver import Receiver
from worker_agent.runtime.llm.providers import KeyOwner


class ModelPool(Pool):
    """Also reports what this process's model calls record."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.recorded = RecordedMetrics(self.leader.clock.monotonic())
        self.calls = ExitStack()
        self.attach(slots=10)

    def pass_time(self, seconds: int) -> None:
        for _ in range(seconds):
            self.leader.clock.advance(1)
            super().pass_time(1)
            self.recorded.add(metrics.drain())
            self.recorded.add_notes(metrics.notes())
            self.recorded.set_gauges(self, health.gauges())
            samples = self.recorded.samples(self.leader.clock.monotonic())
            heartbeat = Heartbeat(samples=[sample.to_proto(subject) for subject, sample in samples.items()])
            self.leader.monitor.on_heartbeat("w1", heartbeat)
            self.leader.check(WORK)

    def run(self, count: int, seconds: int, outcome: str = "") -> None:
        for _ in range(count):
            self.submit()
        self.pass_time(seconds)
        for _ in range(count if outcome else 0):
            self.finish(outcome)

    def call(self) -> health.OpenRequest:
        self.submit()
        return self.calls.enter_context(health.watch_request("llm.example"))

    def holding(self) -> list[str]:
        rules = ("provider_hanging", "handler_hanging", "provider_slow")
        seen = {name: observe(self.leader.monitor, self.leader.state, BUILT_IN[name]).values() for name in rules}
        return [name for name in rules if any(each.holds for each in seen[name])]


@pytest.fixture
def pool(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModelPool]:
    pool, token = ModelPool(tmp_path), metrics.current_pool.set(POOL)
    monkeypatch.setattr(health, "time", SimpleNamespace(monotonic=pool.clock.monotonic))
    metrics.drain()
    with pool.calls:
        yield pool
    metrics.current_pool.reset(token)
    metrics.drain()
    metrics.notes()


@pytest.mark.parametrize("is_deployment", [False, True])
def test_a_handler_that_hangs(pool: ModelPool, is_deployment: bool) -> None:
    """It is named also by a dispatcher that has seen no success, and until a task succeeds again."""
    pool.run(1, 1, "SUCCEEDED")
    pool.pass_time(1)
    if is_deployment:
        pool.failover()
    for _ in range(9):
        assert not pool.problems()
        pool.run(1, 10)
    (problem,) = pool.problems()
    assert "a handler hangs: task work has made no progress for" in problem
    pool.leader.check(WORK, tasks_stuck=9)
    for _ in range(9):
        pool.finish("TIMED_OUT")
    pool.pass_time(10)
    pool.leader.check(WORK, tasks_stuck=9)
    pool.finish()
    assert not pool.problems()


def test_a_small_pool_that_is_full_of_hanging_tasks(pool: ModelPool) -> None:
    pool.attach(slots=2)
    pool.run(1, 1, "SUCCEEDED")
    pool.run(3, 50)
    assert pool.holding() == ["handler_hanging"]


@pytest.mark.parametrize("outcome", ["SUCCEEDED", "SUSPENDED"])
def test_tasks_that_are_always_long(pool: ModelPool, outcome: str) -> None:
    """Neither the first ones nor later ones hang, until they take four times as long."""
    pool.run(5, 100)
    assert not pool.holding()
    for _ in range(5):
        pool.finish(outcome, wait={"signals": ["go"]} if outcome == "SUSPENDED" else None)
    pool.run(5, 390)
    assert not pool.holding()
    pool.pass_time(20)
    assert pool.holding() == ["handler_hanging"]


@pytest.mark.parametrize("field", ["progressed_unix_ms", "idle_since_unix_ms"])
def test_tasks_that_make_progress_or_wait(pool: ModelPool, field: str) -> None:
    pool.run(1, 1, "SUCCEEDED")
    pool.run(10, 0)
    for _ in range(5):
        for attempt in pool.assigned:
            attempt.report(**{field: pool.clock.wall_ms()})
        pool.pass_time(30)
        assert not pool.holding()


def test_old_tasks_are_no_outage_while_newer_ones_succeed(pool: ModelPool) -> None:
    pool.run(6, 0)
    pool.assigned.reverse()
    pool.finish()
    pool.pass_time(100)
    assert not pool.holding()


@pytest.mark.parametrize("has_history", [False, True])
def test_streams_that_stall_after_their_first_token(pool: ModelPool, has_history: bool) -> None:
    """The provider is named within two minutes, and the handler never is."""
    pool.run(has_history, 1, "SUCCEEDED")
    for _ in range(15):
        pool.call().on_reply()
        pool.pass_time(8)
        assert not any("handler" in each for each in pool.problems())
    assert "the model endpoint at llm.example does not answer" in pool.problems()[0]


@pytest.mark.parametrize(("content", "unanswered"), [("", 1), ("word", 0)])
def test_empty_pieces_are_no_answer(pool: ModelPool, content: str, unanswered: int) -> None:
    receiver = Receiver(describe("chat/completions", "", {}, 1), KeyOwner(frozenset()))
    receiver.begin("text/event-stream")
    receiver.on_content = pool.call().on_reply
    for _ in range(8):
        receiver.feed(f"data: {json.dumps({'choices': [{'delta': {'content': content}}]})}\n\n".encode())
        pool.pass_time(5)
    pool.leader.check(WORK, gpt_calls_unanswered=unanswered)
    assert bool(pool.leader.monitor.values(WORK)["gpt_replies_per_min"]) == bool(content)


@pytest.mark.parametrize("has_history", [False, True])
def test_a_few_slow_calls_are_a_warning_until_they_time_out(pool: ModelPool, has_history: bool) -> None:
    pool.run(has_history, 1, "SUCCEEDED")
    for _ in range(3):
        pool.call()
    pool.pass_time(130)
    assert pool.holding() == ["provider_slow"]
    timeout = ModelError.of_provider("the request to the model endpoint at llm.example failed: Request timed out")
    pool.calls.__exit__(ModelError, timeout, None)
    for _ in range(3):
        pool.calls.enter_context(health.watch_request("llm.example"))
    pool.pass_time(100)
    assert pool.holding()[0] == "provider_hanging"


def test_many_calls_to_a_model_that_is_always_slow(pool: ModelPool) -> None:
    pool.run(1, 130, "SUCCEEDED")
    for _ in range(20):
        pool.call()
    pool.pass_time(130)
    assert not pool.holding()
