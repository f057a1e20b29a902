"""The cluster at a glance: counts, and one sentence for each thing that is wrong. Pure.

A sentence names the thing, says what follows from it where that is not plain, and what would help. Whoever reads it at
three in the morning should not need a second command to know where to look.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from coordinator.api.v1 import cluster_pb2, session_pb2, types_pb2
from coordinator.control.shards.stats import CorruptCopy
from coordinator.machine.state import State
from coordinator.model import Node, NodeState, Shard, WallMs
from coordinator.model.clock import format_offset
from coordinator.model.formatting import NAMES_SHOWN, format_duration, format_names
from coordinator.raft.protocol.clocks import ADVICE
from coordinator.security.certificates import RENEWAL_WINDOW
from coordinator.serving import server_parts


@dataclass(frozen=True, slots=True)
class StatusInputs:
    """What the answering master knows beside the replicated state."""

    masters: Sequence[cluster_pb2.Master]
    now_ms: WallMs
    replicas_in_file: int | None = None
    """What [placement] replicas is in its configuration, which counts only for a new cluster."""
    uses_discovery: bool = False
    """True where Consul has to report a worker healthy before it is admitted."""
    healthy: frozenset[str] | None = None
    """Workers that Consul holds for healthy; None when it cannot be asked."""
    discovery_refusal: str = ""
    """Why Consul refuses to tell that; empty when it does not."""
    connected: frozenset[str] | None = None
    """Workers with a session at the leader; None when this master does not lead."""
    refusals: Sequence[str] = field(default_factory=tuple)
    """What the planner would like to do and cannot."""
    shard_health: Sequence[cluster_pb2.ShardHealth] = field(default_factory=tuple)
    """Availability and spare copies of the shards; empty when this master does not lead."""
    corrupt_copies: Sequence[CorruptCopy] = field(default_factory=tuple)
    """Shards whose last copy is damaged, and served but for that."""
    metrics: Mapping[str, session_pb2.NodeMetrics] = field(default_factory=dict)
    """What workers said last, by their ids."""


def is_short(shard: Shard, state: State) -> bool:
    """True when the shard has fewer in-sync replicas than the settings ask for."""
    return len(shard.in_sync) < state.settings.replicas


def is_unavailable(shard: Shard, state: State) -> bool:
    """True when the worker that should answer for the shard does not."""
    node = state.nodes.get(shard.primary)
    return node is None or not node.is_serving


def fill_status(response: cluster_pb2.GetStatusResponse, state: State, around: StatusInputs) -> None:
    """Fills in everything that follows from the state and the surroundings."""
    shards = list(state.shards.values())
    response.cluster_id = state.cluster_id
    response.index = state.index
    response.time_unix_ms = state.time_ms
    response.masters.extend(around.masters)
    for node in state.nodes.values():
        response.nodes_by_state[node.state.name.lower()] += 1
    response.shards = len(shards)
    response.shards_short_of_replicas = sum(is_short(shard, state) for shard in shards)
    unserved = {health.shard_id for health in around.shard_health if health.unavailable_reason}
    response.shards_unavailable = sum(
        is_unavailable(shard, state) or not shard.is_initialized or bool(shard.restoring_from) or shard.id in unserved
        for shard in shards
    )
    response.moves = len(state.moves)
    response.cluster_version = state.cluster_version
    for part in server_parts():
        part.fill_status(response, state)
    response.problems.extend(problems(state, around))


def problems(state: State, around: StatusInputs) -> list[str]:
    """What is wrong, the worst first; empty when nothing is."""
    if not state.cluster_id:
        found = _master_problems(around.masters, is_founded=False)
        return [*found, "the cluster has not been made yet; its first leader will do that"]
    return [
        *_master_problems(around.masters, is_founded=True),
        *_file_problems(around.masters),
        *_copy_problems(around.shard_health),
        *_damage_problems(around.corrupt_copies),
        *_restore_problems(state),
        *_shard_problems(state),
        *_node_problems(state, around),
        *(problem for part in server_parts() for problem in part.problems(state, around.now_ms)),
        *_version_problems(state, around.masters),
        *_discovery_problems(around),
        *_certificate_problems(state, around),
        *around.refusals,
        *_replica_problems(state, around),
        *_pauses(state),
    ]


def _master_problems(masters: Sequence[cluster_pb2.Master], *, is_founded: bool) -> list[str]:
    unreachable = [master for master in masters if master.role == "unreachable"]
    # Until the cluster is founded nobody votes, and nobody has to help.
    learners = [master for master in masters if master.role == "learner" and is_founded]
    found = [f"master {master.id} at {master.grpc_address} is unreachable: {master.problem}" for master in unreachable]
    found += [
        f"master {master.id} does not vote, because its data directory is new: "
        f"`clusterctl masters replace {master.id}` admits it"
        for master in learners
    ]
    if unreachable or learners:
        voting, majority = len(masters) - len(unreachable) - len(learners), len(masters) // 2 + 1
        if voting < majority:
            # Nobody can admit anybody where those that vote are too few even with all of them back.
            is_lost = len(masters) - len(learners) < majority
            advice = ": bring the lost data directories back, or `clusterctl restore` a backup" if is_lost else ""
            found.append(
                f"only {voting} of {len(masters)} masters {'vote' if learners else 'answer'}; "
                f"nothing can be changed before {majority} do{advice}"
            )
        elif voting == majority:
            advice = "; start the missing ones again" if unreachable else ""
            found.append(f"no further master may be lost{advice}")
    return [*found, *(sentence for master in masters if (sentence := clock_problem(master)))]


def _file_problems(masters: Sequence[cluster_pb2.Master]) -> list[str]:
    """One sentence for masters whose file is another one than most have; where no majority is, than the leader has."""
    told = [master for master in masters if master.settings_digest]
    counts = Counter(master.settings_digest for master in told)
    of_leader = {master.settings_digest for master in told if master.role == "leader"}
    usual = max(counts, key=lambda digest: (counts[digest], digest in of_leader), default="")
    odd = [master.id for master in told if master.settings_digest != usual]
    if not odd:
        return []
    who, it = (f"master {odd[0]}", "it") if len(odd) == 1 else (f"masters {format_names(odd)}", "one of them")
    return [
        f"{who} started with another cluster.toml than the other masters: when {it} leads, its settings count, and "
        f"cron jobs are changed or deleted as its file says; give all masters the same file, then restart those that "
        "started before they had it"
    ]


def _version_problems(state: State, masters: Sequence[cluster_pb2.Master]) -> list[str]:
    """Name the masters that hold back a rolling upgrade."""
    newest = max((master.cluster_version_max for master in masters), default=0)
    behind = [master.id for master in masters if master.cluster_version_max < newest]
    if newest <= state.cluster_version or not behind:
        return []
    return [
        f"cluster version {newest} is not enabled until every master supports it; "
        f"upgrade or start {format_names(behind)}"
    ]


def clock_problem(master: cluster_pb2.Master) -> str:
    """What is wrong with a master's wall clock; empty when nothing is."""
    if not master.clock_is_skewed and not master.refuses_to_lead:
        return ""
    what = f"the wall clock of master {master.id} is {format_offset(master.clock_offset_ms / 1_000)} the other masters'"
    if not master.refuses_to_lead:
        follows = ", and schedules go by it" if master.role == "leader" else ", and schedules would go by it if it led"
    else:
        follows = ", so it hands the leadership on" if master.role == "leader" else ", so it refuses to lead"
    return f"{what}{follows}: {ADVICE}"


def _copy_problems(shard_health: Sequence[cluster_pb2.ShardHealth]) -> list[str]:
    """Describe shards that are lost, could be recovered from another copy, or have a set-aside copy."""
    found = {}
    for health in sorted(shard_health, key=lambda health: (not health.is_lost, health.shard_id)):
        shard_id = health.shard_id
        if health.is_lost or (health.unavailable_reason and health.copies):
            source = f"--from {health.copies[0].node_id}" if health.copies else "--from-backup PATH"
            found[shard_id] = (
                f"shard {shard_id} is {'lost' if health.is_lost else 'unavailable'}: {health.unavailable_reason}; "
                f"surviving copies: {_positions(health.copies) or 'none'}; if no worker with newer data will return, "
                f"run `clusterctl shards recover {shard_id} {source} --dry-run`"
            )
        elif set_aside := [copy for copy in health.copies if copy.is_set_aside]:
            arguments = f"{shard_id} --from {set_aside[0].node_id}"
            found[shard_id] = (
                f"shard {shard_id} may lack acknowledged writes that are in a set-aside copy: {_positions(set_aside)}; "
                f"switch to it with `clusterctl shards recover {arguments}`, or delete it with "
                f"`clusterctl shards discard {arguments}`"
            )
    shown = list(found.values())[:NAMES_SHOWN]
    if more := [str(shard_id) for shard_id in found][NAMES_SHOWN:]:
        shown.append(
            f"more shards need recovery or have set-aside copies: {format_names(more)}; see `clusterctl shards show`"
        )
    return shown


def _positions(copies: Iterable[types_pb2.ShardCopy]) -> str:
    return format_names(
        [f"{copy.node_id} at sequence {copy.last_sequence} (epoch {copy.last_epoch})" for copy in copies]
    )


def _damage_problems(corrupt_copies: Sequence[CorruptCopy]) -> list[str]:
    found = [
        f"the last copy of shard {copy.shard_id}, on {copy.node_id}, is damaged ({copy.corruption}); all but that is "
        "served: start a worker that held the shard before, or write the key again or delete it where one is named"
        for copy in corrupt_copies[:NAMES_SHOWN]
    ]
    if len(corrupt_copies) > NAMES_SHOWN:
        found.append(f"the last copies of {len(corrupt_copies) - NAMES_SHOWN} more shards are damaged")
    return found


def _restore_problems(state: State) -> list[str]:
    by_backup: dict[str, list[Shard]] = {}
    for shard in sorted((one for one in state.shards.values() if one.restoring_from), key=lambda one: one.id):
        by_backup.setdefault(shard.restoring_from, []).append(shard)
    return [
        f"{_count(shards, 'shard')} unavailable until backup {backup_id} is loaded: {_ids(shards)}; "
        "start or resume the load with `clusterctl restore FILE --load`"
        for backup_id, shards in by_backup.items()
    ]


def _shard_problems(state: State) -> list[str]:
    shards = sorted(state.shards.values(), key=lambda shard: shard.id)
    never_assigned = [shard for shard in shards if not shard.in_sync]
    quarantined = [shard for shard in shards if shard.quarantine]
    unformed = [
        shard for shard in shards if shard.in_sync and not shard.is_initialized and not is_unavailable(shard, state)
    ]
    unavailable = [shard for shard in shards if shard.in_sync and not shard.quarantine and is_unavailable(shard, state)]
    short = [shard for shard in shards if shard.in_sync and is_short(shard, state)]
    found = []
    if never_assigned:
        found.append(
            f"no worker holds {_count(never_assigned, 'shard')} yet: {_ids(never_assigned)}; "
            "they are assigned soon after workers are admitted"
        )
    if unformed:
        makers = sorted({name for shard in unformed for name in shard.in_sync})
        found.append(
            f"{_count(unformed, 'shard')} cannot answer yet: {_ids(unformed)}; "
            f"{format_names(makers)} {'is' if len(makers) == 1 else 'are'} making the first stores"
        )
    for shard in quarantined[:NAMES_SHOWN]:
        silent = ", and cannot answer" if is_unavailable(shard, state) else ""
        found.append(
            f"shard {shard.id} is in quarantine{silent}: {shard.quarantine}; when the reason is found, "
            f"`clusterctl shards release {shard.id}` ends that"
        )
    if len(quarantined) > NAMES_SHOWN:
        more = quarantined[NAMES_SHOWN:]
        found.append(f"{_count(more, 'more shard')} in quarantine: {_ids(more)}")
    if unavailable:
        primaries = sorted({shard.primary for shard in unavailable})
        found.append(
            f"{_count(unavailable, 'shard')} cannot answer: {_ids(unavailable)}; "
            f"start {format_names(primaries)} again, or see `clusterctl shards recover --help` if the data is gone"
        )
    if short:
        wanted = state.settings.replicas
        able = sum(node.may_receive for node in state.nodes.values())
        why = f"; that takes {wanted} workers, and only {able} can receive" if able < wanted else ""
        have = "has" if len(short) == 1 else "have"
        found.append(f"{_count(short, 'shard')} {have} fewer than {wanted} in-sync replicas: {_ids(short)}{why}")
    return found


def _node_problems(state: State, around: StatusInputs) -> list[str]:
    holders = {name for shard in state.shards.values() for name in shard.in_sync}
    found = []
    for node in sorted(state.nodes.values(), key=lambda node: node.id):
        sentence = _node_problem(node, around, has_shards=node.id in holders)
        if sentence:
            found.append(sentence)
    if not any(node.state in (NodeState.ACTIVE, NodeState.DRAINING) for node in state.nodes.values()):
        found.append("no worker is admitted; start some with `worker-agent --config cluster.toml --id w1`")
    return found


def _node_problem(node: Node, around: StatusInputs, *, has_shards: bool) -> str:
    since_s = max(0, around.now_ms - node.state_since_ms) / 1_000
    if node.is_suspect:
        silent_s = max(0, around.now_ms - node.suspect_since_ms) / 1_000
        return f"worker {node.id} is suspect: it has not been heard for {format_duration(silent_s)}"
    said = around.metrics.get(node.id)
    if node.is_serving and said is not None and (count := said.unwritable_shards):
        return (
            f"worker {node.id} takes no writes for {count} shard{'' if count == 1 else 's'}: look whether its disk is "
            "full or hangs, and what its log says; workers that can write take over from it"
        )
    match node.state:
        case NodeState.DOWN if has_shards:
            return (
                f"worker {node.id} has been down for {format_duration(since_s)} and shards depend on it; "
                f"start it again, or recover the shards in `clusterctl shards list --node {node.id}`"
            )
        case NodeState.DOWN:
            return (
                f"worker {node.id} is down since {format_duration(since_s)}; "
                f"start it again, or forget it with `clusterctl nodes remove {node.id}`"
            )
        case NodeState.JOINING if around.uses_discovery and around.healthy is None:
            return f"worker {node.id} waits to be admitted: Consul cannot be asked whether it is healthy"
        case NodeState.JOINING if around.uses_discovery and node.id not in (around.healthy or ()):
            return (
                f"worker {node.id} waits to be admitted: Consul has not reported it healthy; "
                f"check that Consul reaches http://{node.http_address}/health, and that the masters' token may read "
                "services and nodes: without service:read and node:read it is shown nobody"
            )
        case NodeState.JOINING if around.connected is not None and node.id not in around.connected:
            age = format_duration(since_s)
            return f"worker {node.id} registered and went away again {age} ago, before it was admitted"
        case NodeState.JOINING:
            return f"worker {node.id} waits to be admitted since {format_duration(since_s)}"
        case _:
            return ""


def _discovery_problems(around: StatusInputs) -> list[str]:
    if not around.uses_discovery or around.healthy is not None:
        return []
    follows = "nothing moves for that, but no worker is admitted"
    if around.discovery_refusal:
        return [
            f"Consul refuses to tell the masters who is healthy ({around.discovery_refusal}): {follows}; check their "
            "token, [discovery.consul] token or CONSUL_HTTP_TOKEN"
        ]
    return [f"Consul does not answer, or has only just come back: {follows}"]


def _certificate_problems(state: State, around: StatusInputs) -> list[str]:
    """One sentence: those that were issued together end together."""
    ends_ms = {f"master {master.id}": master.certificate_expires_unix_ms for master in around.masters}
    serving = [(id, said) for id, said in around.metrics.items() if (node := state.nodes.get(id)) and node.is_serving]
    ends_ms |= {f"worker {id}": said.certificate_expires_unix_ms for id, said in serving}
    limit_ms = around.now_ms + RENEWAL_WINDOW.total_seconds() * 1_000
    soon = sorted((at_ms, who) for who, at_ms in ends_ms.items() if 0 < at_ms < limit_ms)
    if not soon:
        return []
    first_ms, who = soon[0]
    role, _, name = who.partition(" ")
    when = f"in {format_duration((first_ms - around.now_ms) / 1_000)}" if first_ms > around.now_ms else "now"
    names = format_names([who for _, who in soon])
    which = f"certificate of {names} ends" if len(soon) == 1 else f"certificates of {names} end, the first"
    return [
        f"the {which} {when}; nobody speaks with a daemon after that: `clusterctl certs issue --role {role} --id "
        f"{name}`, bring the files to its machine, restart it"
    ]


def _replica_problems(state: State, around: StatusInputs) -> list[str]:
    wanted, in_file = state.settings.replicas, around.replicas_in_file
    if in_file in (None, wanted):
        return []
    return [
        f"each shard gets {wanted} replicas, though cluster.toml says [placement] replicas = {in_file}, which is read "
        f"only for a new cluster: `clusterctl rebalance --replicas {in_file}` changes it, or write {wanted} there"
    ]


def _pauses(state: State) -> list[str]:
    found = []
    if state.settings.rebalance_paused:
        found.append("rebalancing is paused: only repairs and drains go on; `clusterctl rebalance --resume` ends that")
    return found


def _count(shards: Sequence[Shard], noun: str) -> str:
    return f"{len(shards)} {noun}{'' if len(shards) == 1 else 's'}"


def _ids(shards: Iterable[Shard]) -> str:
    return format_names([str(shard.id) for shard in shards])
