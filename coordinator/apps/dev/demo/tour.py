"""The scenes of the demo. Each changes one thing, waits for the cluster to react, and reports what it has read."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

from coordinator.api import records
from coordinator.api.conversion import to_proto
from coordinator.apps.dev.demo.users import CALM_TURNS_PER_S, USER_NAMES, Users
from coordinator.apps.dev.quickstart import with_example_jobs
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.table import paragraph
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.scaling.autoscaling.model import Decision
from coordinator.fleet.tasks.cli.formatting import pool_text
from coordinator.fleet.tasks.summary import PoolSummary
from coordinator.local.errors import LocalError
from coordinator.local.local_cluster import LocalCluster, WaitTimeout, wait_until

APP = "worker_agent.examples.demo:app"
POOL = "gpt"
SLOW_WORKER = "w2"
NEW_WORKER = "w4"
PEAK_TURNS_PER_S = 15
"""A turn takes 2 s, so these fill all 30 slots of the three workers."""
POLL_S = 1.0
REPORT_S = 5.0
PAUSE_S = 6.0
"""The time to read a scene's result."""
REACTION_TIMEOUT_S = 120.0


def configure(config: ClusterConfig) -> ClusterConfig:
    """Add the demo's agent and the fifteen loops, and shorten the cooldowns of scaling and of moves."""
    pool = PoolScalingSettings(
        POOL, instances_min=3, instances_max=5, window_s=10, scale_out_cooldown_s=5, scale_in_cooldown_s=10
    )
    return replace(
        with_example_jobs(config),
        worker=replace(config.worker, app=APP),
        workers=tuple(replace(worker, app=APP) for worker in config.workers),
        placement=replace(config.placement, shards=24, move_cooldown_s=0.0),
        monitoring=replace(config.monitoring, interval_s=2.0),
        scaling=replace(config.scaling, pools=(pool,)),
    )


class Tour:
    """Narrates the scenes on a cluster that is serving, and whose dashboard is at `dashboard_url`."""

    def __init__(self, cluster: LocalCluster, dashboard_url: str, *, say: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._client = cluster.client()
        self._users = Users(cluster.client())
        self._dashboard_url = dashboard_url
        self._say = say
        self._started_s = time.monotonic()
        self._report_at_s = 0.0
        self._last_change_ms = 0

    def run(self) -> None:
        """Play all scenes. Raises LocalError, WaitTimeout or CoordinatorError if the cluster does not do its part."""
        self._say(f"{len(USER_NAMES)} users chat throughout. The cooldowns of scaling and moves are shortened.")
        scenes = (self._show_owners, self._raise_load, self._slow_worker, self._add_worker, self._kill_leader)
        with self._users.chatting():
            for scene in scenes:
                scene()
                time.sleep(PAUSE_S)
        self._count_requests()

    # The scenes

    def _show_owners(self) -> None:
        self._begin("1. Every loop and every shard has an owner", page="cron")
        status = self._client.status()
        self._tell(f"{status.leader_id} leads {len(status.masters)} masters.")
        self._tell_owners()

    def _raise_load(self) -> None:
        self._begin("2. The load rises and falls, and the pool follows", page="scaling")
        fixed = set(self._cluster.worker_ids)
        self._users.turns_per_s = PEAK_TURNS_PER_S
        self._tell(f"The users now send {PEAK_TURNS_PER_S} messages a second, instead of {CALM_TURNS_PER_S}.")
        took_s = self._watch("a new instance serves", lambda: self._traffic().keys() - fixed)
        self._tell(f"The pool has grown: a new instance took its first turn after {took_s:.0f} s.")

        def is_shared() -> bool:
            shares = [each.traffic_share or 0 for each in self._pool().instances]
            return min(shares) > 0.75 / len(shares)

        self._watch("the new instances take their share", is_shared)
        self._show_pool()
        self._tell_monitoring()
        self._users.turns_per_s = CALM_TURNS_PER_S
        self._tell(f"Back to {CALM_TURNS_PER_S} messages a second.")
        took_s = self._watch("the pool shrinks", lambda: self._scaling().ready == len(fixed))
        self._tell(f"The pool is back at {len(fixed)} instances after {took_s:.0f} s.")

    def _slow_worker(self) -> None:
        self._begin("3. A slow worker loses traffic", page="workers")
        self._users.slow_worker_pid = self._cluster.process(SLOW_WORKER).process_id
        self._tell(f"{SLOW_WORKER} now takes ten times as long to begin a reply. It still passes its health checks.")
        took_s = self._watch("the slow worker is avoided", lambda: self._traffic().get(SLOW_WORKER, 0) < 0.1)
        self._tell(f"After {took_s:.0f} s, {SLOW_WORKER} gets less than a tenth of the turns:")
        self._show_pool()
        self._users.slow_worker_pid = None
        self._tell(f"{SLOW_WORKER} is fast again.")
        took_s = self._watch("the worker recovers", lambda: self._traffic().get(SLOW_WORKER, 0) > 0.2)
        self._tell(f"After {took_s:.0f} s, its share has more than doubled.")

    def _add_worker(self) -> None:
        self._begin("4. A worker joins, and shards move to it", page="workers")
        self._cluster.add_worker(NEW_WORKER)
        self._tell(f"Starting {NEW_WORKER}. A shard's writes go to both places while it moves.")

        def count_replicas() -> int:
            return sum(NEW_WORKER in shard.in_sync for shard in self._client.shards.list().shards)

        def is_moving() -> bool:
            return bool(self._client.moves.list().moves or self._client.shards.plan_rebalance().moves)

        took_s = self._watch("the shards move", lambda: count_replicas() and not is_moving())
        self._tell(f"After {took_s:.0f} s, {count_replicas()} replicas have moved to {NEW_WORKER}.")
        self._tell_owners()

    def _kill_leader(self) -> None:
        self._begin("5. The leader dies", page="")  # The overview shows each master's role.
        victim = self._cluster.wait_leader()
        self._cluster.kill(victim)
        killed_s = time.monotonic()

        def find_leader() -> str:
            return next((each.id for each in self._client.masters.list().masters if each.role == "leader"), "")

        leader = wait_until(find_leader, REACTION_TIMEOUT_S, "another master leads")
        self._tell(f"Killed {victim}. {leader} took over after {time.monotonic() - killed_s:.1f} s.")
        goal = len(self._users.answered) + 50
        self._watch("the users get replies", lambda: len(self._users.answered) >= goal)
        self._cluster.start([victim])
        self._cluster.wait_rejoined(victim, REACTION_TIMEOUT_S)
        self._tell(f"Started {victim} again, and it has rejoined.")

    def _count_requests(self) -> None:
        self._begin("6. What the users got", page="latency")
        users = self._users
        stored = users.count_stored_once()
        self._tell(
            f"Of {users.sent:,} messages, {len(users.answered):,} were answered and {len(users.failures)} failed."
        )
        self._tell(f"{stored:,} are in their users' histories exactly once.")
        if stored != users.sent:
            raise LocalError(users.failures[0] if users.failures else "some messages are missing or were stored twice")
        self._tell_monitoring()

    # Observing

    def _pool(self) -> PoolSummary:
        return self._client.pools.list(pool=POOL)[0]

    def _scaling(self) -> records.ScalingStatus:
        return self._client.scaling.status(POOL).pools[0]

    def _traffic(self) -> dict[str, float]:
        return {each.id: each.traffic_share for each in self._pool().instances if each.traffic_share}

    def _watch(self, what: str, has_happened: Callable[[], object]) -> float:
        """Report on the pool until something has happened, and return the seconds that it took."""
        since_s = time.monotonic()
        while time.monotonic() < since_s + REACTION_TIMEOUT_S:
            time.sleep(POLL_S)
            try:
                self._report()
                if has_happened():
                    return time.monotonic() - since_s
            except CoordinatorError as error:
                self._tell(f"warning: {error}")
        raise WaitTimeout(f"timed out after {REACTION_TIMEOUT_S:g} s: {what}")

    # Narrating

    def _begin(self, title: str, *, page: str) -> None:
        self._say("")
        self._say(f"{title} ({self._dashboard_url}/{page})")

    def _tell(self, text: str) -> None:
        minutes, seconds = divmod(int(time.monotonic() - self._started_s), 60)
        self._say(paragraph(text, f"{minutes:2}:{seconds:02}  "))

    def _report(self) -> None:
        change = self._scaling().last_change
        if change.at_unix_ms > self._last_change_ms:
            self._last_change_ms = change.at_unix_ms
            self._tell(f"Autoscaler: {Decision.from_proto(to_proto(change)).describe()}")
        if time.monotonic() < self._report_at_s:
            return
        self._report_at_s = time.monotonic() + REPORT_S
        pool = self._pool()
        traffic: dict[str, float] = {}
        for each in pool.instances:
            name = each.id if each.id in self._cluster.worker_ids else "autoscaled"
            traffic[name] = traffic.get(name, 0) + (each.traffic_share or 0)
        shares = _list(f"{name} {share:.0%}" for name, share in traffic.items())
        self._tell(f"| {pool.running} of {pool.slots} slots busy, {pool.waiting} waiting; traffic: {shares}")

    def _show_pool(self) -> None:
        for line in ("", *pool_text(self._pool()).splitlines(), ""):
            self._say(f"       {line}".rstrip())

    def _tell_owners(self) -> None:
        owners = [view.job.owner for view in self._client.cron.list().jobs if view.job.owner]
        primaries = [shard.primary for shard in self._client.shards.list().shards if shard.primary]
        self._tell(f"{len(owners)} loops have owners: {_format_counts(owners)}.")
        self._tell(f"{len(primaries)} shards of users have primaries: {_format_counts(primaries)}.")

    def _tell_monitoring(self) -> None:
        indicators = self._client.metrics.capacity().indicators
        raised = [f"{each.title} ({each.level})" for each in indicators if each.level not in ("ok", "no data")]
        bottlenecks = {each.signature for each in self._client.bottlenecks.list().bottlenecks}
        alerts = {each.alert.rule for each in self._client.alerts.list().alerts if each.state == "firing"}
        self._tell(f"Capacity warnings: {_list(raised)}. Bottlenecks: {_list(bottlenecks)}. Alerts: {_list(alerts)}.")


def _format_counts(workers: Iterable[str]) -> str:
    return _list(f"{worker} has {count}" for worker, count in Counter(workers).items())


def _list(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "none"
