"""Tasks on real processes while instances and owners are killed and shards move.

Traffic runs throughout. In addition, each fault hits tasks that are held between a completed step and their commit.
"""

from __future__ import annotations

import json
import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.records import TaskInfo
from coordinator.common.config.sections.tasks import PoolSettings, TaskSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.fleet.tasks.model import DEFAULT_SLOTS
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.owners import owner_of
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.campaign

PRIORITIES = ("P0", "P2", "P4", "P6")
"""One class of each queue."""


class Workload:
    """Submits messages and checks what became of them."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.client = cluster.client()
        self.journal = cluster.directory / "journal"
        self.journal.touch()
        self.stopping = threading.Event()
        self._histories: defaultdict[str, list[str]] = defaultdict(list)
        self._finished: dict[str, TaskInfo] = {}
        """The first final record seen for each message."""

    def submit(self, user: str, priority: str, gate: str = "") -> TaskHandle:
        """Submit the user's next message, retrying with one idempotency key until it is accepted."""
        message = f"{user}/{len(self._histories[user])}"
        self._histories[user].append(message)
        arguments = {"journal": str(self.journal), "message": message, "gate": gate}
        return wait_until(
            lambda: self.client.tasks.submit(
                "append", arguments, user=user, priority=priority, idempotency_key=message
            ),
            f"{message} is accepted",
            WAIT_S,
        )

    def collect(self, handles: list[TaskHandle]) -> None:
        for handle in handles:
            task = handle.wait(WAIT_S)
            self._finished[json.loads(task.arguments)["message"]] = task

    def converse(self, user: str) -> None:
        """Send messages through all four queues until stopped."""
        while not self.stopping.wait(0.05):
            self.collect([self.submit(user, priority) for priority in reversed(PRIORITIES)])

    @contextmanager
    def holding(self, name: str) -> Iterator[set[str]]:
        """Hold two tasks per queue after their step, and yield their instances. Finish them on exit."""
        gate = self.journal.with_name(name)
        handles = [self.submit(f"{name}{index}", priority, str(gate)) for index, priority in enumerate(PRIORITIES * 2)]
        wait_until(lambda: all(list(handle.steps()) for handle in handles), f"{name}: steps are stored")
        yield {handle.get().attempts[-1].instance_id for handle in handles}
        gate.touch()
        self.collect(handles)

    def check(self) -> None:
        completed: dict[str, str] = {}
        for message, event, value in map(str.split, self.journal.read_text().splitlines()):
            if event == "ran":
                assert message not in completed, f"the completed step of {message} ran again"
            else:
                assert completed.setdefault(message, value) == value
        assert completed.keys() == self._finished.keys()
        for message, task in self._finished.items():
            assert task.state == "succeeded", task
            assert json.loads(task.result) == completed[message]
            assert self.client.tasks.handle(task.id).get() == task, "a final record changed"
        for user, history in self._histories.items():
            entry = self.client.state.get(user, "history")
            assert entry is not None
            assert json.loads(entry.value) == history
        assert not self.client.tasks.list(states=["waiting", "running", "failed"]).tasks
        assert any(len(task.attempts) > 1 for task in self._finished.values()), "no attempt was lost"


def inject_faults(cluster: LocalCluster, work: Workload) -> None:
    def recover() -> None:
        cluster.start()
        cluster.wait_ready()

    with work.holding("instance") as instances:
        cluster.kill(instances.pop())
    recover()
    with work.holding("owner"):
        cluster.kill(owner_of(work.client, "owner0"))
    recover()
    with work.holding("move"):
        host = owner_of(work.client, "move0")
        work.client.nodes.drain(host)
        wait_until(lambda: owner_of(work.client, "move0") not in ("", host), "the shard moves")


def test_accepted_tasks_finish_exactly_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every accepted task reaches one final state, no completed step runs again, and histories are exact."""
    monkeypatch.setenv("PYTHONPATH", str(ROOT))

    def configure(config: ClusterConfig) -> ClusterConfig:
        pool = PoolSettings("default", balancer="least_connections", slow_start_s=0)
        return replace(
            config,
            placement=replace(config.placement, shards=4),
            tasks=TaskSettings(lease_s=3, backoff_s=0.05, pools=(pool,)),
            workers=tuple(replace(worker, app="tests.support.apps.journal_agent:app") for worker in config.workers),
        )

    with Cluster(tmp_path / "cluster", masters=1, workers=4, change=configure) as cluster:
        cluster.start()
        cluster.wait_ready()
        work = Workload(cluster)
        wait_until(lambda: any(pool.slots == 4 * DEFAULT_SLOTS for pool in work.client.pools.list()), "all slots")
        with ThreadPoolExecutor() as threads:
            conversations = [threads.submit(work.converse, user) for user in ("ann", "bob", "eve")]
            try:
                inject_faults(cluster, work)
            finally:
                work.stopping.set()
        for conversation in conversations:
            conversation.result()
        work.check()
    for log in (cluster.directory / "logs").iterdir():
        assert "Traceback" not in log.read_text(), log
