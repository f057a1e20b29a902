"""The end-to-end check behind `clusterctl dev check`.

The steps run in order on one cluster and build on each other. Each returns a summary of what it measured, or raises.
"""

from __future__ import annotations

import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.apps.dev.conversations import USER_NAMES, USERS, Questions, converse_during
from coordinator.apps.dev.quickstart import (
    READY_TIMEOUT_S,
    active_workers,
    is_replicated,
    wait_serving,
    with_example_jobs,
)
from coordinator.common.config.settings import ClusterConfig, PlacementSettings, SessionSettings
from coordinator.common.model import key_hash
from coordinator.common.model.cron import CatchUpPolicy, CronJobSpec, OverlapPolicy
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.local.app import EXAMPLE_APP
from coordinator.local.errors import LocalError
from coordinator.local.local_cluster import LocalCluster, wait_until

Location = records.Location

WORKERS = ("w1", "w2", "w3")
NEW_WORKER = "w4"
JOB = "tick"
LOCATE_KEYS_MAX = 10_000
APPEND_TOKEN = (
    "import os, sys; file = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT); "
    "os.write(file, os.environ['LAUNCH_TOKEN'].encode() + b'\\n')"
)
"""The job records its runs independently of the masters. A single O_APPEND write keeps concurrent lines apart."""


def configure(config: ClusterConfig) -> ClusterConfig:
    """Add the example agent and jobs, shorten the timeouts and allow more concurrent moves."""
    return replace(
        with_example_jobs(config),
        worker=replace(config.worker, app=EXAMPLE_APP),
        workers=tuple(replace(worker, app=EXAMPLE_APP) for worker in config.workers),
        placement=PlacementSettings(
            replicas=2, repair_delay_s=2.0, move_cooldown_s=0.0, moves_max=64, worker_moves_max=32
        ),
        session=SessionSettings(heartbeat_s=0.25, session_lease_s=4.0, suspect_s=1.0),
    )


def changed_settings(config: ClusterConfig) -> str:
    """List the settings that `configure` changes, since they affect the measured times."""
    return ", ".join(
        f"{name} {getattr(used, name):g} (default {getattr(type(used)(), name):g})"
        for used in (config.placement, config.session)
        for name in type(used).__annotations__
        if getattr(used, name) != getattr(type(used)(), name)
    )


class EndToEndCheck:
    """The steps of the check, for a cluster that has not been started. `keys` are the user ids to locate."""

    def __init__(self, cluster: LocalCluster, keys: Sequence[str]) -> None:
        self._cluster = cluster
        self._client = cluster.client()
        self._keys = keys
        self._job_log = cluster.directory / "tick.log"
        self._questions = Questions(self._client)

    def elect_leader(self) -> str:
        """Start the cluster and verify that all masters agree on one leader."""
        self._cluster.start()
        elected_s = _wait("leader election", self._leader)
        _wait("all masters know the leader", lambda: all(one.leader_id for one in self._client.masters.list().masters))
        masters = self._client.masters.list().masters
        _require(len({(master.leader_id, master.term) for master in masters}) == 1, f"masters disagree: {masters}")
        return f"{self._leader()} leads 3 masters in term {masters[0].term}, {elected_s:.1f} s after startup"

    def assign_shards(self) -> str:
        """Verify that each shard has two in-sync replicas and that the ranges partition the key space."""
        wait_serving(self._cluster, self._client, WORKERS)
        shards = list(self._shards().values())
        for shard in shards:
            _require(shard.primary in shard.in_sync and len(set(shard.in_sync)) == 2, f"wrong replicas: {shard}")
        starts, ends = [shard.lo for shard in shards], [shard.hi for shard in shards]
        _require([*starts, 0] == [0, *ends], "the shard ranges do not cover the key space")
        return f"{len(shards)} shards; primaries: {_format_counts(shard.primary for shard in shards)}"

    def locate_keys(self) -> str:
        """Verify that every key maps to the shard that covers its hash."""
        started_s = time.monotonic()
        locations = self._locate()
        rate = len(locations) / (time.monotonic() - started_s)
        _require([one.key for one in locations] == list(self._keys), "some keys have no location")
        shards = self._shards()
        for one in locations:
            shard = shards[one.shard_id]
            in_range = one.key_hash == key_hash(one.key) and shard.lo <= one.key_hash < (shard.hi or 1 << 64)
            if not in_range or one.primary != shard.primary or len(one.in_sync) != 2:
                raise LocalError(f"wrong location: {one}")
        primaries = _format_counts(one.primary for one in locations)
        return f"{len(locations):,} keys at {rate:,.0f}/s; primaries: {primaries}\n{_format_balance(locations, 3)}"

    def assign_jobs(self) -> str:
        """Verify that each example job has an owner and two distinct standbys."""
        expected = {spec.id: set(WORKERS) for spec in self._cluster.config.cron.jobs}
        _wait(
            "job assignment",
            lambda: {name: {job.owner, *job.standbys} for name, job in self._jobs().items()} == expected,
        )
        return f"{len(expected)} jobs; owners: {_format_counts(job.owner for job in self._jobs().values())}"

    def run_job(self) -> str:
        """Verify that a job due every second runs once a second on its owner."""
        spec = CronJobSpec(
            id=JOB,
            schedule="* * * * * *",
            command=(sys.executable, "-S", "-c", APPEND_TOKEN, str(self._job_log)),
            overlap=OverlapPolicy.ALLOW,
            catch_up=CatchUpPolicy.ALL,
            catch_up_window_s=60.0,
            catch_up_limit=60,
        )
        self._client.cron.apply([from_proto(records.CronJobSpec, job_spec_to_proto(spec))])
        owner = wait_until(lambda: self._jobs()[JOB].owner, READY_TIMEOUT_S, "job assignment")
        first_s = int(time.time()) + 2
        runs = self._verify_runs(first_s, first_s + 6)
        _require(all(run.worker == owner for run in runs), f"some launches did not run on the owner {owner}")
        return f"{_format_runs(runs)}, all on the owner {owner}"

    def begin_waits(self) -> str:
        """Start tasks that wait for a signal until the last step."""
        self._questions.ask()
        return f"{USERS} users each have a task that has saved a question and waits for the answer"

    def kill_leader(self) -> str:
        """Verify that failover preserves the shard map and neither misses nor repeats a launch."""
        first_s, shards, victim = int(time.time()) + 1, self._shards(), self._leader()
        time.sleep(max(0.0, first_s + 1.5 - time.time()))  # Include launches from before the failover.
        self._cluster.kill(victim)
        elected_s = _wait("leader election", lambda: self._leader() not in ("", victim))
        _require(self._shards() == shards, "the shard map changed during failover")
        leader = self._leader()
        runs = self._verify_runs(first_s, int(time.time()) + 4)
        self._cluster.start([victim])

        def caught_up() -> bool:
            masters = {master.id: master for master in self._client.masters.list().masters}
            lag = masters[leader].commit_index - masters[victim].applied_index
            return masters[victim].role == "follower" and lag <= 5

        rejoined_s = _wait(f"{victim} catches up", caught_up)
        return (
            f"{victim} killed; {leader} took over in {elected_s:.2f} s with the same shard map\n"
            f"{_format_runs(runs)}; {victim} rejoined in {rejoined_s:.1f} s"
        )

    def kill_worker(self) -> str:
        """Verify that a killed worker's shards and jobs fail over, and that it gets its share back after a restart."""
        victim = self._jobs()[JOB].owner
        incarnation, unassigned = self._node(victim).node.incarnation, {"", victim}
        self._cluster.kill(victim)
        primaries_s = _wait("shard failover", lambda: not unassigned & {one.primary for one in self._shards().values()})
        jobs_s = primaries_s + _wait(
            "job failover", lambda: not unassigned & {job.owner for job in self._jobs().values()}
        )
        repaired_s = jobs_s + _wait(
            "replica repair", lambda: all(len(set(one.in_sync) - {victim}) >= 2 for one in self._shards().values())
        )
        owner, since_ms = self._jobs()[JOB].owner, time.time() * 1000

        def ran_on_new_owner() -> bool:
            runs = [run for run in self._launches() if run.scheduled_at_unix_ms > since_ms]
            return any(run.worker == owner and run.state == "succeeded" for run in runs)

        _wait(f"the job runs on {owner}", ran_on_new_owner)
        self._cluster.start([victim])
        rejoined_s = _wait(f"{victim} rejoins", lambda: self._node(victim).node.incarnation != incarnation)
        rebalanced_s = rejoined_s + self._wait_for_share(victim)
        _require(is_replicated(self._client, 2), "some shards have fewer than two replicas")
        return (
            f"{victim} killed; primaries moved in {primaries_s:.1f} s, jobs in {jobs_s:.1f} s, "
            f"replicas restored in {repaired_s:.1f} s\n"
            f"the job ran on {owner}; {victim} rejoined in {rejoined_s:.1f} s and had its share in {rebalanced_s:.1f} s"
        )

    def add_worker(self) -> str:
        """Verify that a fourth worker receives a quarter of the replicas and that little else moves."""
        before = self._locate()
        self._cluster.add_worker(NEW_WORKER)
        rebalanced_s = self._wait_for_share(NEW_WORKER)
        after = self._locate()
        total, ideal = sum(len(one.in_sync) for one in after), 1 / 4
        share = sum(NEW_WORKER in one.in_sync for one in after) / total
        moved = sum(len(set(new.in_sync) - set(old.in_sync)) for old, new in zip(before, after, strict=True)) / total
        summary = f"{NEW_WORKER} holds {share:.1%} of the replicas and {moved:.1%} moved (ideal {ideal:.1%})"
        _require(0.85 * ideal <= share <= 1.15 * ideal and moved <= 1.15 * ideal, summary)
        return f"{summary} in {rebalanced_s:.1f} s\n{_format_balance(after, 4)}"

    def drain_worker(self) -> str:
        """Verify that draining and stopping a worker never leaves a shard with fewer than two replicas."""
        client, worker = self._client, WORKERS[0]
        plan = client.nodes.drain(worker, dry_run=True)
        _require(plan.safe, f"the dry run reports problems: {list(plan.problems)}")
        first_event = max((event.sequence for event in client.events(latest=1)), default=0) + 1

        def is_empty() -> bool:
            view = self._node(worker)
            return not (view.replicas or view.joining or view.jobs)

        done = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            samples = pool.submit(self._sample_replicas, done)
            try:
                client.nodes.drain(worker)
                drained_s = _wait(f"{worker} drains", is_empty)
                _require(self._cluster.process(worker).stop(), f"{worker} did not stop gracefully")
                _wait(f"{worker} leaves", lambda: self._node(worker).node.state == "left")
                _wait("rebalancing", self._is_balanced)
            finally:
                done.set()
        _require(samples.result() > 10, f"the shard map was sampled only {samples.result()} times")
        moves = _verify_move_order(client.events(from_sequence=first_event))
        return (
            f"{worker} drained in {drained_s:.1f} s; two in-sync replicas per shard in all {samples.result()} samples\n"
            f"{moves} moves, each with the new replica in sync before the old one was removed"
        )

    def hold_conversations(self) -> str:
        """Verify that conversations survive the simultaneous loss of the leader and a worker that owns some."""
        leader, worker = self._leader(), wait_until(self._owner, READY_TIMEOUT_S, "the first user has an owner")

        def kill() -> None:
            self._cluster.kill(worker)
            self._cluster.kill(leader)

        messages = converse_during(self._client, kill)
        return (
            f"{USERS} users sent {messages:,} messages; worker {worker} and leader {leader} killed meanwhile\n"
            "every message and its reply is in its user's history exactly once and in order"
        )

    def end_waits(self) -> str:
        """Verify that the tasks have waited through all the faults, and continue where they were."""
        waited_s = self._questions.answer()
        return (
            f"{USERS} tasks waited for {waited_s:.0f} s through four kills, while their users went on chatting\n"
            "each got its own signal, and wrote exactly once before and after the wait"
        )

    def _owner(self) -> str:
        return self._client.shards.locate(USER_NAMES[:1]).locations[0].primary

    def _sample_replicas(self, done: threading.Event) -> int:
        """Verify the replica counts repeatedly until `done` is set, and return the number of samples."""
        client, samples = self._cluster.client(), 0
        while not done.wait(0.001):  # The whole drain can take well under a second.
            samples += 1
            for shard in client.shards.list().shards:
                if len(set(shard.in_sync)) < 2 or shard.primary not in shard.in_sync:
                    raise LocalError(f"too few in-sync replicas: {shard}")
        return samples

    def _verify_runs(self, first_s: int, last_s: int) -> list[records.Launch]:
        """Wait for the launches of these Unix seconds (inclusive), and verify that each succeeded exactly once."""
        expected = Counter(second * 1000 for second in range(first_s, last_s + 1))
        pending = ("committed", "running")

        def finished() -> bool:
            return expected.keys() <= {run.scheduled_at_unix_ms for run in self._launches() if run.state not in pending}

        time.sleep(max(0.0, last_s - time.time()))
        wait_until(finished, 20.0, f"{len(expected)} launches finish")
        runs = [run for run in self._launches() if run.scheduled_at_unix_ms in expected]
        for run in runs:
            _require(run.state == "succeeded", f"a launch did not succeed: {run}")
        recorded = Counter(run.scheduled_at_unix_ms for run in runs)
        _require(recorded == expected, f"the history does not have one launch per second: {recorded}")
        executed = Counter(int(token.split("/")[1]) for token in self._job_log.read_text().split())
        wrong = {at: executed[at] for at in expected if executed[at] != 1}
        _require(not wrong, f"the job's own log shows launches that did not run exactly once: {wrong}")
        return runs

    def _wait_for_share(self, worker: str) -> float:
        return _wait(
            f"{worker} receives its share",
            lambda: worker in active_workers(self._client) and self._is_balanced() and self._node(worker).replicas,
        )

    def _is_balanced(self) -> bool:
        return not self._client.moves.list().moves and not self._client.shards.plan_rebalance().moves

    def _leader(self) -> str:
        return next((master.id for master in self._client.masters.list().masters if master.role == "leader"), "")

    def _node(self, worker: str) -> records.NodeView:
        return self._client.nodes.list(node_id=worker).nodes[0]

    def _shards(self) -> dict[int, records.Shard]:
        return {shard.id: shard for shard in self._client.shards.list().shards}

    def _jobs(self) -> dict[str, records.CronJob]:
        return {view.job.spec.id: view.job for view in self._client.cron.list().jobs}

    def _launches(self) -> Sequence[records.Launch]:
        return self._client.cron.history(job_id=JOB, latest=200).launches

    def _locate(self) -> list[Location]:
        batches = (self._keys[start : start + LOCATE_KEYS_MAX] for start in range(0, len(self._keys), LOCATE_KEYS_MAX))
        return [location for batch in batches for location in self._client.shards.locate(batch).locations]


STEPS: dict[str, Callable[[EndToEndCheck], str]] = {
    "a leader is elected": EndToEndCheck.elect_leader,
    "every shard has two replicas": EndToEndCheck.assign_shards,
    "every key maps to its shard": EndToEndCheck.locate_keys,
    "every job has an owner and two standbys": EndToEndCheck.assign_jobs,
    "a job due every second runs once a second": EndToEndCheck.run_job,
    "tasks begin to wait for approval": EndToEndCheck.begin_waits,
    "kill -9 of the leader: no launch is missed or repeated": EndToEndCheck.kill_leader,
    "kill -9 of a worker: the others take over": EndToEndCheck.kill_worker,
    "a fourth worker receives its share": EndToEndCheck.add_worker,
    "a worker leaves: every shard keeps two replicas": EndToEndCheck.drain_worker,
    "kill -9 of a worker and the leader: conversations continue": EndToEndCheck.hold_conversations,
    "the waiting tasks have survived, and continue": EndToEndCheck.end_waits,
}


def _verify_move_order(events: Iterable[records.Event]) -> int:
    """Verify that each move added its replica before removing the old one, and return the number of moves.

    Sampling can miss a state that lasts milliseconds. The event log comes from the same Raft entries as the shard map.
    """
    in_sync, surplus, finished = set(), set(), 0
    for event in events:
        if event.kind == "shard":
            _require(not event.message.startswith("lost "), f"shard {event.subject}: {event.message}")
            if match := re.search(r" is in sync \(move (\d+)\)", event.message):
                in_sync.add(match[1])
        elif event.kind == "move" and "(surplus)" in event.message:
            surplus.add(event.subject)  # Removes an extra replica, so it needs no replacement.
        elif (
            event.kind == "move" and event.message.startswith("done: removed replica") and event.subject not in surplus
        ):
            _require(event.subject in in_sync, f"move {event.subject} finished before its new replica was in sync")
            finished += 1
    _require(finished > 0, "the event log contains no finished move")
    return finished


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise LocalError(message)


def _wait(what: str, condition: Callable[[], object]) -> float:
    """Wait for a condition and return the elapsed seconds."""
    started_s = time.monotonic()
    wait_until(condition, READY_TIMEOUT_S, what)
    return time.monotonic() - started_s


def _format_counts(workers: Iterable[str]) -> str:
    return ", ".join(f"{worker} {count:,}" for worker, count in sorted(Counter(workers).items()))


def _format_balance(locations: Sequence[Location], workers: int) -> str:
    loads = Counter(worker for one in locations for worker in one.in_sync), Counter(one.primary for one in locations)
    replicas, primaries = (max(load.values()) * workers / load.total() for load in loads)
    return f"peak-to-average load: {replicas:.3f} by replicas, {primaries:.3f} by primaries"


def _format_runs(runs: Sequence[records.Launch]) -> str:
    late_ms = max(run.started_unix_ms - (run.due_unix_ms or run.scheduled_at_unix_ms) for run in runs)
    return f"{len(runs)} launches in {len(runs)} seconds, at most {late_ms} ms late"
