"""Per-second jobs while masters and owners are stopped, killed and paused: every second is accounted for, once.

`CRON_CHAOS_SECONDS` sets the length of the campaign (600 by default), and `CHAOS_SEED` the order of the faults.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.client import AsyncClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.faults.cron_chaos import Expected, check, command, read_sink, stats
from tests.support.waiting import WAIT_S

CAMPAIGN_S = float(os.environ.get("CRON_CHAOS_SECONDS", "600"))
SEED = int(os.environ.get("CHAOS_SEED", "1"))
WORKERS = 4
ALLOW, SKIP = "allow", "skip"
QUEUE, CANCEL = "queue", "cancel_previous"
NEVER, ON_LOST = "never", "on_lost"
ON_FAILURE = "on_failure"

log = logging.getLogger(__name__)
pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="SIGSTOP is POSIX's, and so is the shell")


def quick(config: ClusterConfig) -> ClusterConfig:
    """Use few shards, and leases short enough to expire during the test."""
    return replace(
        config,
        session=replace(config.session, heartbeat_s=0.3, suspect_s=0.9, session_lease_s=2.0),
        placement=replace(config.placement, shards=8, repair_delay_s=3.0, move_cooldown_s=2.0),
        # With so many random kills, a shard could be quarantined by chance, which would fail the test.
        moves=replace(config.moves, quarantine_workers=0),
        state=replace(config.state, replica_lease_s=0.8),
        cron=replace(config.cron, dispatch_timeout_s=2.0),
    )


def jobs(sink: Path) -> list[records.CronJobSpec]:
    """Return jobs that cover every possible outcome of a scheduled time.

    They are due every second, except the Python job, which is the most expensive and is due every third second.
    The job "whole" must never miss a second.
    """
    fails_first = 'if [ "$LAUNCH_ATTEMPT" = 1 ]; then exit 3; fi'
    made = [
        _job("never", sink, retry=NEVER, overlap=ALLOW, overlap_limit=100),
        _job("never-long", sink, "sleep 0.7", retry=NEVER, overlap=ALLOW, overlap_limit=100),
        _job("never-alone", sink, "sleep 4", retry=NEVER, overlap=SKIP),
        _job("lost", sink, "sleep 0.4", retry=ON_LOST, overlap=ALLOW, overlap_limit=100),
        _job("failing", sink, fails_first, retry=ON_FAILURE, overlap=ALLOW, overlap_limit=100),
        _job("queue", sink, "sleep 0.2", retry=ON_LOST, overlap=QUEUE, overlap_limit=5),
        _job("skip", sink, "sleep 1.2", retry=ON_LOST, overlap=SKIP),
        _job("newest", sink, "sleep 1.2", retry=NEVER, overlap=CANCEL),
        _job("hasty", sink, retry=NEVER, overlap=ALLOW, overlap_limit=100, start_deadline_s=1.0, jitter_s=1.0),
    ]
    whole = _job("whole", sink, retry=ON_LOST, overlap=ALLOW, overlap_limit=100, start_deadline_s=300.0)
    whole = replace(whole, attempts_max=20, catch_up="all", catch_up_window_s=600.0, catch_up_limit=600)
    python = _job("python", sink, retry=NEVER, overlap=ALLOW, overlap_limit=100)
    python = replace(
        python,
        command=[],
        python="tests.support.launch_targets:tell_sink",
        schedule="*/3 * * * * *",
        environment={"SINK": str(sink)},
    )
    return [*made, whole, python]


def _job(job_id: str, sink: Path, work: str = "", **fields: object) -> records.CronJobSpec:
    settings: dict[str, object] = {
        "overlap_limit": 10,
        "start_deadline_s": 30.0,
        "attempts_max": 6,
        "retry_backoff_s": 0.2,
        "retry_backoff_s_max": 2.0,
    }
    spec = records.CronJobSpec(
        id=job_id,
        schedule="* * * * * *",
        time_zone="UTC",
        priority_class=4,
        command=command(str(sink), work),
        timeout_s=20.0,
        catch_up="none",
    )
    return replace(spec, **(settings | fields))  # type: ignore[arg-type]


class Faults:
    """Injects faults into the leader and job owners. All daemons are running again after each fault."""

    def __init__(self, cluster: LocalCluster, client: AsyncClusterClient, seed: int) -> None:
        self.done: Counter[str] = Counter()
        self._cluster = cluster
        self._client = client
        self._rng = random.Random(f"faults {seed}")
        self._kinds: list[Callable[[], Awaitable[None]]] = []

    async def run(self, seconds: float) -> None:
        """Inject faults for `seconds`, in rounds that have every kind in random order."""
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            if not self._kinds:
                self._kinds = [
                    self.kill_leader,
                    self.kill_owner,
                    self.kill_leader_and_owner,
                    self.kill_owner_briefly,
                    self.pause_leader,
                    self.pause_owner,
                    self.pause_owner_beyond_its_lease,
                    self.pause_leader_kill_owner,
                    self.stop_owner,
                    self.stop_leader,
                    self.kill_masters,
                ]
                self._rng.shuffle(self._kinds)
            fault = self._kinds.pop()
            self.done[fault.__name__] += 1
            log.info("%.1f s left: %s", end_s - time.monotonic(), fault.__name__)
            await fault()
            await asyncio.sleep(self._rng.uniform(0.2, 2.0))

    async def leader(self) -> str:
        """Wait for a leader and return its id."""
        return await asyncio.to_thread(self._cluster.wait_leader)

    async def owner(self) -> str:
        """Return the owner of a random job."""
        while True:
            try:
                views = (await self._client.cron.list()).jobs
            except CoordinatorError:
                continue  # The client has already waited, so no sleep is needed.
            owners = sorted({view.job.owner for view in views if view.job.owner})
            if owners:
                return self._rng.choice(owners)
            await asyncio.sleep(0.05)

    async def kill_leader(self) -> None:
        """Kill the leader with SIGKILL and restart it after a random delay."""
        await self._kill(await self.leader())

    async def kill_owner(self) -> None:
        """Kill an owner with SIGKILL and restart it before or after its lease expires."""
        await self._kill(await self.owner())

    async def kill_owner_briefly(self) -> None:
        """Kill an owner and restart it before its lease expires. It returns without its runs."""
        owner = await self.owner()
        self._cluster.kill(owner)
        self._cluster.start([owner])

    async def kill_leader_and_owner(self) -> None:
        """Kill the leader and an owner at the same time."""
        owner, leader = await self.owner(), await self.leader()
        self._cluster.kill(owner)
        await self._kill(leader)
        self._cluster.start([owner])

    async def pause_leader(self) -> None:
        """Pause the leader so that another master may take over. Its stale decisions must then have no effect."""
        await self._pause(await self.leader(), self._rng.uniform(0.3, 4.0))

    async def pause_owner(self) -> None:
        """Pause an owner while its runs continue. It may become suspect."""
        await self._pause(await self.owner(), self._rng.uniform(0.3, 1.5))

    async def pause_owner_beyond_its_lease(self) -> None:
        """Pause an owner until its lease expires, while its runs continue. Their later actions must have no effect."""
        await self._pause(await self.owner(), self._rng.uniform(3.0, 5.0))

    async def pause_leader_kill_owner(self) -> None:
        """Kill an owner during a leader change."""
        owner, leader = await self.owner(), await self.leader()
        pausing = asyncio.create_task(self._pause(leader, self._rng.uniform(0.5, 2.0)))
        await self._kill(owner)
        await pausing

    async def stop_owner(self) -> None:
        """Stop an owner cleanly, which lets its runs finish, and restart it."""
        owner = await self.owner()
        await asyncio.to_thread(self._cluster.stop, [owner])
        self._cluster.start([owner])

    async def stop_leader(self) -> None:
        """Stop the leader cleanly, which transfers leadership, and restart it."""
        leader = await self.leader()
        await asyncio.to_thread(self._cluster.stop, [leader])
        self._cluster.start([leader])
        await asyncio.to_thread(self._cluster.wait_rejoined, leader)

    async def kill_masters(self) -> None:
        """Kill every master until the workers' leases have expired."""
        for master_id in self._cluster.master_ids:
            self._cluster.kill(master_id)
        await asyncio.sleep(self._rng.uniform(3.0, 6.0))
        self._cluster.start(self._cluster.master_ids)
        await self.leader()

    async def _kill(self, daemon_id: str) -> None:
        self._cluster.kill(daemon_id)
        await asyncio.sleep(self._rng.uniform(0.0, 4.0))
        self._cluster.start([daemon_id])

    async def _pause(self, daemon_id: str, seconds: float) -> None:
        process_id = self._cluster.process(daemon_id).process_id
        assert process_id is not None, f"{daemon_id} ended: {self._cluster.process(daemon_id).last_log_line()}"
        os.kill(process_id, signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            os.kill(process_id, signal.SIGCONT)


async def history(client: AsyncClusterClient, job_ids: list[str]) -> list[records.Launch]:
    """Return the full launch history of the jobs."""
    found: list[records.Launch] = []
    for job_id in job_ids:
        found += (await client.cron.history(job_id=job_id, latest=10_000)).launches
    return found


async def settle(client: AsyncClusterClient, job_ids: list[str], until_s: int) -> None:
    """Wait until every scheduled time before `until_s` is decided and its launch has ended."""
    open_now: list[str] = []
    try:
        async with asyncio.timeout(WAIT_S):
            while True:
                try:
                    views = (await client.cron.list()).jobs
                    open_now = [f"{v.job.spec.id} is undecided" for v in views if _decided_s(v.job) < until_s - 3]
                    for launch in await history(client, job_ids):
                        is_open = not launch.finished_unix_ms and launch.scheduled_at_unix_ms < until_s * 1_000
                        open_now += [str(launch)] if is_open else []
                    if not open_now:
                        return
                except CoordinatorError as error:
                    open_now = [str(error)]
                await asyncio.sleep(0.2)
    except TimeoutError:
        raise AssertionError(f"not settled within {WAIT_S:g} s: {open_now[:5]}") from None


def _decided_s(job: records.CronJob) -> float:
    return job.decided_until_unix_ms / 1_000


async def chaos(directory: Path, seconds: float, seed: int) -> None:
    """Run the jobs under faults, log the stats, and check the launches against their effects."""
    sink = directory / "sink"
    specs = jobs(sink)
    job_ids = [spec.id for spec in specs]
    with Cluster(directory, masters=3, workers=WORKERS, change=quick, tests_elections=True) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, credentials=cluster.credentials(), timeout_s=WAIT_S) as client:
            await client.change_settings(launches_kept=20_000)
            await client.cron.apply(specs)
            from_s = int(time.time()) + 1
            faults = Faults(cluster, client, seed)
            await faults.run(seconds)
            until_s = int(time.time())
            await settle(client, job_ids, until_s)
            # Read the sink first. A run starts only after its launch is committed, so the history covers it.
            seen = read_sink(sink.read_text())
            launches = await history(client, job_ids)
        cluster.raise_if_dead()
    expected = [
        Expected(
            spec.id,
            spec.retry == NEVER,
            3 if spec.python else 1,
            is_whole=spec.id == "whole",
            is_alone=spec.id == "never-alone",
        )
        for spec in specs
    ]
    happened = ", ".join(f"{count} {name}" for name, count in sorted(faults.done.items()))
    log.info("seed %d: %s; faults: %s", seed, stats(launches, seen), happened)
    problems = check(expected, launches, seen, from_s, until_s)
    assert not problems, f"seed {seed}: {len(problems)} problems:\n" + "\n".join(problems[:20])
    for job_id in job_ids:
        assert any(time[0] == job_id for time in seen.effects), f"{job_id} never had an effect"


@pytest.mark.campaign
@pytest.mark.timeout(CAMPAIGN_S + 5 * WAIT_S)
async def test_cron_campaign(tmp_path: Path) -> None:
    """Under constant faults, every second has a launch or a recorded reason, and no second takes effect twice."""
    await chaos(tmp_path, CAMPAIGN_S, SEED)
