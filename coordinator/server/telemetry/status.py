"""Compute the cluster status: counts, and one message per cause of trouble. No I/O.

Each message names the affected object, the impact if it is not obvious, and the remedy. An operator should not need a
second command to know where to look.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from coordinator.api.v1 import cluster_pb2, session_pb2, types_pb2
from coordinator.common.discovery.interface import OtherCluster
from coordinator.common.model import Node, NodeState, Shard, WallMs
from coordinator.common.model.clock import format_offset
from coordinator.common.model.formatting import NAMES_SHOWN, format_duration, format_names
from coordinator.common.model.node import count_copies
from coordinator.common.model.outliers import MASTER_SYNC_MS_MAX, slow_outliers
from coordinator.common.model.problem import ProblemSubject, WorkerProblem, name_subjects
from coordinator.common.tls.certificates import RENEWAL_WINDOW
from coordinator.core.control.shards.stats import CorruptCopy
from coordinator.core.machine.restarts import (
    count_under_replicated,
    is_restarting,
    restart_explains_missing_replicas,
    restarting_workers,
)
from coordinator.core.machine.shard_summary import shards_with_problems, summarize_shards
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import Plan, Refusal
from coordinator.core.raft.protocol.clocks import ADVICE
from coordinator.core.serving import Problem, server_parts
from coordinator.server.telemetry.grouping import explain_replica_loss, group_by_cause
from coordinator.server.telemetry.machines import machine_problems

ADMISSION_MS = 15_000
"""A worker that has been joining for less than this is no problem."""
DISK_FULL_PERCENT = 95
GATEWAY_EXIT_SHOWN_MINUTES = 10


@dataclass(frozen=True, slots=True)
class StatusInputs:
    """Inputs to the status other than the replicated state."""

    masters: Sequence[cluster_pb2.Master]
    now_ms: WallMs
    replicas_in_file: int | None = None
    """The configured [placement] replicas, which applies only at bootstrap."""
    uses_discovery: bool = False
    """True where Consul has to report a worker healthy before its first admission."""
    healthy: frozenset[str] | None = None
    """Workers that Consul reports healthy; None if Consul is unavailable."""
    discovery_refusal: str = ""
    """Consul's error if it denied the query, otherwise empty."""
    clusters_with_same_name: Sequence[OtherCluster] = field(default_factory=tuple)
    """Other running clusters that Consul lists under this one's name and services."""
    connected: frozenset[str] | None = None
    """Workers with an open session; None on a follower."""
    refusals: Sequence[str | WorkerProblem] = field(default_factory=tuple)
    """Problems reported by the controllers."""
    foreign_worker_problems: Sequence[str] = field(default_factory=tuple)
    """Problems about workers that the leader has refused for having another cluster's data."""
    plan: Plan = field(default_factory=Plan)
    """The leader's latest placement plan."""
    shard_health: Sequence[cluster_pb2.ShardHealth] = field(default_factory=tuple)
    """Availability and spare copies of the shards; empty when this master does not lead."""
    corrupt_copies: Sequence[CorruptCopy] = field(default_factory=tuple)
    """Corrupt last replicas that are still serving their intact data."""
    metrics: Mapping[str, session_pb2.NodeMetrics] = field(default_factory=dict)
    """The latest metrics by worker id."""
    worker_versions: Mapping[str, int] = field(default_factory=dict)
    """The highest cluster version of each registered worker; empty on a follower."""
    diagnosed: Sequence[Problem] = field(default_factory=tuple)
    """What the features have found, including the alerts."""


def is_under_replicated(shard: Shard, state: State) -> bool:
    """Return whether the shard has fewer in-sync replicas than configured."""
    return count_copies(state.nodes, shard.in_sync) < state.settings.replicas


def is_unavailable(shard: Shard, state: State) -> bool:
    """Return whether the shard lacks a serving primary."""
    node = state.nodes.get(shard.primary)
    return node is None or not node.is_serving


def fill_status(response: cluster_pb2.GetStatusResponse, state: State, inputs: StatusInputs) -> None:
    """Fill in the counts and problems of a status response."""
    shards = shards_with_problems(state)
    response.cluster_id = state.cluster_id
    response.index = state.index
    response.time_unix_ms = state.time_ms
    response.masters.extend(inputs.masters)
    for node in state.nodes.values():
        response.nodes_by_state[node.state.name.lower()] += 1
    response.shards = len(state.shards)
    response.shards_short_of_replicas = sum(is_under_replicated(shard, state) for shard in shards)
    unserved = {health.shard_id for health in inputs.shard_health if health.unavailable_reason}
    unserved.update(
        shard.id
        for shard in shards
        if not shard.is_initialized or shard.restoring_from or shard.recovery or is_unavailable(shard, state)
    )
    response.shards_unavailable = len(unserved)
    _fill_failures_survived(response, state, inputs)
    response.app_errors.update(_app_errors(inputs))
    response.moves = len(state.moves)
    response.cluster_version = state.cluster_version
    for part in server_parts():
        part.fill_status(response, state)
    found = find_problems(state, inputs)
    response.problems.extend(problem.text for problem in found)
    response.critical_problems = sum(problem.is_critical for problem in found)
    response.problem_details.extend(map(_problem_to_proto, found))
    response.progress.extend(_restarts(state, inputs))
    response.progress.extend(_progress(state, inputs.plan))
    response.confinement_gaps.extend(_confinement_gaps(state, inputs))
    response.notes.extend(_block_notes(state, inputs))
    for name, gateway in _gateways(inputs).items():
        response.gateways[name].CopyFrom(gateway)


def _problem_to_proto(problem: Problem) -> cluster_pb2.StatusProblem:
    subjects = [cluster_pb2.ProblemSubject(kind=each.kind, id=each.id) for each in problem.subjects]
    return cluster_pb2.StatusProblem(text=problem.text, is_critical=problem.is_critical, subjects=subjects)


def _naming(text: str, *, masters: Iterable[str] = (), workers: Iterable[str] = ()) -> Problem:
    """Return a problem whose text names these daemons."""
    return Problem(text, subjects=name_subjects("master", masters) + name_subjects("worker", workers))


def _from_worker_problem(problem: WorkerProblem) -> Problem:
    return _naming(str(problem), workers=(*problem.shared_by, *problem.worker_ids))


def _fill_failures_survived(response: cluster_pb2.GetStatusResponse, state: State, inputs: StatusInputs) -> None:
    voters = [master for master in inputs.masters if not master.is_standby]
    voting = sum(master.role not in ("unreachable", "learner") for master in voters)
    response.master_failures_survived = max(0, voting - (len(voters) // 2 + 1))
    serving = {node.id for node in state.nodes.values() if node.is_serving}
    copies = [count_copies(state.nodes, serving.intersection(shard.in_sync)) for shard in shards_with_problems(state)]
    copies += [0 for health in inputs.shard_health if health.is_lost]
    response.copies_min = min([state.settings.replicas, *copies]) if state.shards else 0
    # Any replica may become primary, and then enforces the `min_in_sync` that its worker was started with.
    own = (state.nodes[name].min_in_sync for name in summarize_shards(state).holders)
    needed = max(1, state.settings.min_in_sync, *own)
    response.worker_failures_survived = 0 if response.shards_unavailable else max(0, response.copies_min - needed)


def _app_errors(inputs: StatusInputs) -> dict[str, str]:
    """Return the errors by worker id. The last report of a worker that has stopped no longer counts."""
    running = inputs.connected or frozenset()
    return {name: each.app_error for name, each in inputs.metrics.items() if each.app_error and name in running}


def _app_problems(inputs: StatusInputs) -> list[Problem]:
    """Name the workers, but not their errors, because every role can read the problems."""
    # One that still has an earlier release is named by the deployments feature.
    failing = sorted(name for name in _app_errors(inputs) if not inputs.metrics[name].app_report.is_ready)
    if not failing:
        return []
    text = (
        f"the app cannot start on {format_names(failing)}, so tasks wait or run elsewhere; no data is affected; "
        "fix the error, which `clusterctl status` shows to operators, and run `clusterctl deploy`"
    )
    return [_naming(text, workers=failing)]


def _source_problems(state: State, inputs: StatusInputs) -> list[str]:
    owners = (name for name, node in state.nodes.items() if node.is_serving and not node.is_stateless)
    return sorted({each for name in owners if name in inputs.metrics for each in inputs.metrics[name].source_problems})


def _gateways(inputs: StatusInputs) -> dict[str, session_pb2.GatewayStatus]:
    running = inputs.connected or frozenset()
    return {name: each.gateway for name, each in inputs.metrics.items() if name in running and each.HasField("gateway")}


def _gateway_problems(inputs: StatusInputs) -> list[Problem]:
    problems = []
    for name, gateway in sorted(_gateways(inputs).items()):
        advice = f"({gateway.last_exit}); see the worker's log"
        if not gateway.process_id:
            text = f"the gateway process of {name} is down, and is being replaced {advice}"
            problems.append(_naming(text, workers=[name]))
        elif gateway.restarts and inputs.now_ms < gateway.exited_unix_ms + 60_000 * GATEWAY_EXIT_SHOWN_MINUTES:
            when = f"in the last {GATEWAY_EXIT_SHOWN_MINUTES} minutes"
            text = f"the gateway process of {name} was replaced {when}, which ended its requests {advice}"
            problems.append(_naming(text, workers=[name]))
    return problems


def _confinement_gaps(state: State, inputs: StatusInputs) -> list[str]:
    return _by_workers({name: each.confinement_gaps for name, each in inputs.metrics.items() if name in state.nodes})


def _block_notes(state: State, inputs: StatusInputs) -> list[str]:
    running = [name for name in inputs.connected or () if name in state.nodes and name in inputs.metrics]
    return _by_workers({name: [inputs.metrics[name].block_note] for name in running})


def _by_workers(reports: Mapping[str, Sequence[str]]) -> list[str]:
    """Return each distinct line of the workers' reports once, with the workers that it is about."""
    workers: dict[str, list[str]] = {}
    for name, lines in sorted(reports.items()):
        for line in filter(None, lines):
            workers.setdefault(line, []).append(name)
    return [f"on {format_names(names)}, {line}" for line, names in workers.items()]


def _progress(state: State, plan: Plan) -> list[str]:
    """Describe rebalancing in one line, unless there is none."""
    parts = [f"moves: {len(state.moves)} running, {len(plan.moves)} planned"] if state.moves or plan.moves else []
    parts += plan.deferred
    return [f"rebalancing; {'; '.join(parts)}"] if parts else []


def _restarts(state: State, inputs: StatusInputs) -> list[str]:
    """Describe the restarts and admissions in progress, which are routine and so not listed as problems."""
    away = sorted(name for name in restarting_workers(state, inputs.now_ms) if not state.nodes[name].is_serving)
    away = [*(master.id for master in _restarting_masters(inputs)), *away]
    found = [f"waiting for {format_names(away)} to return from a clean stop"] if away else []
    if joining := sorted(node.id for node in state.nodes.values() if _is_being_admitted(node, inputs)):
        found.append(f"admitting {format_names(joining)}")
    if (short := count_under_replicated(state)) and restart_explains_missing_replicas(state, inputs.now_ms):
        found.append(f"restoring the replicas of {short} shard{'' if short == 1 else 's'} after a restart")
    return found


def _restarting_masters(inputs: StatusInputs) -> list[cluster_pb2.Master]:
    """Return the master that is restarting, if it is the only one missing and the rest have a quorum."""
    voters = [master for master in inputs.masters if not master.is_standby]
    missing = [master for master in voters if master.role in ("unreachable", "learner")]
    is_routine = len(missing) == 1 and len(voters) > 2
    return missing if is_routine and is_restarting(missing[0].stopped_unix_ms, inputs.now_ms) else []


def _is_being_admitted(node: Node, inputs: StatusInputs) -> bool:
    return node.state is NodeState.JOINING and inputs.now_ms - node.state_since_ms < ADMISSION_MS


def find_problems(state: State, inputs: StatusInputs) -> list[Problem]:
    """Return all problems, most severe first."""
    critical, warnings = _problems_by_severity(state, inputs)
    return [*(problem._replace(is_critical=True) for problem in critical), *warnings]


def _problems_by_severity(state: State, inputs: StatusInputs) -> tuple[list[Problem], list[Problem]]:
    """Return the critical problems and the warnings. In each, a cause comes before what it may cause."""
    if not state.cluster_id:
        found = _master_problems(inputs.masters, is_bootstrapped=False)
        return [*found, Problem("the cluster is not initialized yet; the first leader will bootstrap it")], []
    workers, shortages, blocked = _worker_and_replica_problems(state, inputs)
    critical = [
        *([] if _restarting_masters(inputs) else _master_problems(inputs.masters, is_bootstrapped=True)),
        *map(Problem, inputs.foreign_worker_problems),
        *map(_from_worker_problem, group_by_cause(_disk_problems(state, inputs))),
        *_overload_problems(state, inputs),
        *_copy_problems(state, inputs.shard_health),
        *_corruption_problems(inputs.corrupt_copies),
        *map(Problem, _restore_problems(state)),
        *_shard_problems(state),
        *_app_problems(inputs),
        *(problem for problem in inputs.diagnosed if problem.is_critical),
    ]
    found = [
        *machine_problems(state, inputs.masters, inputs.now_ms),
        *map(_from_worker_problem, workers),
        *map(Problem, [] if inputs.foreign_worker_problems else _no_worker_problems(state)),
        *_standby_problems(inputs.masters),
        *map(Problem, shortages),
        *(problem for problem in inputs.diagnosed if not problem.is_critical),
        *map(Problem, _source_problems(state, inputs)),
        *_gateway_problems(inputs),
        *_master_disk_problems(inputs),
        *_config_problems(inputs.masters),
        *(problem for part in server_parts() for problem in part.problems(state, inputs.now_ms)),
        *_version_problems(state, inputs),
        *map(Problem, _discovery_problems(inputs)),
        *(Problem(_describe_name_clash(other)) for other in inputs.clusters_with_same_name),
        *_maintenance_problems(state, inputs),
        *_certificate_problems(state, inputs),
        *_worker_clock_problems(state, inputs),
        *(Problem(each) for each in inputs.refusals if isinstance(each, str)),
        *map(_from_worker_problem, group_by_cause(each for each in inputs.refusals if isinstance(each, WorkerProblem))),
        *map(_from_worker_problem, blocked),
        *map(Problem, _replica_problems(state, inputs)),
        *map(Problem, _pauses(state)),
    ]
    return critical, found


def _worker_and_replica_problems(
    state: State, inputs: StatusInputs
) -> tuple[list[WorkerProblem], list[str], list[Refusal]]:
    """Return the problems of workers, the shortages of replicas, and the blocked moves.

    Down workers absorb the shortages and the repairs that they block. Without such a repair nothing is merged, because
    replicas can be missing for other reasons.
    """
    workers = group_by_cause(_node_problems(state, inputs))
    blocked = group_by_cause(inputs.plan.blocked)
    if restart_explains_missing_replicas(state, inputs.now_ms):
        return workers, [], [each for each in blocked if not each.adds_copy]
    shortages = _replication_problems(state)
    down_ids = {node.id for node in state.nodes.values() if node.state is NodeState.DOWN}
    down = [each for each in workers if each.code in ("down", "down_with_shards")]
    repairs = [each for each in blocked if each.adds_copy and down_ids.intersection(each.worker_ids)]
    if len(down) != 1 or not shortages or not repairs:
        return workers, shortages, blocked
    workers[workers.index(down[0])] = explain_replica_loss(down[0], shortages, repairs)
    return workers, [], [each for each in blocked if each not in repairs]


def _standby_problems(masters: Sequence[cluster_pb2.Master]) -> list[Problem]:
    found = []
    for master in masters:
        if master.is_standby and master.role == "unreachable":
            advice = f"start it, or run `clusterctl masters remove {master.id}`"
            text = f"master {master.id} has no vote yet and is unreachable; {advice}"
            found.append(_naming(text, masters=[master.id]))
    return found


def _master_problems(masters: Sequence[cluster_pb2.Master], *, is_bootstrapped: bool) -> list[Problem]:
    masters = [master for master in masters if not master.is_standby]
    unreachable = [master for master in masters if master.role == "unreachable"]
    # Learners are normal before bootstrap and need no action.
    learners = [master for master in masters if master.role == "learner" and is_bootstrapped]
    found = []
    for master in unreachable:
        text = f"master {master.id} at {master.grpc_address} is unreachable: {master.problem}"
        found.append(_naming(text, masters=[master.id]))
    for master in learners:
        advice = f"promote it with `clusterctl masters replace {master.id}`"
        text = f"master {master.id} does not vote because its data directory is new; {advice}"
        found.append(_naming(text, masters=[master.id]))
    if unreachable or learners:
        voting, majority = len(masters) - len(unreachable) - len(learners), len(masters) // 2 + 1
        if voting < majority:
            # Promoting a learner needs a quorum, which is impossible if too few voters remain.
            is_lost = len(masters) - len(learners) < majority
            advice = "; restart the unreachable masters"
            if is_lost:
                advice = ": restore the lost data directories, or run `clusterctl restore masters`"
            text = (
                f"no quorum: only {voting} of {len(masters)} masters {'vote' if learners else 'respond'}; changes "
                f"require {majority}{advice}"
            )
            found.append(Problem(text))
        elif voting == majority:
            advice = "; restart the unreachable masters" if unreachable else ""
            found.append(Problem(f"one more master failure will lose quorum{advice}"))
    if unreachable and not learners:
        text = "; ".join(problem.text for problem in found)  # The risk to the quorum has no other cause.
        found = [_naming(text, masters=[master.id for master in unreachable])]
    for master in masters:
        if text := clock_problem(master):
            found.append(_naming(text, masters=[master.id]))
    return found


def _master_disk_problems(inputs: StatusInputs) -> list[Problem]:
    syncs_ms = {master.id: master.sync_ms for master in inputs.masters if master.sync_ms}
    found = []
    for name in slow_outliers(syncs_ms, MASTER_SYNC_MS_MAX):
        text = f"the disk of master {name} takes {syncs_ms[name]:.0f} ms to sync, much longer than the others'"
        found.append(_naming(f"{text}; check it", masters=[name]))
    return found


def _overload_problems(state: State, inputs: StatusInputs) -> list[Problem]:
    found = [
        _naming(
            f"master {master.id} is overloaded and rejects {master.rejected_per_s:g} calls per second; "
            "coordinator_grpc_calls_total in its /metrics shows which calls to reduce",
            masters=[master.id],
        )
        for master in inputs.masters
        if master.rejected_per_s
    ]
    rates = {
        name: metrics.rejected_per_s
        for name, metrics in inputs.metrics.items()
        if metrics.rejected_per_s and name in state.nodes and state.nodes[name].is_serving
    }
    if rates:
        names = format_names(sorted(rates))
        who = (
            f"worker {names} is overloaded and rejects"
            if len(rates) == 1
            else f"workers {names} are overloaded and reject"
        )
        text = f"{who} {sum(rates.values()):g} requests per second; reduce the load or add workers"
        found.append(_naming(text, workers=sorted(rates)))
    return found


def _config_problems(masters: Sequence[cluster_pb2.Master]) -> list[Problem]:
    """Report masters whose configuration differs from the most common one. The leader's breaks a tie."""
    reporting = [master for master in masters if master.settings_digest]
    counts = Counter(master.settings_digest for master in reporting)
    of_leader = {master.settings_digest for master in reporting if master.role == "leader"}
    usual = max(counts, key=lambda digest: (counts[digest], digest in of_leader), default="")
    mismatched = [master.id for master in reporting if master.settings_digest != usual]
    if not mismatched:
        return []
    who, it = (
        (f"master {mismatched[0]}", "it")
        if len(mismatched) == 1
        else (f"masters {format_names(mismatched)}", "one of them")
    )
    text = (
        f"{who} started with a different cluster.toml: if {it} becomes leader, its settings apply and cron jobs "
        "are updated or deleted to match its file; give all masters the same file, then restart those that "
        "started with another"
    )
    return [_naming(text, masters=mismatched)]


def _version_problems(state: State, inputs: StatusInputs) -> list[Problem]:
    """Name the daemons that hold back a rolling upgrade."""
    newest = max((master.cluster_version_max for master in inputs.masters), default=0)
    masters = [master.id for master in inputs.masters if master.cluster_version_max < newest]
    workers = sorted(name for name, version in inputs.worker_versions.items() if version < newest)
    behind = masters + workers
    if newest <= state.cluster_version or not behind:
        return []
    text = (
        f"cluster version {newest} is not enabled until every master and worker supports it; "
        f"upgrade or start {format_names(behind)}"
    )
    return [_naming(text, masters=masters, workers=workers)]


def clock_problem(master: cluster_pb2.Master) -> str:
    """Describe a master's clock skew, or return an empty string if it is within limits."""
    if not master.clock_is_skewed and not master.refuses_to_lead:
        return ""
    what = f"the wall clock of master {master.id} is {format_offset(master.clock_offset_ms / 1_000)} the other masters'"
    if not master.refuses_to_lead:
        impact = (
            ", and cron schedules use this clock"
            if master.role == "leader"
            else (", and cron schedules will use this clock if it becomes leader")
        )
    else:
        impact = ", so it is transferring leadership" if master.role == "leader" else ", so it refuses to lead"
    return f"{what}{impact}: {ADVICE}"


def _worker_clock_problems(state: State, inputs: StatusInputs) -> list[Problem]:
    """Report skewed workers in one message, because a wrong leader makes all of them look skewed."""
    skews_ms = {
        name: metrics.clock_skew_ms
        for name, metrics in sorted(inputs.metrics.items())
        if metrics.clock_skew_ms and name in state.nodes and state.nodes[name].is_serving
    }
    if not skews_ms:
        return []
    worst = max(skews_ms, key=lambda name: abs(skews_ms[name]))
    others = format_names([name for name in skews_ms if name != worst])
    text = (
        f"the wall clock of worker {worst} is {format_offset(skews_ms[worst] / 1_000)} the cluster's time"
        f"{f' (also skewed: {others})' if len(skews_ms) > 1 else ''}; task timers are unaffected, but handlers, logs "
        "and certificate checks use this clock; synchronize it with NTP"
    )
    return [_naming(text, workers=[worst, *skews_ms])]


def _copy_problems(state: State, shard_health: Sequence[cluster_pb2.ShardHealth]) -> list[Problem]:
    """Describe shards that are lost, could be recovered from another copy, or have a set-aside copy.

    A tired operator runs the first command that is offered, so one that can lose data always follows a harmless step.
    """
    found = {}
    for health in sorted(shard_health, key=lambda health: (not health.is_lost, health.shard_id)):
        shard_id = health.shard_id
        shard = state.shards.get(shard_id)
        if shard is not None and shard.quarantine and health.unavailable_reason and not health.is_lost:
            continue  # Its data is intact. `_shard_problems` says how to release it.
        if health.unavailable_reason and (eligible := health.eligible_node_id):
            text = (
                f"shard {shard_id} is unavailable: {health.unavailable_reason}; {eligible} has every acknowledged "
                f"write and takes over after replica_wait_s, or now with `clusterctl shards recover {shard_id} "
                f"--from {eligible}`"
            )
            found[shard_id] = _naming(text, workers=[eligible])
        elif health.is_lost or (health.unavailable_reason and health.copies):
            source = f"--from {health.copies[0].node_id}" if health.copies else "--from-backup PATH"
            text = (
                f"shard {shard_id} is {'lost' if health.is_lost else 'unavailable'}: {health.unavailable_reason}; "
                f"surviving copies: {_positions(health.copies) or 'none'}; first start any stopped worker that held "
                f"it; if no worker with newer data will return, run `clusterctl shards recover {shard_id} {source} "
                "--dry-run`"
            )
            found[shard_id] = _naming(text, workers=[copy.node_id for copy in health.copies])
        elif set_aside := [copy for copy in health.copies if copy.is_set_aside]:
            arguments = f"{shard_id} --from {set_aside[0].node_id}"
            text = (
                f"shard {shard_id} may lack acknowledged writes that are in a set-aside copy: {_positions(set_aside)}; "
                f"see `clusterctl shards show {shard_id}`; `clusterctl shards discard {arguments}` keeps the served "
                f"data and loses the writes that only this copy has; `clusterctl shards recover {arguments}` goes "
                "back to this copy and undoes every write since"
            )
            found[shard_id] = _naming(text, workers=[copy.node_id for copy in set_aside])
    shown = list(found.values())[:NAMES_SHOWN]
    if more := [str(shard_id) for shard_id in found][NAMES_SHOWN:]:
        text = f"more shards need recovery or have set-aside copies: {format_names(more)}; see `clusterctl shards show`"
        shown.append(Problem(text))
    return shown


def _positions(copies: Iterable[types_pb2.ShardCopy]) -> str:
    return format_names(
        [f"{copy.node_id} at sequence {copy.last_sequence} (epoch {copy.last_epoch})" for copy in copies]
    )


def _corruption_problems(corrupt_copies: Sequence[CorruptCopy]) -> list[Problem]:
    found = [
        _naming(
            f"the last copy of shard {copy.shard_id}, on {copy.node_id}, is corrupt ({copy.corruption}); intact data "
            "is still served; start a worker that previously held the shard, overwrite a named key, or use "
            "`clusterctl users restore --replace` for a named user; an index or a log repairs itself",
            workers=[copy.node_id],
        )
        for copy in corrupt_copies[:NAMES_SHOWN]
    ]
    if len(corrupt_copies) > NAMES_SHOWN:
        found.append(Problem(f"the last copies of {len(corrupt_copies) - NAMES_SHOWN} more shards are corrupt"))
    return found


def _restore_problems(state: State) -> list[str]:
    by_backup: dict[str, list[Shard]] = {}
    for shard in sorted(
        (one for one in summarize_shards(state).impaired if one.restoring_from), key=lambda one: one.id
    ):
        by_backup.setdefault(shard.restoring_from, []).append(shard)
    return [
        f"{_count(shards, 'shard')} unavailable until backup {backup_id} is loaded: {_ids(shards)}; "
        "start or resume the load with `clusterctl restore shards FILE`"
        for backup_id, shards in by_backup.items()
    ]


def _shard_problems(state: State) -> list[Problem]:
    shards = shards_with_problems(state)
    never_assigned = [shard for shard in shards if not shard.in_sync]
    quarantined = [shard for shard in shards if shard.quarantine]
    initializing = [
        shard for shard in shards if shard.in_sync and not shard.is_initialized and not is_unavailable(shard, state)
    ]
    unavailable = [shard for shard in shards if shard.in_sync and not shard.quarantine and is_unavailable(shard, state)]
    found = []
    if never_assigned:
        text = (
            f"no worker holds {_count(never_assigned, 'shard')} yet: {_ids(never_assigned)}; "
            "they are assigned soon after workers are admitted"
        )
        found.append(Problem(text))
    if initializing:
        workers = sorted({name for shard in initializing for name in shard.in_sync})
        text = (
            f"{_count(initializing, 'shard')} initializing: {_ids(initializing)}; {format_names(workers)} "
            f"{'is' if len(workers) == 1 else 'are'} creating the stores"
        )
        found.append(_naming(text, workers=workers))
    for shard in quarantined[:NAMES_SHOWN]:
        suffix = " and unavailable" if is_unavailable(shard, state) else ""
        text = (
            f"shard {shard.id} is in quarantine{suffix}: {shard.quarantine}; this ends ten minutes after the last "
            f"crash; to end it now, which loses no data, run `clusterctl shards release {shard.id}`"
        )
        found.append(Problem(text))
    if len(quarantined) > NAMES_SHOWN:
        more = quarantined[NAMES_SHOWN:]
        found.append(Problem(f"{_count(more, 'more shard')} in quarantine: {_ids(more)}"))
    if unavailable:
        primaries = sorted({shard.primary for shard in unavailable})
        text = (
            f"{_count(unavailable, 'shard')} unavailable: {_ids(unavailable)}; restart {format_names(primaries)}, "
            "or see `clusterctl shards recover --help` if the data is gone"
        )
        found.append(_naming(text, workers=filter(None, primaries)))
    return found


def _replication_problems(state: State) -> list[str]:
    found = []
    if short := [shard for shard in shards_with_problems(state) if shard.in_sync and is_under_replicated(shard, state)]:
        wanted = state.settings.replicas
        active = sum(node.may_receive for node in state.nodes.values())
        why = f"; {wanted} active workers are required, found {active}" if active < wanted else ""
        have = "has" if len(short) == 1 else "have"
        found.append(f"{_count(short, 'shard')} {have} fewer than {wanted} in-sync replicas: {_ids(short)}{why}")
    return found


def _disk_problems(state: State, inputs: StatusInputs) -> list[WorkerProblem]:
    found = []
    for name, metrics in sorted(inputs.metrics.items()):
        if (count := metrics.unwritable_shards) and name in state.nodes and state.nodes[name].is_serving:
            code = "unwritable"
            advice = "check its log and whether its disk is full or hung"
            if metrics.disk_percent >= DISK_FULL_PERCENT:
                code = "disk_full"
                advice = f"its disk is full ({metrics.disk_percent:.0f}%); add space"
            text = (
                f"worker {name} cannot write to {count} shard{'' if count == 1 else 's'}: {advice}; "
                "its primaries fail over to writable replicas"
            )
            found.append(WorkerProblem(code=code, worker_ids=(name,), text=text))
        elif metrics.disk_level:
            refused = "large writes" if metrics.disk_level == 1 else "large writes, and perhaps all new data"
            text = (
                f"the disk of worker {name} is nearly full ({metrics.disk_percent:.0f}%), so its shards refuse "
                f"{refused}; add space or workers, or delete data"
            )
            code = "disk_low" if metrics.disk_level == 1 else "disk_very_low"
            found.append(WorkerProblem(code=code, worker_ids=(name,), text=text))
    return found


def _node_problems(state: State, inputs: StatusInputs) -> list[WorkerProblem]:
    found, restarting = [], restarting_workers(state, inputs.now_ms)
    for node in sorted(state.nodes.values(), key=lambda node: node.id):
        has_shards = not node.is_serving and node.id in summarize_shards(state).holders
        is_away = node.id in restarting and node.state is NodeState.DOWN and not has_shards
        if is_away or _is_being_admitted(node, inputs):
            continue
        problem = _node_problem(node, inputs, has_shards=has_shards)
        if problem:
            found.append(problem)
    return found


def _no_worker_problems(state: State) -> list[str]:
    if not any(node.state in (NodeState.ACTIVE, NodeState.DRAINING) for node in state.nodes.values()):
        return ["no worker is admitted; start some with `worker-agent --config cluster.toml --id w1`"]
    if all(node.is_stateless for node in state.nodes.values()):
        return ["every worker is stateless, so none can hold user state or queues; start one without --stateless"]
    return []


def _node_problem(node: Node, inputs: StatusInputs, *, has_shards: bool) -> WorkerProblem | None:
    def problem(code: str, predicate: str, advice: str = "") -> WorkerProblem:
        return WorkerProblem(code=code, worker_ids=(node.id,), text=f"worker {node.id} {predicate}", advice=advice)

    def age(since_ms: int) -> str:
        return format_duration(max(0, inputs.now_ms - since_ms) / 1_000)

    if node.is_suspect:
        predicate = f"is suspect: no heartbeat for {age(node.suspect_since_ms)}"
        return problem("suspect", predicate, "check its process and network")
    if node.is_slow:
        predicate = f"was taken out of replication {age(node.slow_since_ms)} ago: {node.slow_reason}"
        return problem("slow", predicate, "it returns by itself once it is fast again")
    metrics = inputs.metrics.get(node.id)
    needs_consul = inputs.uses_discovery and node.awaits_first_admission
    since = age(node.state_since_ms)
    match node.state:
        case NodeState.DOWN if has_shards:
            advice = f"start it again, or recover the shards in `clusterctl shards list --node {node.id}`"
            return problem("down_with_shards", f"has been down for {since} and shards depend on it", advice)
        case NodeState.DOWN:
            advice = f"restart it, or run `clusterctl nodes remove {node.id}`"
            return problem("down", f"has been down for {since}", advice)
        case NodeState.JOINING if needs_consul and inputs.healthy is None:
            return problem("no_consul", "is awaiting admission: Consul is unavailable")
        case NodeState.JOINING if needs_consul and metrics and metrics.is_in_maintenance:
            predicate = "is awaiting admission: it is in Consul's maintenance mode"
            return problem("maintenance", predicate, "see `consul maint`")
        case NodeState.JOINING if needs_consul and node.id not in (inputs.healthy or ()):
            advice = (
                f"check that Consul reaches http://{node.http_address}/health, and that the masters' token has "
                "service:read and node:read"
            )
            return problem("unhealthy", "is awaiting admission: Consul has not reported it healthy", advice)
        case NodeState.JOINING if inputs.connected is not None and node.id not in inputs.connected:
            return problem("disconnected", f"registered {since} ago but disconnected before it was admitted")
        case NodeState.JOINING:
            return problem("joining", f"has been awaiting admission for {since}")
        case _:
            return None


def _discovery_problems(inputs: StatusInputs) -> list[str]:
    if not inputs.uses_discovery or inputs.healthy is not None:
        return []
    impact = "running workers are unaffected, but new ones cannot be admitted"
    if inputs.discovery_refusal:
        return [
            f"Consul denied the masters' health query ({inputs.discovery_refusal}): {impact}; check "
            "[discovery.consul] token or CONSUL_HTTP_TOKEN"
        ]
    return [f"Consul is unreachable or has just restarted: {impact}"]


def _describe_name_clash(other: OtherCluster) -> str:
    return (
        f"another cluster in Consul is also named {other.name!r} (id {other.id}, masters at "
        f"{', '.join(other.master_addresses)}), so Consul's DNS and UI mix the two; give one of them its own "
        "coordinator_service and worker_service in [discovery.consul], and restart its daemons"
    )


def _maintenance_problems(state: State, inputs: StatusInputs) -> list[Problem]:
    names = [
        name
        for name, metrics in sorted(inputs.metrics.items())
        if metrics.is_in_maintenance and name in state.nodes and state.nodes[name].is_serving
    ]
    if not names:
        return []
    text = (
        f"Consul's maintenance mode is on for {format_names(names)}: new tasks go to other workers where possible, "
        "but shards and cron jobs stay; see `consul maint` there"
    )
    return [_naming(text, workers=names)]


def _certificate_problems(state: State, inputs: StatusInputs) -> list[Problem]:
    """Report expiring certificates in one message, because those issued together expire together."""
    expires_ms = {ProblemSubject("master", each.id): each.certificate_expires_unix_ms for each in inputs.masters}
    for name, metrics in inputs.metrics.items():
        if name in state.nodes and state.nodes[name].is_serving:
            expires_ms[ProblemSubject("worker", name)] = metrics.certificate_expires_unix_ms
    limit_ms = inputs.now_ms + RENEWAL_WINDOW.total_seconds() * 1_000
    soon = sorted((at_ms, daemon) for daemon, at_ms in expires_ms.items() if 0 < at_ms < limit_ms)
    if not soon:
        return []
    first_ms, (role, name) = soon[0]
    daemons = [daemon for _, daemon in soon]
    when = f"in {format_duration((first_ms - inputs.now_ms) / 1_000)}" if first_ms > inputs.now_ms else "now"
    names = format_names([f"{daemon.kind} {daemon.id}" for daemon in daemons])
    which = f"certificate of {names} expires" if len(soon) == 1 else f"certificates of {names} expire, the first"
    text = (
        f"the {which} {when}; connections will then fail; run `clusterctl certs issue --role {role} --id {name}`, "
        "and copy the files to its host; `clusterctl certs status` shows why it was not renewed"
    )
    return [Problem(text, subjects=tuple(daemons[:NAMES_SHOWN]))]


def _replica_problems(state: State, inputs: StatusInputs) -> list[str]:
    wanted, in_file = state.settings.replicas_max or state.settings.replicas, inputs.replicas_in_file
    if in_file in (None, wanted):
        return []
    return [
        f"the cluster uses {wanted} replicas, but cluster.toml has [placement] replicas = {in_file}, which "
        f"applies only at bootstrap; run `clusterctl rebalance set --replicas {in_file}`, or set it to {wanted} in "
        "the file"
    ]


def _pauses(state: State) -> list[str]:
    found = []
    if state.settings.is_on_hold:
        found.append(
            "the cluster was restored from a backup and is on hold: it runs no task, schedule or cron job, and sends "
            "nothing; if it replaces the original, stop that one and run `clusterctl resume`"
        )
    if state.settings.rebalance_paused:
        found.append(
            "rebalancing is paused, except for repairs and drains; resume it with `clusterctl rebalance resume`"
        )
    return found


def _count(shards: Sequence[Shard], noun: str) -> str:
    return f"{len(shards)} {noun}{'' if len(shards) == 1 else 's'}"


def _ids(shards: Iterable[Shard]) -> str:
    return format_names([str(shard.id) for shard in shards])
