"""Fill one cluster with waiting tasks and then with schedules, measure it at rest, and kill one of their owners."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psutil

from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster, WaitTimeout, wait_until
from tools.benchmarks.result import OURS, Emit, Params
from tools.benchmarks.turn.systems import TurnError
from worker_agent.cluster.telemetry.resources import own_bytes

PER_USER = 10
BATCH = 500
THREADS = 32
TIMEOUT_S = 120
WOKEN_MAX = 1_000
PROBES = 24
"""Schedules that run every second, with enough users to be in every shard."""
YEAR_S = 365 * 86_400


class Fleet:
    """A running cluster, and what has been put in it."""

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._client = cluster.client(timeout_s=TIMEOUT_S)
        self._task_ids: list[str] = []
        self._schedules = 0

    def measure(self, emit: Emit, count: int, rest_s: float) -> None:
        """Emit the cost of `count` of each, and how many survive. Raises TurnError and WaitTimeout."""
        self._rest(emit, {"holds": "nothing"}, rest_s / 4, rest_s)
        for kind, add in (("waiting tasks", self._add_waits), ("schedules", self._add_schedules)):
            add(BATCH)  # The first ones pay for imports, connections and buffers.
            before_bytes, adding_s = self._memory_bytes(), _time_s(add, count // 2)
            time.sleep(rest_s / 2)
            halfway_bytes = self._memory_bytes()
            adding_s += _time_s(add, count // 2)
            emit(OURS, "created_per_s", count / adding_s, "1/s", {kind: count})
            # The collectors pass over new rows once, within a minute. That belongs to creating them.
            self._rest(emit, {kind: count}, 1.1 * rest_s, rest_s)
            after_bytes = self._memory_bytes()
            emit(OURS, "memory_each_kib", (after_bytes - before_bytes) / count / 1_024, "KiB", {kind: count})
            emit(OURS, "memory_marginal_kib", (after_bytes - halfway_bytes) / (count / 2) / 1_024, "KiB", {kind: count})
        self._fail_over(emit, count)

    def _add_waits(self, count: int) -> None:
        for _ in range(count // BATCH):
            numbers = range(len(self._task_ids), len(self._task_ids) + BATCH)
            for handle in self._client.tasks.submit_many({"name": "wait", "user": _user(each)} for each in numbers):
                if isinstance(handle, CoordinatorError):
                    raise TurnError(f"a task was refused: {handle}")
                self._task_ids.append(handle.id)
            wait_until(lambda: self._parked() >= len(self._task_ids) - 3 * BATCH, TIMEOUT_S, "the tasks begin to wait")
        wait_until(lambda: self._parked() == len(self._task_ids), TIMEOUT_S, "all tasks are parked")

    def _add_schedules(self, count: int) -> None:
        def create(number: int) -> None:
            arguments = {"count": PER_USER, "every_s": YEAR_S}
            self._client.tasks.submit("plan", arguments, user=_user(number)).result(TIMEOUT_S)

        _each(create, range(self._schedules, self._schedules + count, PER_USER))
        self._schedules += count

    def _rest(self, emit: Emit, params: Params, settle_s: float, rest_s: float) -> None:
        time.sleep(settle_s)
        before_s, begun_s = self._cpu_s(), time.perf_counter()
        time.sleep(rest_s)
        emit(OURS, "idle_cpu", 100 * (self._cpu_s() - before_s) / (time.perf_counter() - begun_s), "% core", params)
        emit(OURS, "slots_used", sum(pool.running for pool in self._client.pools.list()), "slots", params)

    def _fail_over(self, emit: Emit, count: int) -> None:
        client, probes = self._client, [f"probe{number}" for number in range(PROBES)]
        _each(lambda user: client.schedules.create("beat", "beat", user=user, every_s=1), probes)
        self._cluster.kill(client.shards.locate([_user(0)]).locations[0].primary)
        killed_s = time.time()
        client.tasks.handle(self._task_ids[0]).get()  # The client retries until the task's new owner answers.
        emit(OURS, "failover_s", time.time() - killed_s, "s", {"waiting tasks": count})

        def has_run(user: str) -> bool:
            run = client.schedules.get("beat", user=user).last_run
            return run is not None and run.due_unix_ms > 1_000 * killed_s

        for user in probes:
            wait_until(lambda: has_run(user), TIMEOUT_S, "schedules run again")  # noqa: B023
        emit(OURS, "failover_s", time.time() - killed_s, "s", {"schedules": count})
        _each(lambda user: client.schedules.delete("beat", user=user), probes)

        def count_schedules(user: str) -> int:
            return sum(bool(each.next_run_unix_ms) for each in client.schedules.list(user=user))

        def wakes(task_id: str) -> bool:
            (handle := client.tasks.handle(task_id)).signal("go")
            return bool(handle.result(TIMEOUT_S))

        found = _each(count_schedules, [_user(number) for number in range(0, self._schedules, PER_USER)])
        emit(OURS, "lost", self._schedules - sum(found), "of them", {"schedules": count})
        with suppress(WaitTimeout):  # A shard that a repair has just moved is not counted while it loads.
            wait_until(lambda: self._parked() >= len(self._task_ids), TIMEOUT_S, "all tasks are parked")
        emit(OURS, "lost", len(self._task_ids) - self._parked(), "of them", {"waiting tasks": count})
        _each(wakes, random.sample(self._task_ids, min(count // 10, WOKEN_MAX)))

    def _parked(self) -> int:
        return sum(queue.delayed for queue in self._client.queues.list())

    def _processes(self) -> list[psutil.Process]:
        cluster = self._cluster
        daemons = [psutil.Process(cluster.process(each).process_id) for each in cluster.master_ids + cluster.worker_ids]
        return [*daemons, *(child for each in daemons for child in each.children(recursive=True))]

    def _cpu_s(self) -> float:
        return sum(sum(each.cpu_times()[:4]) for each in self._processes())

    def _memory_bytes(self) -> int:
        """Return the resident memory of all processes, without mapped files, which the system can reclaim."""
        return sum(map(own_bytes, self._processes()))


def _time_s(add: Callable[[int], None], count: int) -> float:
    begun_s = time.perf_counter()
    add(count)
    return time.perf_counter() - begun_s


def _user(number: int) -> str:
    return f"user{number // PER_USER}"


def _each[Item, Outcome](function: Callable[[Item], Outcome], items: Sequence[Item]) -> list[Outcome]:
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(function, items))
