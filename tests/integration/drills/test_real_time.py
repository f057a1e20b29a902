"""Drills with the default settings and no speed-up. Run them on a machine that is otherwise idle."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from coordinator.common.model.errors import CoordinatorError
from tests.integration.drills.operator import Operator, operate
from tests.support.problems import own_problems
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.campaign

PAGE_S = 180


def test_a_provider_that_only_answers_429_pages_within_three_minutes(tmp_path: Path) -> None:
    with operate(tmp_path, 1) as operator:
        operator.provider.status, cause = 429, "the model endpoint at 127.0.0.1 returned HTTP 429"
        for number in range(150):
            operator.client.tasks.submit("ask", {}, user=f"user-{number}")
        assert cause in wait_until(lambda: own_problems(operator.client), "a problem is shown")[0]
        operator.wait_for_page("provider_unavailable", cause, timeout_s=PAGE_S - 30)
        operator.wait_for_first_problem(cause)
        assert cause in operator.clusterctl("bottlenecks")


def test_a_host_that_other_processes_saturate(tmp_path: Path) -> None:
    """The idle workers are not blamed, so nothing is scaled or restarted."""
    with operate(tmp_path, 1) as operator, ExitStack() as stack:
        for _ in range(6 * (os.cpu_count() or 1)):
            burner = subprocess.Popen([sys.executable, "-c", "import os\nos.nice(19)\nwhile True: pass"])
            stack.enter_context(burner)
            stack.callback(burner.kill)
        operator.wait_for_page("critical_cpu_usage", "host_cpu_percent=", timeout_s=PAGE_S)
        operator.wait_for_first_problem("the CPU is saturated")
        operator.wait_for_page("master_cpu_usage", "master m1")
        assert "✕" in operator.overview("Masters")
        assert "emergency" in operator.overview("CPU usage")
        output = operator.clusterctl("bottlenecks")
        assert "cpu_saturation on node w1: high, active" in output
        assert "other processes load the host" in output
        assert not operator.client.bottlenecks.list().remediations


@contextmanager
def watching(operator: Operator) -> Iterator[set[str]]:
    """Collect every problem that the status shows during the block, under a steady load."""
    seen, done, client = set[str](), threading.Event(), operator.cluster.client()

    def watch() -> None:
        while not done.wait(0.1):
            with suppress(CoordinatorError):
                seen.update(own_problems(client))
                client.tasks.submit("hold", {"until": "."})

    (thread := threading.Thread(target=watch)).start()
    try:
        yield seen
    finally:
        done.set()
        thread.join()


def test_a_scale_out_and_a_rolling_restart_are_no_problem(tmp_path: Path) -> None:
    with operate(tmp_path, 1, masters=3) as operator:
        cluster, client, release = operator.cluster, operator.client, tmp_path / "release"
        operator.wait_until_well()
        with watching(operator) as seen:
            tasks = [client.tasks.submit("crunch", {"until": str(release)}) for _ in range(4)]
            wait_until(lambda: client.scaling.status().pools[0].ready == 2, "the pool has grown", 2 * WAIT_S)
            release.touch()
            for task in tasks:
                task.result(WAIT_S)
            cluster.add_worker("w3")
            cluster.wait_ready()
            for master in cluster.master_ids:
                cluster.restart(master)
                cluster.wait_rejoined(master)
            for worker in ("w1", "w2"):
                cluster.restart(worker)
                cluster.wait_ready()
                wait_until(lambda: client.metrics.current("pool")["gpt"].get("slots") == 20, "both take tasks")
        assert not seen
        assert not [each for each in operator.pager.received if "_usage" not in each["title"]]
