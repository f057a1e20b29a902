"""Plan repairs, drains, zone spreading and the removal of surplus replicas.

None of these costs a shard a replica that it needs. A move removes a replica only after its replacement is in sync, and
a surplus replica only while enough serving replicas remain. A drain without a target is therefore refused.
"""

from __future__ import annotations

from collections import Counter

from coordinator.common.model import MoveKind, Node, NodeState, Shard
from coordinator.common.model.node import count_copies
from coordinator.core.placement.plan import Goal, Obstacle
from coordinator.core.placement.projection import Projection, is_draining
from coordinator.core.placement.ring import shard_position

WORKERS_NAMED_MAX = 4


def drop_duplicates(projection: Projection) -> None:
    """Plan to remove one of a shard's replicas wherever two are on the same machine.

    A quarantine can leave such a pair, by ending a move between two workers of one machine.
    """
    for shard in projection.movable_shards():
        duplicates = projection.duplicates(shard.in_sync)
        if duplicates and all(map(projection.is_serving, shard.in_sync)):
            source = max(name for name in duplicates if name != shard.primary)
            projection.add(shard, source, "", MoveKind.SURPLUS, "two copies on one machine")


def drop_surplus(projection: Projection, *, paused: bool) -> None:
    """Remove surplus replicas. While rebalancing is paused, only remove those on draining workers.

    These moves start last but are planned first, so that no other step moves a replica that is about to be removed.
    """
    for shard in projection.movable_shards():
        if len(shard.in_sync) <= projection.replicas:
            continue
        serving = [name for name in shard.in_sync if projection.is_serving(name)]
        if count_copies(projection.nodes, serving) <= projection.replicas:
            continue
        draining = [name for name in serving if is_draining(projection.nodes[name])]
        if paused and not draining:
            continue
        reason = f"{len(serving)} copies, {projection.replicas} configured"
        candidates = [name for name in serving if name != shard.primary]
        if shard.primary in draining and not [name for name in candidates if name in draining]:
            successors = [name for name in candidates if name in projection.eligible]
            if successors:
                successor = min(
                    successors,
                    key=lambda name: (projection.primaries[name] / max(projection.fair_now[name], 1e-9), name),
                )
                projection.add(
                    shard, shard.primary, successor, MoveKind.TRANSFER, f"{shard.primary} is draining; {reason}"
                )
                continue
        if paused:
            candidates = [name for name in candidates if name in draining]
        if candidates:
            projection.add(shard, _choose_surplus(projection, shard, candidates), "", MoveKind.SURPLUS, reason)


def _choose_surplus(projection: Projection, shard: Shard, candidates: list[str]) -> str:
    """Choose a replica to remove: on an ineligible worker, else in a shared zone, else the ring's last choice."""
    domain_counts = Counter(projection.domain(name) for name in projection.holders(shard))
    position = shard_position(shard.lo)

    def rank(name: str) -> tuple[bool, bool, int, str]:
        if name not in projection.eligible:
            return True, False, 0, name
        return False, domain_counts[projection.domain(name)] > 1, projection.ring.distance(position, name), name

    return max(candidates, key=rank)


def repair(projection: Projection) -> None:
    """Add a replica to each under-replicated shard, starting with those that have the fewest."""
    for shard in projection.shards:
        if len(shard.in_sync) < projection.replicas and not (
            shard.quarantine and _restore_quarantined(projection, shard)
        ):
            _refuse_if_blocked(projection, shard, Goal("repair", "cannot be repaired", "cannot be repaired"))
    waiting = []
    for shard in projection.movable_shards():
        if len(shard.in_sync) < projection.replicas:
            waiting.append(shard)
        elif not projection.is_serving(shard.primary):
            _refuse_if_primary_down(
                projection, shard, Goal("serve", "has no serving primary", "have no serving primary")
            )
    for shard in sorted(waiting, key=lambda shard: (len(shard.in_sync), shard.id)):
        _repair_one(projection, shard)


def _restore_quarantined(projection: Projection, shard: Shard) -> bool:
    """Restore a quarantined shard's replica on a returning worker. Return whether the shard now has a move.

    Quarantine forbids new workers, so without this every restart would cost the shard a replica.
    """
    if shard.id in projection.busy:
        return True
    returned = (
        _returned_workers(projection, shard)
        if projection.is_serving(shard.primary) and shard.id not in projection.unreadable
        else []
    )
    if returned:
        _repair_with(projection, shard, returned)
    return bool(returned)


def _repair_with(projection: Projection, shard: Shard, returned: list[str]) -> None:
    taken = {projection.domain(name) for name in shard.in_sync}
    target = min(returned, key=lambda name: (projection.domain(name) in taken, name))
    reason = f"{len(shard.in_sync)} of {projection.replicas} copies; {target} is back"
    projection.add(shard, "", target, MoveKind.REPAIR, reason)


def _repair_one(projection: Projection, shard: Shard) -> None:
    missing = projection.replicas - len(shard.in_sync)
    copies = f"{missing} more {'copy' if missing == 1 else 'copies'}"
    goal = Goal("add_copy", f"needs {copies}", f"need {copies}")
    if _refuse_if_primary_down(projection, shard, goal):
        return
    # A worker with a failing disk often returns first, but is the last choice.
    healthy = (
        projection.choose(shard.lo, shard.in_sync, overflow=True, exclude=projection.unwritable)
        if projection.unwritable
        else None
    )
    returned = [
        name for name in _returned_workers(projection, shard) if healthy is None or name not in projection.unwritable
    ]
    if returned:
        _repair_with(projection, shard, returned)
        return
    held = [name for name in shard.absent if projection.repair_delay_end_ms(projection.nodes.get(name)) is not None]
    copies_expected = count_copies(projection.nodes, [*shard.in_sync, *held])
    if len(shard.in_sync) > 1 and copies_expected >= projection.replicas:
        delay = f"{projection.settings.repair_delay_s:g} s"
        why = f"waiting for {', '.join(held)} to come back, for at most {delay}"
        projection.refusals.shard(shard.id, goal, Obstacle("delay", why, tuple(held)))
        return
    found = healthy or projection.choose(shard.lo, shard.in_sync, overflow=True)
    if found is None:
        projection.refusals.shard(shard.id, goal, _explain_no_target(projection, shard.in_sync))
        return
    projection.add(shard, "", found, MoveKind.REPAIR, f"{len(shard.in_sync)} of {projection.replicas} copies")


def _refuse_if_primary_down(projection: Projection, shard: Shard, goal: Goal) -> bool:
    """Record a refusal and return True if the primary, which is the source of any copy, is not serving."""
    if projection.is_serving(shard.primary):
        return False
    primary = projection.nodes.get(shard.primary)
    state = "unknown" if primary is None else describe(primary)
    why = f"the only copy to read from is on {shard.primary}, which is {state}"
    obstacle = Obstacle(f"primary_{state}", why, (shard.primary,))
    projection.refusals.shard(shard.id, goal, obstacle, goal.leaving or shard.primary)
    return True


def _explain_no_target(projection: Projection, holders: tuple[str, ...], leaving: str = "") -> Obstacle:
    blocked = projection.blocked_by(holders, leaving)
    others = [node for node in projection.nodes.values() if node.id not in blocked and node.state is not NodeState.LEFT]
    opening = "no worker can receive it"
    if not others and len(blocked) > len(holders):
        return Obstacle("no_machine", f"{opening}, because every machine already has a copy")
    if not others and len(holders) <= 1:
        return Obstacle("only_worker", f"{opening}, because there is no other worker")
    if not others:
        return Obstacle("no_worker", f"{opening}, because every worker already has a copy")
    shown = others[:WORKERS_NAMED_MAX]
    named = [f"{node.id} {_unavailable_reason(projection, node)}" for node in shown]
    more = f" and {len(others) - len(named)} more workers are not available" if len(others) > len(named) else ""
    return Obstacle("unavailable", f"{opening} ({', '.join(named)}{more})", tuple(node.id for node in shown))


def _returned_workers(projection: Projection, shard: Shard, leaving: str = "") -> list[str]:
    """Return the workers that were dropped from the shard (`Shard.absent`) and can receive it again."""
    unfit = projection.stalled.union(projection.blocked_by(shard.in_sync, leaving))
    return [name for name in shard.absent if name in projection.eligible and name not in unfit]


def _unavailable_reason(projection: Projection, node: Node) -> str:
    return "stalled during its last copy or is cut off" if node.id in projection.stalled else f"is {describe(node)}"


def describe(node: Node) -> str:
    """Describe a worker's state in one word."""
    if node.is_suspect:
        return "suspect"
    if node.is_slow:
        return "slow"
    if node.is_stateless and node.state is NodeState.ACTIVE:
        return "stateless"
    return "draining" if node.drain_requested and node.state is NodeState.ACTIVE else node.state.name.lower()


def drain(projection: Projection) -> None:
    """Move replicas off draining workers, and off a slow one where the leader could not just drop them."""
    draining = {node.id for node in projection.nodes.values() if is_draining(node) or node.is_slow}
    if not draining:
        return
    for shard in projection.shards:
        for source in draining.intersection(shard.in_sync):
            _refuse_if_blocked(projection, shard, _leave(source))
    for shard in projection.movable_shards():
        for source in shard.in_sync:
            if source in draining:
                _drain_one(projection, shard, source)
                break


def _leave(source: str) -> Goal:
    return Goal("drain", f"cannot leave {source}", f"cannot leave {source}", leaving=source)


def _refuse_if_blocked(projection: Projection, shard: Shard, goal: Goal) -> None:
    """Record a refusal if the shard is quarantined or unreadable."""
    if shard.quarantine:
        why = "quarantined; inspect with `clusterctl shards show`, then run `clusterctl shards release`"
        projection.refusals.shard(shard.id, goal, Obstacle("quarantine", why), goal.leaving)
    elif shard.id in projection.unreadable:
        why = f"{shard.primary} failed to read the data during the last copy; retrying within a minute"
        projection.refusals.shard(shard.id, goal, Obstacle("unreadable", why, (shard.primary,)), goal.leaving)


def _drain_one(projection: Projection, shard: Shard, source: str) -> None:
    goal = _leave(source)
    if _refuse_if_primary_down(projection, shard, goal):
        return
    others = tuple(name for name in shard.in_sync if name != source)
    returned = _returned_workers(projection, shard, leaving=source)
    target = min(returned) if returned else None
    if target is None:
        target = _choose_drain_target(projection, shard, source, others)
    if target is None:
        obstacle = _explain_no_target(projection, shard.in_sync, leaving=source)
        projection.refusals.shard(shard.id, goal, obstacle, source)
        return
    state = "slow" if projection.nodes[source].is_slow else "draining"
    projection.add(shard, source, target, MoveKind.DRAIN, f"{source} is {state}")


def _choose_drain_target(projection: Projection, shard: Shard, source: str, others: tuple[str, ...]) -> str | None:
    """Choose a target, preferring zones without a remaining replica. The source's zone counts as unused."""
    target = projection.choose(shard.lo, others, spread_only=True)
    if target is not None and target != source:
        return target
    return projection.choose(shard.lo, shard.in_sync, leaving=source, overflow=True)


def spread_zones(projection: Projection) -> None:
    """Move replicas that share a zone to an unused zone with room."""
    if not projection.has_zones:
        return
    domain_of = projection.domain
    free_domains = {member.domain for member in projection.eligible.values()}
    for shard in projection.movable_shards():
        domains = [domain_of(name) for name in shard.in_sync]
        used = set(domains)
        if len(used) == len(domains) or not free_domains - used or not projection.is_serving(shard.primary):
            continue
        source = _choose_colocated(projection, shard, domains)
        zone = projection.domains[source]
        others = tuple(name for name in shard.in_sync if name != source)
        target = projection.choose(shard.lo, (*others, source), spread_only=True)
        if target is None:
            goal = Goal("spread", f"has two copies in zone {zone}", f"have two copies in zone {zone}")
            obstacle = Obstacle("load_bound", "the workers of other zones are at their load bound")
            projection.refusals.shard(shard.id, goal, obstacle)
            continue
        projection.add(shard, source, target, MoveKind.ZONE, f"two copies in zone {zone}")


def _choose_colocated(projection: Projection, shard: Shard, domains: list[str]) -> str:
    """Choose which of the replicas that share a zone to move: a non-primary on the most loaded worker."""
    domain_counts = Counter(domains)
    colocated = [name for name, domain in zip(shard.in_sync, domains, strict=True) if domain_counts[domain] > 1]

    def rank(name: str) -> tuple[bool, float, str]:
        load = projection.relative_load(name) if name in projection.eligible else 0.0
        return name == shard.primary, -load, name

    return min(colocated, key=rank)
