"""The cost of a turn, as listed in worker_agent/README.md. Update that table with these numbers."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from contextlib import closing
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from coordinator.api import records
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks import following
from coordinator.fleet.tasks.client import TaskHandle
from tests.support.app_cluster import app_cluster
from tests.support.calls import read_counts
from tests.support.passes import read_passes
from tests.support.waiting import WAIT_S, wait_until
from tools.benchmarks.overload.benchmark import MODEL
from tools.benchmarks.overload.turn import MARK, Turn, User
from tools.dev.models import api_server

APP = "tests.support.apps.counted:app"
CALLS_REACHED = {"counted_turn": 4_950, "counted_nothing": 2_260}
"""A task may make a tenth more."""
STARTUP = """
import sys
if any(each.endswith(("worker-agent", "gateway.process")) for each in sys.orig_argv):
    from tests.support.calls import count_in
    count_in({directory!r})
"""
PASSES_MAX = 24
TRIES_MAX = 10
"""Periodic work can only add to a count, so one turn within the limit is enough."""
COUNT_PASSES = """
import sys
if any(each.endswith("worker-agent") for each in sys.orig_argv):
    from tests.support.passes import count_on_signal
    count_on_signal({path!r}, {test_process_id})
"""


def one_shard(config: ClusterConfig) -> ClusterConfig:
    return replace(config, placement=replace(config.placement, shards=1))


@pytest.mark.full
def test_a_turn_has_no_further_messages_or_commits(tmp_path: Path) -> None:
    """A version is the number of its shard's commit, so two writes around a turn count the commits between them."""
    with app_cluster(tmp_path, APP, workers=1, change=one_shard) as cluster:
        client, commits = cluster.client(), []
        for _ in range(5):
            before = client.state.put("probe", "key", b"").version
            requests = client.tasks.submit("turn", user="ann").result(timeout_s=WAIT_S)
            wait_until(lambda: not any(pool.running for pool in client.pools.list()), "the task has left")
            commits.append(client.state.put("probe", "key", b"").version - before - 1)
        assert requests == {"ReadState": 1, "StartStep": 1, "Append": 3}
        # The submission with its claim, three steps and the outcome. The minimum leaves out background writes.
        assert min(commits) == 5


@pytest.mark.full
def test_a_threads_turn_asks_neither_for_its_history_nor_for_each_steps_name(tmp_path: Path) -> None:
    """A handler that has waited reads the thread anew. A step that is cut off is still known, or said to be unknown."""
    with app_cluster(tmp_path, APP, workers=1, change=one_shard) as cluster:
        client = cluster.client()

        def post(task: str, message: str) -> TaskHandle:
            return client.threads.post(task, message, user="ann", thread="a")

        def last_end() -> records.ThreadEvent:
            return next(each for each in reversed(client.threads.read("a", user="ann").events) if each.type == "end")

        requests = {"StartStep": 1, "Append": 3}
        wait_until(lambda: post("reader", "hi").result(timeout_s=WAIT_S) == requests, "the history comes with a turn")
        assert post("reader", "wait").result(timeout_s=WAIT_S) == requests | {"ReadThread": 1}
        assert last_end().effect_step_names == ["search", "book", "pay"]

        gate = tmp_path / "gate"
        stopped = post("payer", str(gate))
        wait_until(gate.exists, "the handler has the permission to pay")
        stopped.cancel()
        client.state.put("probe", "key", b"")  # By now the worker has stopped the attempt.
        gate.unlink()
        stopped.wait(timeout_s=WAIT_S)
        end = last_end()
        assert end.effect_step_names == ["book", "pay"] or end.has_unlisted_effects

        post("payer", "crash").wait(timeout_s=WAIT_S)
        assert last_end().has_unlisted_effects


@pytest.mark.full
def test_a_turn_and_its_subscription_are_one_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the first turn subscribes by itself, because it opens the stream."""
    subscribed = []
    subscribe = following.FollowStream.subscribe

    def counted_subscribe(stream: following.FollowStream, wanted: Any, *arguments: Any, **options: Any) -> Any:
        subscribed.append(wanted.id)
        return subscribe(stream, wanted, *arguments, **options)

    monkeypatch.setattr(following.FollowStream, "subscribe", counted_subscribe)
    monkeypatch.setattr(following, "UNTAKEN_S_MAX", WAIT_S)
    monkeypatch.setattr(following, "IDLE_CHECKS", 1_000)
    with app_cluster(tmp_path, APP, workers=1, change=one_shard) as cluster:
        threads = cluster.client().threads
        for _ in range(3):
            assert threads.post("reader", "hi", user="ann", thread="a").result(timeout_s=WAIT_S)
    assert len(subscribed) == 1


@pytest.mark.full
def test_a_task_makes_no_more_python_calls(tmp_path: Path) -> None:
    """Count them in both workers and the handler process. The minimum of many tasks leaves out periodic work."""
    (tmp_path / "sitecustomize.py").write_text(STARTUP.format(directory=str(tmp_path)))
    with app_cluster(tmp_path, APP, change=one_shard) as cluster:
        client, counts = cluster.client(), {}
        address = client.tasks.catalog().instances[client.shards.list().shards[0].primary].gateway_address
        headers = {"Authorization": f"Bearer {client.tokens.create('counter')}"}
        with closing(HTTPConnection(address, timeout=WAIT_S)) as http:
            for name in CALLS_REACHED:
                in_workers, in_handlers = [], []
                for _ in range(60):
                    before = read_counts(tmp_path)
                    http.request("POST", f"/v1/tasks/{name}?user=ann&wait_s=45", "{}", headers)
                    in_handlers.append(json.load(http.getresponse())["result"])
                    in_workers.append(read_counts(tmp_path) - before)
                counts[name] = min(in_workers) + min(filter(None, in_handlers))
    assert all(0.7 < counts[name] / reached <= 1.1 for name, reached in CALLS_REACHED.items()), counts


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="needs a signal, and a worker without a gateway's work")
def test_a_first_token_makes_no_more_passes_through_the_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever else a worker does delays a P0 turn once for each pass."""
    counter = tmp_path / "passes"
    (tmp_path / "sitecustomize.py").write_text(COUNT_PASSES.format(path=str(counter), test_process_id=os.getpid()))
    message = Turn(User("ann", ""), time.monotonic(), tokens=1).message
    body = json.dumps({"model": "urgent", "stream": True, "messages": [{"role": "user", "content": message}]})
    with api_server(MODEL) as model_url:
        monkeypatch.setenv("OPENAI_BASE_URL", model_url)
        monkeypatch.setenv("OPENAI_API_KEY", "unused")
        with app_cluster(tmp_path, "tools.benchmarks.overload.app:app", workers=1) as cluster:
            client = cluster.client()
            address = wait_until(lambda: client.tasks.catalog().instances["w1"].critical_address, "it has an entrance")
            headers = {"Authorization": f"Bearer {client.tokens.create('counter', user='ann')}"}

            def count_passes(thread: int) -> int:
                before = read_passes(counter)
                http.request("POST", "/v1/chat/completions", body, headers | {"X-Thread-Id": f"t{thread}"})
                response = http.getresponse()
                next(line for line in response if MARK.encode() in line)
                passes = read_passes(counter) - before
                response.read()
                return passes

            with closing(HTTPConnection(address, timeout=WAIT_S)) as http:
                count_passes(0)
                os.kill(cluster.process("w1").process_id, signal.SIGUSR2)
                counts = [count_passes(1)]
                while min(counts) > PASSES_MAX and len(counts) < TRIES_MAX:
                    counts.append(count_passes(len(counts) + 1))
    assert PASSES_MAX / 2 < min(counts) <= PASSES_MAX, counts
