"""Detect a shard that crashes its primaries, and stop it from failing over to more workers.

Workers fail for many reasons, and each is primary of many shards. After a few unrelated failures, some shard has nearly
always lost three primaries. A shard is therefore quarantined only if it alone explains the failures:

- every primary lost within the window was its primary, and enough distinct workers were lost; and
- every other shard had a different primary in at least two of those losses.

A harmful shard is present at every loss, while the others are redistributed each time and drop out. The more shards a
worker holds, the more losses detection takes. An unrelated loss delays detection until it leaves the window.

Only crashes are counted: not clean shutdowns, pauses or outages. Neither is the crash of a worker with no primaries, or
of the primary of a shard that is already quarantined. A quarantine expires (control/shards/quarantine_expiry.py).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace

from coordinator.api.v1 import command_pb2
from coordinator.common.model import LostPrimary, Shard
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.shard_index import shards_naming

LOSSES_KEPT = 16
"""Number of latest primary failures that each shard stores, and that `culprit` evaluates over all shards.

Isolating one shard of 256 takes twelve failures with three workers, and five with ten.
"""
ELSEWHERE_MIN = 2
"""Minimum number of recent primary failures that each other shard must have escaped, for one shard to be blamed.

With five workers and a dozen random failures, the false positive rate is 1 in 30; a value of 1 would make it 1 in 2.
"""


def culprit(losses: Mapping[int, Collection[LostPrimary]], workers_min: int) -> int | None:
    """Return the id of the shard that appears to crash its primaries (see the module docstring), or None.

    `losses` maps shard ids to their lost primaries. One loss has an equal value in every shard that it affected.
    """
    latest = set(_latest({lost for of_shard in losses.values() for lost in of_shard}))
    if len({lost.node_id for lost in latest}) < workers_min:
        return None
    present = sorted(((len(latest.intersection(of_shard)), shard_id) for shard_id, of_shard in losses.items()))
    most, shard_id = present[-1]
    others = present[-2][0] if len(present) > 1 else 0
    return shard_id if most == len(latest) and others <= most - ELSEWHERE_MIN else None


def merge_losses(lower: Shard, upper: Shard) -> tuple[LostPrimary, ...]:
    """Return the `lost_primaries` of a merged shard: the latest primary failures of both its parents."""
    return tuple(_latest({*lower.lost_primaries, *upper.lost_primaries}))


def _latest(losses: Collection[LostPrimary]) -> list[LostPrimary]:
    return sorted(losses, key=lambda lost: (lost.at_ms, lost.node_id))[-LOSSES_KEPT:]


def count_loss(draft: Draft, node_id: str, rules: command_pb2.LossRules) -> None:
    """Record a worker's crash on the shards that it is primary of, and quarantine one if it appears to be the cause."""
    held = [shard for shard in shards_naming(draft, node_id) if shard.primary == node_id]
    if not rules.quarantine_workers or any(shard.quarantine for shard in held):
        return
    new = LostPrimary(node_id, draft.time_ms)
    since_ms = draft.time_ms - rules.quarantine_window_ms
    for shard in held:
        recent = [lost for lost in shard.lost_primaries if lost.at_ms >= since_ms and lost != new]
        draft.put_shard(replace(shard, lost_primaries=(*recent, new)[-LOSSES_KEPT:]))
    if all(len(shard.lost_primaries) < rules.quarantine_workers for shard in shards_naming(draft, node_id)):
        return  # None of its shards can be the culprit, so the others need no scan.
    losses = {
        shard.id: [lost for lost in shard.lost_primaries if lost.at_ms >= since_ms]
        for shard in draft.shards.values()
        if not shard.quarantine
    }
    blamed = culprit(losses, rules.quarantine_workers)
    # When older losses expire, the only remaining candidate may be unrelated to this loss.
    if blamed is not None and new in losses[blamed]:
        names = ", ".join(lost.node_id for lost in losses[blamed])
        window_s = rules.quarantine_window_ms / 1_000
        _quarantine(draft, blamed, f"every primary lost within {window_s:g} s was serving this shard: {names}")


def _quarantine(draft: Draft, blamed: int, why: str) -> None:
    """Quarantine the shard `blamed`, and clear the `lost_primaries` of all shards that are not quarantined."""
    for shard in sorted(draft.shards.values(), key=lambda shard: shard.id):
        if shard.id == blamed:
            draft.put_shard(replace(shard, quarantine=why))
            draft.record("shard", blamed, f"is in quarantine: {why}")
        elif shard.lost_primaries and not shard.quarantine:
            draft.put_shard(replace(shard, lost_primaries=()))


def retract_loss(draft: Draft, lost: LostPrimary) -> None:
    """Retract the loss of a suspect worker that responded again, and lift any quarantine that it caused."""
    for shard in shards_naming(draft, lost.node_id):
        if lost not in shard.lost_primaries:
            continue
        rest = tuple(other for other in shard.lost_primaries if other != lost)
        is_lifted = bool(shard.quarantine) and shard.primary == lost.node_id
        draft.put_shard(replace(shard, lost_primaries=rest, quarantine="" if is_lifted else shard.quarantine))
        if is_lifted:
            draft.record("shard", shard.id, f"quarantine lifted: {lost.node_id} is responsive again")
