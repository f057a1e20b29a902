"""Cluster status reports one sentence per problem, and none for a healthy cluster."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import pytest

from coordinator.api import records
from coordinator.api.v1 import cluster_pb2, session_pb2
from coordinator.apps.serve.readiness import describe_survival
from coordinator.cli.status import survival_text
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import ClusterSettings, Node, NodeState, Shard, WallMs
from coordinator.common.model.cron import CronJob, CronJobSpec
from coordinator.common.model.problem import WorkerProblem
from coordinator.core.control.shards.stats import CorruptCopy
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import Plan, Refusal
from coordinator.core.placement.planner import Planner
from coordinator.core.serving import Problem
from coordinator.features.cron.machine.tables import JOBS
from coordinator.server.telemetry.status import StatusInputs, fill_status, find_problems

NOW = WallMs(1_700_000_060_000)
BEFORE = WallMs(1_700_000_000_000)
HALF = 1 << 63


def problems(state, inputs):
    return [each.text for each in find_problems(state, inputs)]


def node(node_id: str, state: NodeState = NodeState.ACTIVE, **fields: object) -> Node:
    """Return a worker that has been in its state for a minute."""
    made = Node(id=node_id, state=state, state_since_ms=BEFORE, http_address=f"{node_id}.example:7401")
    return replace(made, **fields)  # type: ignore[arg-type]


def whole_cluster() -> State:
    """Return a state with two workers, two shards and one job."""
    shards = (
        Shard(id=1, lo=0, hi=HALF, epoch=1, primary="w1", in_sync=("w1", "w2"), is_initialized=True),
        Shard(id=2, lo=HALF, hi=2 * HALF, epoch=1, primary="w2", in_sync=("w1", "w2"), is_initialized=True),
    )
    return State(
        cluster_id="c",
        settings=ClusterSettings(replicas=2),
        nodes=Map({"w1": node("w1"), "w2": node("w2")}),
        shards=Map({shard.id: shard for shard in shards}),
        tables=Map({JOBS.name: Map({"loop_01": CronJob(CronJobSpec("loop_01", "* * * * *"), owner="w1")})}),
    )


def master(master_id: str, problem: str = "") -> cluster_pb2.Master:
    """Return a master, which is unreachable if `problem` is set."""
    role = "unreachable" if problem else "follower"
    return cluster_pb2.Master(id=master_id, grpc_address=f"{master_id}.example:7101", role=role, problem=problem)


ALL_WELL = StatusInputs(masters=[master("m1"), master("m2"), master("m3")], now_ms=NOW)


def with_node(state: State, changed: Node) -> State:
    """Return the state with one worker replaced."""
    return replace(state, nodes=state.nodes.set(changed.id, changed))


def test_healthy_cluster_has_no_problems() -> None:
    """A healthy cluster has no problems and correct counts."""
    response = cluster_pb2.GetStatusResponse()
    fill_status(response, whole_cluster(), ALL_WELL)
    assert list(response.problems) == []
    assert dict(response.nodes_by_state) == {"active": 2}
    assert (response.shards, response.shards_short_of_replicas, response.shards_unavailable) == (2, 0, 0)


@pytest.mark.parametrize(
    ("replicas", "min_in_sync", "down", "is_lost", "expected"),
    [
        (3, 2, 0, False, "1 failure (masters: 2, workers: 1); data has 3 copies, and outlasts the loss of 2"),
        (4, 2, 0, False, "2 failures (masters: 2, workers: 2); data has 4 copies, and outlasts the loss of 3"),
        (3, 1, 0, False, "2 failures (masters: 2, workers: 2); data has 3 copies, and outlasts the loss of 2"),
        (3, 2, 2, False, "no failure (masters: 2, workers: 0); data has ONE copy, which is lost with its disk"),
        (3, 2, 3, False, "no failure (masters: 2, workers: 0); some data has NO copy in service"),
        (3, 2, 0, True, "no failure (masters: 2, workers: 0); some data has NO copy in service"),
    ],
)
def test_the_failures_that_five_machines_survive(
    replicas: int, min_in_sync: int, down: int, is_lost: bool, expected: str
) -> None:
    """The replicas and the workers' own `min_in_sync` decide, not the number of machines. A wiped disk is no copy."""
    names = [f"w{number}" for number in range(1, 6)]
    nodes = {name: node(name, min_in_sync=min_in_sync) for name in names}
    nodes |= {name: node(name, NodeState.DOWN) for name in names[:down]}
    shard = Shard(1, 0, 2 * HALF, epoch=1, primary="w1", in_sync=tuple(names[:replicas]), is_initialized=True)
    state = State(cluster_id="c", settings=ClusterSettings(replicas=replicas), nodes=Map(nodes), shards=Map({1: shard}))
    health = cluster_pb2.ShardHealth(shard_id=1, is_lost=is_lost, unavailable_reason="wiped" * is_lost)
    inputs = StatusInputs([master(f"m{number}") for number in range(5)], NOW, shard_health=[health])
    fill_status(response := cluster_pb2.GetStatusResponse(), state, inputs)
    assert survival_text(cast("records.GetStatusResponse", response)) == expected


@pytest.mark.parametrize(("machines", "shards_short", "has_one_copy"), [(3, 8, False), (2, 0, True), (1, 0, True)])
def test_serve_counts_no_copies_while_replicas_catch_up(machines: int, shards_short: int, has_one_copy: bool) -> None:
    masters = [master(f"m{number}") for number in range(machines)]
    response = cluster_pb2.GetStatusResponse(masters=masters, copies_min=1, shards_short_of_replicas=shards_short)
    assert ("ONE copy" in describe_survival(cast("records.GetStatusResponse", response))) == has_one_copy


def test_unreachable_master_reports_the_remaining_fault_tolerance() -> None:
    """With one of three masters down, the next failure loses quorum; with two down, quorum is lost."""
    one = replace(ALL_WELL, masters=[master("m1"), master("m2"), master("m3", "accepts no connection")])
    assert problems(whole_cluster(), one) == [
        "master m3 at m3.example:7101 is unreachable: accepts no connection; "
        "one more master failure will lose quorum; restart the unreachable masters",
    ]
    two = replace(ALL_WELL, masters=[master("m1"), master("m2", "x"), master("m3", "x")])
    assert problems(whole_cluster(), two) == [
        "master m2 at m2.example:7101 is unreachable: x; master m3 at m3.example:7101 is unreachable: x; "
        "no quorum: only 1 of 3 masters respond; changes require 2; restart the unreachable masters"
    ]


def test_masters_with_a_different_configuration_are_reported() -> None:
    """The minority is named, even the leader; in a tie the follower is named; a missing digest is ignored."""

    def said(*digests: str, leader: int = 0) -> list[str]:
        masters = [master(f"m{number}") for number in range(1, len(digests) + 1)]
        for one, digest in zip(masters, digests, strict=True):
            one.settings_digest = digest
        masters[leader].role = "leader"
        return problems(whole_cluster(), replace(ALL_WELL, masters=masters))

    assert said("a", "a", "") == []
    assert said("a", "a", "b") == [
        "master m3 started with a different cluster.toml: if it becomes leader, its settings apply and "
        "cron jobs are updated or deleted to match its file; give all masters the same file, then restart those that "
        "started with another"
    ]
    assert said("b", "a", "a")[0].startswith("master m1 started")
    assert said("a", "b", "", leader=1)[0].startswith("master m1 started")
    assert "masters m2, m3 started" in said("a", "b", "c")[0]


def test_learner_is_reported() -> None:
    """A learner is named with the fix and does not count toward quorum; before the bootstrap it is not reported."""
    learner = master("m2")
    learner.role = "learner"
    said = "master m2 does not vote because its data directory is new; promote it with `clusterctl masters replace m2`"
    one = replace(ALL_WELL, masters=[master("m1"), learner, master("m3")])
    assert problems(whole_cluster(), one) == [said, "one more master failure will lose quorum"]
    assert len(problems(State(), one)) == 1
    two = replace(ALL_WELL, masters=[master("m1"), learner, master("m3", "x")])
    no_quorum = "no quorum: only 1 of 3 masters vote; changes require 2; restart the unreachable masters"
    assert problems(whole_cluster(), two)[1:] == [said, no_quorum]
    most = replace(ALL_WELL, masters=[master("m1"), learner, learner])
    assert problems(whole_cluster(), most)[-1].endswith("or run `clusterctl restore masters`")


def test_masters_whose_clocks_are_off() -> None:
    """A master with a skewed clock is named with the consequence and what to check."""
    masters = [master(id) for id in ("m1", "m2", "m3", "m4")]
    for one, offset_ms, role in ((masters[0], 700, "leader"), (masters[1], -830, "follower")):
        one.clock_offset_ms, one.clock_is_skewed, one.role = offset_ms, True, role
    for one, offset_ms, role in ((masters[2], 12_345, "leader"), (masters[3], -3_600_000, "follower")):
        one.clock_offset_ms, one.refuses_to_lead, one.role = offset_ms, True, role
    check = "check time synchronization on that host (chronyc tracking, timedatectl)"
    of_master = "the wall clock of master"
    assert problems(whole_cluster(), replace(ALL_WELL, masters=masters)) == [
        f"{of_master} m1 is 0.7 s ahead of the other masters', and cron schedules use this clock: {check}",
        f"{of_master} m2 is 0.83 s behind the other masters', and cron schedules will use this clock "
        f"if it becomes leader: {check}",
        f"{of_master} m3 is 12.3 s ahead of the other masters', so it is transferring leadership: {check}",
        f"{of_master} m4 is 3600 s behind the other masters', so it refuses to lead: {check}",
    ]


def test_unavailable_shards_name_their_suspect_worker() -> None:
    """Unavailable shards are named with their worker and how long it has been silent."""
    state = with_node(whole_cluster(), node("w1", suspect_since_ms=WallMs(NOW - 3_000)))
    assert problems(state, ALL_WELL) == [
        "1 shard unavailable: 1; restart w1, or see `clusterctl shards recover --help` if the data is gone",
        "worker w1 is suspect: no heartbeat for 3.0 s; check its process and network",
    ]


def test_skewed_workers_are_reported_together() -> None:
    """The worst clock is named first."""
    metrics = {
        "w1": session_pb2.NodeMetrics(clock_skew_ms=-900),
        "w2": session_pb2.NodeMetrics(clock_skew_ms=7_200_000),
    }
    (found,) = problems(whole_cluster(), replace(ALL_WELL, metrics=metrics))
    assert found.startswith("the wall clock of worker w2 is 7200 s ahead of the cluster's time (also skewed: w1)")


def test_a_worker_that_cannot_write() -> None:
    """An unwritable worker is named with its shard count and advice; a silent one is reported as suspect."""
    full = replace(ALL_WELL, metrics={"w1": session_pb2.NodeMetrics(unwritable_shards=4)})
    assert problems(whole_cluster(), full) == [
        "worker w1 cannot write to 4 shards: check its log and whether its disk is full or hung; "
        "its primaries fail over to writable replicas"
    ]
    state = with_node(whole_cluster(), node("w1", suspect_since_ms=WallMs(NOW - 3_000)))
    assert "worker w1 is suspect: no heartbeat for 3.0 s; check its process and network" in problems(state, full)


def test_under_replication_is_reported_with_its_cause() -> None:
    """Under-replicated shards are counted, and a lack of workers is given as the cause."""
    state = whole_cluster()
    alone = replace(state.shards[1], primary="w2", in_sync=("w2",))
    state = replace(with_node(state, node("w1", NodeState.DOWN)), shards=state.shards.set(1, alone))
    assert problems(state, ALL_WELL) == [
        "worker w1 has been down for 60 s and shards depend on it; start it again, or recover the shards in "
        "`clusterctl shards list --node w1`",
        "1 shard has fewer than 2 in-sync replicas: 1; 2 active workers are required, found 1",
    ]


def test_a_worker_that_consul_does_not_report() -> None:
    """A worker awaiting Consul is reported, along with whether Consul is reachable."""
    state = with_node(whole_cluster(), replace(node("w3", NodeState.JOINING), is_new=True))
    asked = replace(ALL_WELL, uses_discovery=True, healthy=frozenset({"w1", "w2"}))
    assert problems(state, asked) == [
        "worker w3 is awaiting admission: Consul has not reported it healthy; "
        "check that Consul reaches http://w3.example:7401/health, and that the masters' token has "
        "service:read and node:read"
    ]
    away = replace(ALL_WELL, uses_discovery=True, healthy=None)
    assert problems(state, away) == [
        "worker w3 is awaiting admission: Consul is unavailable",
        "Consul is unreachable or has just restarted: running workers are unaffected, but new ones cannot be admitted",
    ]
    assert problems(whole_cluster(), replace(away, discovery_refusal="ACL not found")) == [
        "Consul denied the masters' health query (ACL not found): running workers are unaffected, but new ones "
        "cannot be admitted; check [discovery.consul] token or CONSUL_HTTP_TOKEN"
    ]


def test_backward_clock_step_is_reported() -> None:
    """The status says how far the log's time is ahead of the wall clock."""
    state = replace(whole_cluster(), time_ms=WallMs(NOW + 7_200_000))
    (problem,) = problems(state, ALL_WELL)
    assert problem.startswith("a leader's wall clock had reached 2023-11-15T00:14:20Z,")
    assert "2 h ahead" in problem
    assert problems(JOBS.with_rows(state, Map()), ALL_WELL) == []


def test_expiring_certificates_are_reported() -> None:
    """Expiring certificates share one line, with advice for the first; removed workers are ignored."""
    day_ms = 86_400_000
    masters = [master("m1"), master("m2")]
    masters[0].certificate_expires_unix_ms, masters[1].certificate_expires_unix_ms = NOW + 40 * day_ms, NOW + 3 * day_ms
    metrics = {
        "w1": session_pb2.NodeMetrics(certificate_expires_unix_ms=NOW + 2 * day_ms),
        "w2": session_pb2.NodeMetrics(),
        "w3": session_pb2.NodeMetrics(certificate_expires_unix_ms=NOW - day_ms),
    }
    assert problems(whole_cluster(), replace(ALL_WELL, masters=masters, metrics=metrics)) == [
        "the certificates of worker w1, master m2 expire, the first in 48 h; connections will then fail; run "
        "`clusterctl certs issue --role worker --id w1`, and copy the files to its host; "
        "`clusterctl certs status` shows why it was not renewed"
    ]


def test_jobs_without_owner_refusals_and_pauses() -> None:
    """Jobs without an owner, the planner's refusals and pauses are all reported."""
    state = whole_cluster()
    orphan = replace(JOBS.of(state)["loop_01"], owner="")
    state = replace(
        JOBS.with_rows(state, Map({"loop_01": orphan})),
        settings=ClusterSettings(replicas=2, rebalance_paused=True, cron_paused=True),
    )
    found = problems(state, replace(ALL_WELL, refusals=("shard 1 stays: no zone is free",)))
    assert found[::2] == [
        "1 cron job has no owner: loop_01; start a worker with the required labels",
        "shard 1 stays: no zone is free",
    ]
    assert [sentence.split(" ")[0] for sentence in found[1::2]] == ["all", "rebalancing"]


def test_replica_count_mismatch_with_the_file_is_explained() -> None:
    """The status explains that the file's value applies only at bootstrap, and gives the command to change it."""
    assert problems(whole_cluster(), replace(ALL_WELL, replicas_in_file=2)) == []
    assert problems(whole_cluster(), replace(ALL_WELL, replicas_in_file=3)) == [
        "the cluster uses 2 replicas, but cluster.toml has [placement] replicas = 3, which applies only at "
        "bootstrap; run `clusterctl rebalance set --replicas 3`, or set it to 2 in the file"
    ]


def test_before_the_bootstrap() -> None:
    """An empty state is reported only as not initialized."""
    assert problems(State(), ALL_WELL) == ["the cluster is not initialized yet; the first leader will bootstrap it"]


def test_a_new_cluster_without_workers() -> None:
    """Unassigned shards are one abbreviated sentence, and the missing workers another."""
    shards = {number: Shard(id=number, lo=number, hi=number + 1) for number in range(1, 9)}
    state = State(cluster_id="c", settings=ClusterSettings(replicas=2), shards=Map(shards))
    first, second = problems(state, ALL_WELL)
    assert first.startswith("no worker holds 8 shards yet: 1, 2, 3, 4, 5 and 3 more;")
    assert second.startswith("no worker is admitted;")


def test_quarantined_lost_and_uninitialized_shards_are_reported() -> None:
    """Each is reported with its meaning and its fix, the most severe first."""
    state = whole_cluster()
    first = replace(state.shards[1], quarantine="every primary lost within 600 s was serving this shard: a, b, c")
    second = replace(state.shards[2], is_initialized=False)
    state = replace(state, shards=Map({1: first, 2: second}))
    lost = replace(
        ALL_WELL, shard_health=[cluster_pb2.ShardHealth(shard_id=2, is_lost=True, unavailable_reason="corrupt")]
    )
    corrupted = replace(ALL_WELL, corrupt_copies=[CorruptCopy(1, "w1", "key 'a' does not match its checksum")])
    assert problems(state, corrupted)[0] == (
        "the last copy of shard 1, on w1, is corrupt (key 'a' does not match its checksum); intact data is still "
        "served; start a worker that previously held the shard, overwrite a named key, or use "
        "`clusterctl users restore --replace` for a named user; an index or a log repairs itself"
    )
    assert problems(state, lost) == [
        "shard 2 is lost: corrupt; surviving copies: none; first start any stopped worker that held it; if no worker "
        "with newer data will return, run `clusterctl shards recover 2 --from-backup PATH --dry-run`",
        "1 shard initializing: 2; w1, w2 are creating the stores",
        "shard 1 is in quarantine: every primary lost within 600 s was serving this shard: a, b, c; this ends ten "
        "minutes after the last crash; to end it now, which loses no data, run `clusterctl shards release 1`",
    ]


def test_a_quarantined_shard_is_not_offered_a_recovery() -> None:
    """Its primary is down and another worker has an old copy, but releasing it loses nothing."""
    state = whole_cluster()
    shard = replace(state.shards[1], quarantine="it crashed a, b, c")
    state = replace(state, shards=state.shards.set(1, shard), nodes=state.nodes.set("w1", node("w1", NodeState.DOWN)))
    health = cluster_pb2.ShardHealth(shard_id=1, unavailable_reason="its primary w1 is not running")
    health.copies.add(node_id="w3", is_complete=True)
    found = problems(state, replace(ALL_WELL, shard_health=[health]))
    assert found[0].endswith("`clusterctl shards release 1`")
    assert "shards recover" not in " ".join(found)


def test_slow_disks_of_a_worker_and_a_master_are_named() -> None:
    """Both are warnings."""
    state = whole_cluster()
    slow = node("w3", slow_reason="its disk takes 500 ms to sync, and the others' 2 ms", slow_since_ms=BEFORE)
    masters = [master("m1"), master("m2"), master("m3")]
    for each, sync_ms in zip(masters, (2, 3, 500), strict=True):
        each.sync_ms = sync_ms
    assert problems(replace(state, nodes=state.nodes.set("w3", slow)), replace(ALL_WELL, masters=masters)) == [
        "worker w3 was taken out of replication 60 s ago: its disk takes 500 ms to sync, and the others' 2 ms; it "
        "returns by itself once it is fast again",
        "the disk of master m3 takes 500 ms to sync, much longer than the others'; check it",
    ]


def test_growth_to_fifty_workers_is_one_line_of_progress() -> None:
    """Workers that wait for their share, during moves or a cooldown, are not problems."""
    base, width = whole_cluster(), HALF // 32
    nodes = Map({f"w{number}": node(f"w{number}") for number in range(1, 51)})
    for moved_ms in (WallMs(0), NOW):
        shards = {
            n: replace(base.shards[1], id=n, lo=(n - 1) * width, hi=n * width, moved_ms=moved_ms) for n in range(1, 65)
        }
        state = replace(base, nodes=nodes, shards=Map(shards))
        response = cluster_pb2.GetStatusResponse()
        fill_status(response, state, replace(ALL_WELL, plan=Planner(PlacementSettings()).plan(state, NOW)))
        assert not response.problems
        (line,) = response.progress
        assert line.startswith("rebalancing")
    assert "50 workers" in line


def test_workers_with_the_same_problem_share_a_line() -> None:
    """Durations and shard lists may differ within a group, but different causes stay apart."""
    state = with_node(whole_cluster(), node("new", NodeState.JOINING))
    for number in range(1, 9):
        state = with_node(state, node(f"gpt-{number}", NodeState.DOWN, state_since_ms=NOW - number * 60_000))
    refusals = [WorkerProblem(code="throttled", worker_ids=(name,), text=f"{name} is slow") for name in ("w1", "w2")]
    refusals.append(WorkerProblem(code="cut_off", worker_ids=("w3",), text="w3 is slow"))
    assert problems(state, replace(ALL_WELL, refusals=refusals)) == [
        "8 workers (gpt-1, gpt-2, gpt-3, gpt-4, gpt-5 and 3 more) have this problem: worker gpt-1 has been down for "
        "60 s; restart it, or run `clusterctl nodes remove gpt-1`",
        "worker new has been awaiting admission for 60 s",
        "2 workers (w1, w2) have this problem: w1 is slow",
        "w3 is slow",
    ]


def test_a_down_worker_and_its_missing_replicas_are_one_problem() -> None:
    """The cause comes first and the advice last. A repair that is blocked by something else stays apart."""
    state = with_node(whole_cluster(), node("w1", NodeState.DOWN))
    shards = {shard.id: replace(shard, primary="w2", in_sync=("w2",)) for shard in state.shards.values()}
    state = replace(state, shards=Map(shards))
    assert problems(state, replace(ALL_WELL, plan=Planner(PlacementSettings()).plan(state, NOW))) == [
        "worker w1 has been down for 60 s; 2 shards have fewer than 2 in-sync replicas: 1, 2; 2 active workers are "
        "required, found 1; repair: no worker can receive it (w1 is down); restart it, or run "
        "`clusterctl nodes remove w1`"
    ]
    unrelated = Refusal(code="add_copy_unavailable", worker_ids=("w10",), text="w10 is draining", adds_copy=True)
    assert unrelated.text in problems(state, replace(ALL_WELL, plan=Plan(refusals=(unrelated,))))


def test_a_clean_stop_is_progress_for_a_minute() -> None:
    """The same absence is a problem after a crash, after the minute, or beside another failure."""

    def status(stopped_ms: int, *others: Node) -> cluster_pb2.GetStatusResponse:
        state = whole_cluster()
        for each in (node("w1", NodeState.DOWN, stopped_ms=stopped_ms), *others):
            state = with_node(state, each)
        shards = {shard.id: replace(shard, primary="w2", in_sync=("w2",)) for shard in state.shards.values()}
        state, masters = replace(state, shards=Map(shards)), [master("m1"), master("m2"), master("m3", "x")]
        masters[2].stopped_unix_ms = stopped_ms
        inputs = replace(ALL_WELL, masters=masters, plan=Planner(PlacementSettings()).plan(state, NOW))
        fill_status(response := cluster_pb2.GetStatusResponse(), state, inputs)
        return response

    routine = status(NOW - 59_000, node("w3", NodeState.JOINING, state_since_ms=NOW))
    assert not routine.problems
    assert routine.progress[:2] == ["waiting for m3, w1 to return from a clean stop", "admitting w3"]
    for stopped_ms in (0, NOW - 60_000):
        assert [each[:9] for each in status(stopped_ms).problems] == ["master m3", "worker w1"]
    assert "fewer than 2 in-sync replicas" in str(status(NOW, node("w3", NodeState.DOWN)).problems)


def test_problems_are_sorted_by_severity() -> None:
    """A full disk comes before the critical problems that it may cause, and those before any warning."""
    inputs = replace(
        ALL_WELL,
        metrics={"w1": session_pb2.NodeMetrics(unwritable_shards=1, disk_percent=100)},
        diagnosed=[Problem("late", is_critical=False), Problem("failing", is_critical=True)],
    )
    fill_status(response := cluster_pb2.GetStatusResponse(), whole_cluster(), inputs)
    assert "its disk is full (100%)" in response.problems[0]
    assert (response.problems[1:], response.critical_problems) == (["failing", "late"], 2)


def test_a_machine_that_is_down_gets_the_commands_to_rejoin_or_remove_it() -> None:
    """Only if both of its daemons are gone, and only in a cluster that grows by `clusterctl serve --join`."""
    inputs = replace(ALL_WELL, masters=[master("m1"), master("m2"), master("m3", "refused")])
    fixed = with_node(whole_cluster(), node("w3", NodeState.DOWN, grpc_address="m3.example:7301"))
    growing = replace(fixed, settings=ClusterSettings(replicas=2, replicas_max=4))
    only_master = with_node(growing, node("w3", grpc_address="m3.example:7301"))
    (advice,) = (each for each in problems(growing, inputs) if each.startswith("machine "))
    assert "`clusterctl serve --join`" in advice
    assert "`clusterctl machines remove m3.example`" in advice
    for state in (fixed, only_master):
        assert "machines remove" not in " ".join(problems(state, inputs))


def test_a_problem_lists_what_it_names() -> None:
    """A line that several workers share names each of them, up to the five that its text has."""
    state = whole_cluster()
    for number in range(3, 10):
        state = with_node(state, node(f"w{number}", NodeState.DOWN))
    state = JOBS.with_rows(state, Map({"loop_01": replace(JOBS.of(state)["loop_01"], owner="")}))
    inputs = replace(ALL_WELL, masters=[master("m1"), master("m2"), master("m3", "refused")])
    fill_status(response := cluster_pb2.GetStatusResponse(), state, inputs)
    details = response.problem_details
    assert [each.text for each in details] == list(response.problems)
    assert [each.is_critical for each in details] == [True, False, False]
    assert [[f"{subject.kind} {subject.id}" for subject in each.subjects] for each in details] == [
        ["master m3"],
        [f"worker w{number}" for number in range(3, 8)],
        ["cron_job loop_01"],
    ]
