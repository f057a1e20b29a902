"""Launches on a real cluster: the newest launch cancels the previous one, and clusterctl follows a run's output."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.formatting import local_time
from coordinator.common.model.cron import CronJobSpec, OverlapPolicy, RetryPolicy
from coordinator.common.model.errors import Refused
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until

CLUSTERCTL = str(Path(sys.executable).with_name("clusterctl"))
RUN = """
import os, signal, sys, time
sink = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
def say(word):
    line = f"{word} {os.environ['LAUNCH_TOKEN']}\\n".encode()
    os.write(sink, line)
    os.write(1, line)
def end(*_):
    say("end")
    sys.exit(0)
signal.signal(signal.SIGTERM, end)
say("begin")
while True: time.sleep(1)
"""

LASTING = """
import os, sys, time
sink = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
while True:
    os.write(sink, f"{os.environ['LAUNCH_ATTEMPT']} {os.environ['LAUNCH_WORKER']}\\n".encode())
    time.sleep(0.05)
"""


def few_shards(config: ClusterConfig) -> ClusterConfig:
    """Use few shards, because these tests do not depend on them."""
    return replace(config, placement=replace(config.placement, shards=4))


def follow(cluster: LocalCluster, *arguments: str) -> subprocess.Popen[str]:
    """Start `clusterctl cron logs` in the background."""
    command = [CLUSTERCTL, "--config", str(cluster.config_path), "cron", "logs", "tick", *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.mark.full
def test_the_newest_launch_wins_and_its_output_is_followed(tmp_path: Path) -> None:
    """With cancel_previous, each run stops before the next starts. clusterctl follows a run's output to its end."""
    sink = tmp_path / "sink"
    spec = CronJobSpec(
        id="tick",
        schedule="*/5 * * * * *",
        command=(sys.executable, "-S", "-c", RUN, str(sink)),
        overlap=OverlapPolicy.CANCEL_PREVIOUS,
    )
    with Cluster(tmp_path / "cluster", masters=1, workers=2, change=few_shards) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        client.cron.apply([from_proto(records.CronJobSpec, job_spec_to_proto(spec))])
        wait_until(lambda: sink.exists() and sink.read_text(), "the first run")
        with follow(cluster, "--follow") as following:
            assert following.stdout is not None
            word, token = following.stdout.readline().split()
            assert word == "begin"
            following.wait(WAIT_S)
            # `communicate` would skip a line that `readline` has buffered.
            rest, errors = following.stdout.read(), following.stderr.read()
        assert (rest, errors, following.returncode) == (f"end {token}\n", "", 0)
        wait_until(lambda: sink.read_text().count("end") >= 3, "three runs that were stopped")
        client.cron.set_paused("tick", True)
        with contextlib.suppress(Refused):  # The pause may come between two runs.
            client.cron.cancel("tick", reason="the test is over")

        def ended() -> list[records.Launch]:
            launches = list(client.cron.history(job_id="tick").launches)
            return launches if all(launch.finished_unix_ms for launch in launches) else []

        launches = wait_until(ended, "the end of all launches")[::-1]
        lines = [line.split() for line in sink.read_text().splitlines()]
        assert [word for word, _ in lines] == ["begin", "end"] * (len(lines) // 2)  # Runs never overlap.
        assert [begin for begin, _ in zip(lines[::2], lines[1::2], strict=True)] == [
            ["begin", end[1]] for end in lines[1::2]
        ]
        ran = [launch for launch in launches if launch.started_unix_ms]
        assert {launch.state for launch in ran} == {"cancelled"}
        # A run that was stopped before it installed its signal handler has written nothing.
        heard = [launch for launch in ran if launch.exit_status != -signal.SIGTERM]
        tokens = [f"tick/{launch.scheduled_at_unix_ms}/{launch.attempt}" for launch in heard]
        assert tokens == [token for word, token in lines if word == "begin"]
        at_ms = heard[0].scheduled_at_unix_ms
        with follow(cluster, "--at", local_time(at_ms)) as reading:
            printed, errors = reading.communicate(timeout=WAIT_S)
        assert (printed, errors) == (f"begin {tokens[0]}\nend {tokens[0]}\n", "")
        # If the worker is down, clusterctl shows the output tail that the masters keep, with a notice.
        cluster.stop([heard[0].worker])
        with follow(cluster, "--at", local_time(at_ms)) as reading:
            printed, errors = reading.communicate(timeout=WAIT_S)
        assert printed == f"begin {tokens[0]}\nend {tokens[0]}\n"
        assert "showing the last" in errors


def short_lease(config: ClusterConfig) -> ClusterConfig:
    """Use a lease short enough to expire during the test."""
    session = replace(config.session, heartbeat_s=0.3, suspect_s=0.9, session_lease_s=3.0)
    return replace(few_shards(config), session=session)


@pytest.mark.full
@pytest.mark.skipif(sys.platform == "win32", reason="kill -9")
def test_run_of_a_killed_worker_ends_before_the_next_attempt(tmp_path: Path) -> None:
    """After kill -9 of a worker, its run continues for a while but ends before the next attempt starts."""
    sink = tmp_path / "sink"
    spec = CronJobSpec(
        id="tick",
        schedule="* * * * * *",
        command=(sys.executable, "-S", "-c", LASTING, str(sink)),
        overlap=OverlapPolicy.SKIP,
        retry=RetryPolicy.ON_LOST,
        retry_backoff_s=0.1,
    )
    with Cluster(tmp_path / "cluster", masters=1, workers=2, change=short_lease) as cluster:
        cluster.start()
        cluster.wait_ready()
        cluster.client().cron.apply([from_proto(records.CronJobSpec, job_spec_to_proto(spec))])

        def running() -> list[records.Launch]:
            found = cluster.client().cron.history(job_id="tick").launches
            return [launch for launch in found if launch.state == "running"]

        first = wait_until(running, "the first attempt")[0]
        wait_until(sink.exists, "what it does")
        cluster.kill(first.worker)
        lines_then = len(sink.read_text().splitlines())
        wait_until(lambda: any(line[0] == "2" for line in sink.read_text().splitlines()), "the second attempt")
        cluster.client().cron.set_paused("tick", True)
        # Wait long enough for a leftover run to show up. A run writes twenty lines per second.
        seen = len(sink.read_text().splitlines())
        wait_until(lambda: len(sink.read_text().splitlines()) > seen + 40, "more of it")
        lines = sink.read_text().splitlines()
    before = [line for line in lines if line == f"1 {first.worker}"]
    assert lines[: len(before)] == before, "the first attempt wrote beside the second"
    assert len(before) > lines_then + 10, "the run was to go on while the lease held"
