"""What `clusterctl nodes drain --wait` and `tools/node-leave` wait for and print while a worker still has runs."""

from __future__ import annotations

from types import SimpleNamespace

import click
import pytest
from click.testing import CliRunner, Result

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.cli import drain as emptying
from coordinator.cli import main as cli_main
from coordinator.cli.drain import REFRESH_S, SETTLE_S, DrainMonitor
from coordinator.cli.join_leave import wait_drained
from coordinator.cli.nodes import nodes_table
from coordinator.common.console.formatting import local_time
from coordinator.common.model.cron import CronJobSpec, RetryPolicy
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.local.errors import LocalError
from tests.support.fakes.session import FakeSession

BEGAN_MS = 1_711_825_200_000
BEGAN = local_time(BEGAN_MS)
JOBS = {"nightly": RetryPolicy.NEVER, "tick": RetryPolicy.ON_LOST}


class FakeCluster:
    """A fake client for a cluster whose draining worker w1 has the given shards and running jobs."""

    def __init__(self, *running: str, shards: int = 0) -> None:
        self.nodes = SimpleNamespace(list=self.list_nodes, drain=self.drain_node)
        self.cron = SimpleNamespace(list=self.list_jobs, history=self.list_launches)
        self.running = list(running)
        self.shards = shards
        self.counted: int | None = None
        """Overrides the number of runs that the worker reports."""
        self.looks = 0
        self.owner = "w2"
        """The owner of all jobs."""
        self.tasks, self.accepts_tasks = 0, False
        self.heartbeat_age_ms = 0

    def close(self) -> None:
        """Do nothing."""

    def drain_node(self, node_id: str, *, dry_run: bool = False) -> records.DrainNodeResponse:
        """Report the drain as safe."""
        return records.DrainNodeResponse(safe=True)

    def list_nodes(self, *, node_id: str = "") -> records.ListNodesResponse:
        """Return the worker."""
        node = records.Node(id="w1", state="draining", drain_requested=True)
        launches = len(self.running) if self.counted is None else self.counted
        metrics = records.NodeMetrics(
            running_launches=launches, running_tasks=self.tasks, accepts_tasks=self.accepts_tasks
        )
        view = records.NodeView(
            node=node,
            replicas=self.shards,
            jobs=len(JOBS) if self.owner == node.id else 0,
            connected=True,
            heartbeat_age_ms=self.heartbeat_age_ms,
            metrics=metrics,
        )
        return records.ListNodesResponse(nodes=[view])

    def list_jobs(self) -> records.ListJobsResponse:
        """Return the jobs; another worker also runs one launch of each."""
        self.looks += 1
        specs = [CronJobSpec(id=name, schedule="* * * * *", command=("true",), retry=JOBS[name]) for name in JOBS]
        jobs = [
            records.CronJob(spec=from_proto(records.CronJobSpec, job_spec_to_proto(spec)), owner=self.owner)
            for spec in specs
        ]
        return records.ListJobsResponse(jobs=[records.CronJobView(job=job, running=1) for job in jobs])

    def list_launches(self, *, job_id: str, latest: int) -> records.ListLaunchesResponse:
        """Return running and ended launches."""
        stand: list[tuple[str, records.LaunchState]] = [("w2", "running"), ("w1", "succeeded")]
        stand += [("w1", "running") for each in self.running if each == job_id]
        launches = [
            records.Launch(
                job_id=job_id,
                attempt=1,
                worker=worker,
                state=state,
                trigger="schedule",
                started_unix_ms=BEGAN_MS,
            )
            for worker, state in stand
        ]
        return records.ListLaunchesResponse(launches=launches)


def drain(cluster: FakeCluster, *options: str) -> Result:
    """Run the drain command."""
    session = FakeSession(cluster)
    return CliRunner().invoke(cli_main.cli, ["nodes", "drain", "w1", *options], obj=session, standalone_mode=False)


def test_a_worker_is_empty_once_its_runs_have_ended() -> None:
    """Shards are reported first, then runs with their start times; a deleted job's run counts without a name."""
    cluster, now_s = FakeCluster("nightly", shards=3), [0.0]
    waiting = DrainMonitor(cluster, "w1", now=lambda: now_s[0])  # type: ignore[arg-type]
    assert waiting.left() == "w1: 3 shards and 0 jobs left, 0 as primary"
    cluster.shards = 0
    assert waiting.left() == f"w1: runs left: nightly since {BEGAN}"
    now_s[0] += SETTLE_S
    cluster.running, cluster.counted = [], 1
    now_s[0] += REFRESH_S
    assert waiting.left() == "w1: runs left: 1 more reported by the worker"
    cluster.counted = 0
    assert waiting.left() is None


def test_a_drain_names_the_jobs_that_stay() -> None:
    """It lists them once, however long it waits."""
    cluster = FakeCluster()
    cluster.owner = "w1"
    monitor = DrainMonitor(cluster, "w1")  # type: ignore[arg-type]
    for _ in range(2):
        assert str(monitor.left()).endswith("waiting for another owner of nightly, tick")
    assert cluster.looks == 1


def test_a_drain_waits_for_tasks() -> None:
    """An idle instance is not empty until it has noticed the drain, because it may still get a task."""
    cluster, now_s = FakeCluster(), [0.0]
    monitor = DrainMonitor(cluster, "w1", now=lambda: now_s[0])  # type: ignore[arg-type]
    cluster.accepts_tasks = True
    assert monitor.left() == "w1: still accepting tasks"
    now_s[0] += SETTLE_S
    cluster.accepts_tasks = False
    assert monitor.left() is not None
    now_s[0] += SETTLE_S
    cluster.tasks = 2
    assert monitor.left() == "w1: tasks left: 2"
    assert monitor.left_behind() == "tasks left: 2; if w1 is stopped now, its tasks are interrupted"
    cluster.tasks = 0
    assert monitor.left() is None


def test_a_drain_waits_for_a_later_heartbeat() -> None:
    """A stateless worker reports every 2 s, so its first idle heartbeat may miss a task that was on its way."""
    cluster, now_s = FakeCluster(), [0.0]
    monitor = DrainMonitor(cluster, "w1", now=lambda: now_s[0])  # type: ignore[arg-type]
    assert monitor.left() is not None
    now_s[0], cluster.heartbeat_age_ms = 1.9, 1_900
    assert monitor.left() is not None
    now_s[0], cluster.heartbeat_age_ms = 2.1, 100
    assert monitor.left() is None


def test_drain_waits_for_a_launch_committed_ahead() -> None:
    """A worker that just lost its last job may hold a launch that is not due yet and is not reported as a run."""
    cluster, now_s = FakeCluster(), [0.0]
    waiting = DrainMonitor(cluster, "w1", now=lambda: now_s[0])  # type: ignore[arg-type]
    assert "a run may be about to begin" in str(waiting.left())
    now_s[0] += 1.0
    cluster.running = ["tick"]
    assert waiting.left() == f"w1: runs left: tick since {BEGAN}"
    now_s[0] += 3_600
    cluster.running = []
    assert waiting.left() is None


def test_drain_polls_rarely_during_a_long_run() -> None:
    """Listing runs queries all jobs, so it happens only every few seconds while the run count is unchanged."""
    cluster, now_s = FakeCluster("nightly"), [0.0]
    waiting = DrainMonitor(cluster, "w1", now=lambda: now_s[0])  # type: ignore[arg-type]
    for _ in range(400):
        assert waiting.left() is not None
        now_s[0] += 0.25
    assert cluster.looks == 100 / REFRESH_S


def test_drain_reports_remaining_runs_and_their_outcome() -> None:
    """On timeout or with --force, the output says whether each run would be lost or retried."""
    fate = f"runs left: nightly since {BEGAN}, tick since {BEGAN}; if w1 is stopped now, nightly is lost, tick starts"
    late = drain(FakeCluster("nightly", "tick"), "--wait", "--wait-timeout", "0")
    said = " ".join(late.output.split())
    assert late.return_value == 1
    assert "error: w1 is not empty after " in said
    assert f"{fate} over elsewhere. The drain continues" in said
    forced = drain(FakeCluster("nightly", "tick"), "--wait", "--force")
    said = " ".join(forced.output.split())
    assert forced.return_value == 0
    assert said.startswith("w1 has no shards and no jobs, after ")
    assert f"{fate} over elsewhere" in said
    assert "can be stopped" not in said
    assert isinstance(drain(FakeCluster(), "--force").exception, click.UsageError)


def test_drain_says_when_the_worker_can_be_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without runs nothing else is said, also with --force."""
    monkeypatch.setattr(emptying, "SETTLE_S", 0.0)
    for options in (("--wait",), ("--wait", "--force")):
        assert drain(FakeCluster(), *options).output.endswith("; it can be stopped\n")


def test_a_dry_run_lists_its_moves_on_request() -> None:
    """Each row says whether the move could start at once."""
    moves = [
        records.PlannedMove(shard_id=3, kind="drain", source="w1", target="w2", reason="leaving", within_budget=True),
        records.PlannedMove(shard_id=4, kind="surplus", source="w1", reason="spare"),
    ]
    cluster = FakeCluster()
    cluster.nodes.drain = lambda node_id, dry_run: records.DrainNodeResponse(safe=True, moves=moves)
    assert "SHARD" not in drain(cluster, "--dry-run").output
    lines = drain(cluster, "--dry-run", "--moves").output.splitlines()
    assert [line.split() for line in lines[-3:]] == [
        ["SHARD", "KIND", "FROM", "TO", "NOW", "REASON"],
        ["3", "drain", "w1", "w2", "yes", "leaving"],
        ["4", "surplus", "w1", "-", "later", "spare"],
    ]


def test_node_leave_refuses_a_worker_with_active_runs() -> None:
    """node-leave fails with the remaining runs and advice; with --force it continues and names what it ends."""
    with pytest.raises(LocalError, match="nightly is lost; the drain continues; repeat the command, or add --force"):
        wait_drained(FakeCluster("nightly"), "w1", 0.0, False)  # type: ignore[arg-type]
    summary = wait_drained(FakeCluster("nightly"), "w1", 0.0, True)  # type: ignore[arg-type]
    assert summary.endswith("; if w1 is stopped now, nightly is lost")


def test_the_list_shows_that_a_worker_without_shards_is_not_empty() -> None:
    """The list shows a draining worker's run count next to its state."""
    assert "draining, 1 runs" in nodes_table(FakeCluster("tick").nodes.list().nodes)
    assert "draining, 2 run " in nodes_table(FakeCluster("tick", "tick").nodes.list().nodes)
    assert "run" not in nodes_table(FakeCluster().nodes.list().nodes)
