"""Step the wall clocks of six network hosts while users chat. Run with `-s` to see the delays."""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Iterable
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.client import ClusterClient
from tests.support.faults.faketime import faketime_variables
from tests.support.faults.hosts import MASTERS, WORKERS, loaded_cluster, run_on_hosts
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.cluster.session.cluster_clock import STEP_AFTER_S

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(6 * WAIT_S)]

HOSTS = (*MASTERS, *WORKERS)
STEP_S = 600
EVERY_2_S = "*/2 * * * * *"


def set_clocks(directory: Path, hosts: Iterable[int], offset_s: int) -> None:
    for host in hosts:
        draft = directory.parent / "draft"
        draft.write_text(f"+{offset_s}\n")
        draft.replace(directory.parent / f"clock{host}")


def count_runs(client: ClusterClient) -> list[int]:
    """Return the runs so far of the user's schedule, of the loop, and of the cron job."""
    entries = [client.state.get("ann", "scheduled"), client.state.get("ann", "looped")]
    entries.append(client.state.get("cron", "scheduled"))
    return [int(each.value) if each else 0 for each in entries]


def wait_for_runs(client: ClusterClient, situation: str) -> None:
    started_s = time.monotonic()
    before = count_runs(client)

    def have_all_run() -> bool:
        return all(count >= earlier + 2 for count, earlier in zip(count_runs(client), before, strict=True))

    wait_until(have_all_run, f"two runs of each schedule {situation}, from {before}")
    print(f"{situation}: every schedule ran twice within {time.monotonic() - started_s:.1f} s", flush=True)  # noqa: T201


def wait_for_cluster_time(client: ClusterClient, offset_s: int) -> None:
    def has_followed() -> bool:
        task = client.tasks.submit("scheduled", user="probe").wait()
        return abs(task.submitted_unix_ms / 1000 - time.time() - offset_s) < STEP_S / 2

    time.sleep(STEP_AFTER_S)
    wait_until(has_followed, "the workers follow the leader's clock")


def step_clocks(directory: Path, faketime: Path) -> None:
    set_clocks(directory, HOSTS, 0)
    os.environ.update(faketime_variables(faketime), FAKETIME_CACHE_DURATION="1")
    with loaded_cluster(directory) as load:
        client = load.client
        loop = records.CronJobSpec(id="loop", schedule=EVERY_2_S, task="looped", fan_out=True)
        job = records.CronJobSpec(id="job", schedule=EVERY_2_S, task="scheduled", task_user="cron")
        client.cron.apply([loop, job])
        client.tasks.submit("plan", user="ann").result()
        running = [
            client.tasks.submit("keep_files", {"seconds": 75}, user=f"busy-{number}", deadline_s=STEP_S / 2)
            for number in range(3)
        ]

        set_clocks(directory, [int(client.status().leader_id[1:]), WORKERS[0]], STEP_S)
        wait_for_runs(client, "with the leader and a worker ahead")
        set_clocks(directory, HOSTS, STEP_S)
        wait_for_cluster_time(client, STEP_S)
        wait_for_runs(client, "with all clocks ahead")
        set_clocks(directory, HOSTS, 0)
        wait_for_cluster_time(client, 0)
        wait_for_runs(client, "once the correction has lasted 30 s")

        tasks = [each.wait() for each in running]
        print("attempts of the long tasks:", [len(each.attempts) for each in tasks], flush=True)  # noqa: T201
        assert {each.state for each in tasks} == {"succeeded"}, [each.error for each in tasks]
        load.wait_for_all()
        print(f"the median turn took {statistics.median(load.latencies_s):.2f} s", flush=True)  # noqa: T201


def test_tasks_and_schedules_survive_clock_steps(tmp_path: Path, faketime: Path) -> None:
    """Two clocks jump ten minutes, then all do, and then all are corrected. No task or request fails."""
    run_on_hosts(step_clocks, tmp_path / "cluster", faketime.with_name("libfaketimeMT.so.1"))
