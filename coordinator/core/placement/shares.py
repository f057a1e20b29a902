"""Weighted fair shares, and the band of acceptable load around them.

A worker's fair share is its part of all replicas by weight, with two limits:

- A machine holds at most one replica of a shard, so its share cannot exceed the shard count. The excess goes to the
  other machines. Its workers divide its share.
- Replicas go to distinct failure domains where possible, which limits a domain's share in the same way. With two
  replicas, domains of three and four workers hold half each. To avoid overloading a small domain, it takes at most
  ZONE_STRETCH_MAX times its share by weight. Beyond that, replicas share a domain and the planner reports it.

The top of the band is the fair share times the load bound, and the bottom mirrors it. Nothing moves within the band,
which gives the planner hysteresis. The top is at least the share rounded up, so that every replica fits.

Invariant: sum(low) <= total replicas <= sum(high), and the shares add up to the total.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, floor, fsum

from coordinator.core.placement.ring import RingMember

ZONE_STRETCH_MAX = 2.0
_EPSILON = 1e-9
LOAD_BOUND = 1.1
"""No worker is assigned more than this multiple of its fair share."""


@dataclass(frozen=True, slots=True)
class Band:
    """A worker's fair number of replicas or primaries, and the range from `low` to `high` that needs no balancing.

    Invariant: low <= fair <= middle <= high.
    """

    fair: float
    low: int
    middle: int
    """The fair share, rounded up."""
    high: int

    @property
    def goal(self) -> int:
        """The load that a new worker is filled to: the fair share, rounded down."""
        return floor(self.fair)


def band_around(fair: float) -> Band:
    """Return the range of acceptable replica or primary counts for a worker whose fair share is `fair`."""
    fair = round(fair, 9)
    middle = ceil(fair)
    high = max(middle, floor(LOAD_BOUND * fair + _EPSILON))
    low = min(floor(fair), ceil((2.0 - LOAD_BOUND) * fair - _EPSILON))
    return Band(fair=fair, low=max(0, low), middle=middle, high=high)


def fair_shares(members: Sequence[RingMember], shards: int, replicas: int) -> dict[str, float]:
    """Return each worker's fair number of replicas."""
    weights: defaultdict[str, float] = defaultdict(float)
    for member in members:
        weights[member.machine] += member.weight
    zones = {member.machine: member.zone for member in members}
    machines = [RingMember(name, zones[name], weight) for name, weight in weights.items()]
    shares = _machine_shares(machines, shards, replicas)
    return {member.id: shares[member.machine] * (member.weight / weights[member.machine]) for member in members}


def _machine_shares(members: Sequence[RingMember], shards: int, replicas: int) -> dict[str, float]:
    if not members or not shards:
        return {member.id: 0.0 for member in members}
    copies = float(shards * min(replicas, len(members)))
    limit = float(shards)
    weights = [member.weight for member in members]
    by_weight = divide_by_weight(weights, [limit] * len(members), copies)
    domains: dict[str, list[int]] = {}
    for index, member in enumerate(members):
        domains.setdefault(member.domain, []).append(index)
    if len(domains) in (1, len(members)):
        return {member.id: share for member, share in zip(members, by_weight, strict=True)}
    totals = _domain_totals(
        [fsum(by_weight[index] for index in indices) for indices in domains.values()],
        [len(indices) for indices in domains.values()],
        limit,
        copies,
    )
    shares: dict[str, float] = {}
    for indices, total in zip(domains.values(), totals, strict=True):
        parts = divide_by_weight([weights[index] for index in indices], [limit] * len(indices), total)
        shares.update((members[index].id, part) for index, part in zip(indices, parts, strict=True))
    return shares


def _domain_totals(by_weight: list[float], sizes: list[int], shards: float, copies: float) -> list[float]:
    """Return each failure domain's replica count, spread across domains as far as ZONE_STRETCH_MAX allows."""
    per_domain = ceil(copies / shards / len(by_weight) - _EPSILON)
    limits = [shards * min(size, per_domain) for size in sizes]
    if fsum(limits) < copies - _EPSILON:
        return by_weight
    totals = divide_by_weight(by_weight, limits, copies)
    clipped = [min(total, share * ZONE_STRETCH_MAX) for total, share in zip(totals, by_weight, strict=True)]
    excess = copies - fsum(clipped)
    room = [max(0.0, share - total) for share, total in zip(by_weight, clipped, strict=True)]
    if excess <= _EPSILON or fsum(room) <= 0:
        return totals
    factor = excess / fsum(room)
    return [total + space * factor for total, space in zip(clipped, room, strict=True)]


def divide_by_weight(weights: Sequence[float], limits: Sequence[float], total: float) -> list[float]:
    """Divide `total` by weight, capping each part at its limit and redistributing the excess."""
    parts = [0.0] * len(weights)
    rest = total
    order = sorted(range(len(weights)), key=lambda index: limits[index] / weights[index])
    weight_rest = fsum(weights)
    for number, index in enumerate(order):
        # By ascending limit per weight: once one part fits below its limit, all that follow do.
        if rest * weights[index] / weight_rest <= limits[index]:
            for later in order[number:]:
                parts[later] = rest * weights[later] / weight_rest
            return parts
        parts[index] = limits[index]
        rest -= limits[index]
        weight_rest = fsum(weights[later] for later in order[number + 1 :]) if number + 1 < len(order) else 0.0
    return parts
