"""The balancing algorithms. Each chooses among routable instances that have a free slot, and performs no I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from xxhash import xxh3_64_intdigest

from coordinator.api.v1 import dispatch_pb2

URGENT_PRIORITY_MAX = 3
"""The highest class number that `priority_queue` treats as urgent. P0 to P3 are the critical and high queues."""
INDIFFERENCE = 0.8
"""The share of the chosen instance's weight that the user's primary needs in order to get the task instead.

For scale: two more tasks on an idle instance lower its weight to 0.83.
"""
HEADROOM_MIN = 0.1
"""Added to each instance's unused share, so that saturated instances still get distinct, nonzero weights."""
NEGLIGIBLE_MS = 25.0
"""Added to response times before they are compared, to mask small differences from the network and the scheduler."""
SLOWNESS_MAX = 20.0
"""An instance counts as at most this much slower than the fastest, so it gets enough tasks to show a recovery."""


class RouteRequest(NamedTuple):
    """The task to route."""

    key: str
    """The key for consistent hashing: the task's user, or the task id if there is none."""
    priority: int = 2
    """The number of the task's priority class, from 0 (P0) to 6."""
    avoid: Sequence[str] = ()
    """The instances on which the task has failed, the latest last."""
    primary: str = ""
    """The worker that serves the user's shard. There, each step and state read saves a round trip."""


@dataclass(slots=True, eq=False)
class Candidate:
    """What the algorithms know about an instance."""

    id: str
    status: dispatch_pb2.InstanceStatus
    running: int = 0
    response_ms: float = 0.0
    """Expected time to an attempt's first output, or to its end if it has none."""
    needs_sample: bool = False
    """The response time is unknown or out of date."""
    is_overlooked: bool = False
    """Whether the instance was not chosen in the last STALE_ROUNDS picks per instance, and so is due a trial task."""
    last_pick: int = 0
    """Sequence number of its latest task. Ties go to the instance that has waited longest."""
    deficit: float = 0.0
    """The instance's accumulated share of tasks minus those it got. The highest deficit has the next turn."""

    @property
    def capacity(self) -> float:
        """Slots times the worker's weight. Always positive."""
        return (self.status.slots or 1) * (self.status.weight or 1.0)

    @property
    def headroom(self) -> float:
        """The share of the instance that is not utilized. Always positive."""
        return HEADROOM_MIN + 1 - self.status.utilization_percent / 100


def dynamic_weights(candidates: Sequence[Candidate]) -> list[float]:
    """Return each capacity, discounted for utilization, response time, running tasks and model thinking time."""
    fastest_ms = min([each.response_ms for each in candidates])
    weights = []
    for each in candidates:
        slowness = min(SLOWNESS_MAX, (each.response_ms + NEGLIGIBLE_MS) / (fastest_ms + NEGLIGIBLE_MS))
        cost = slowness * (1 + each.running / 10) * (1 + each.status.thinking_ms / 5_000)
        # Running tasks pull towards equal counts. With the square, the counts settle in proportion to the headroom.
        weights.append(each.capacity * each.headroom**2 / cost)
    return weights


def unit_hash(text: str) -> float:
    """Hash text to a number strictly between 0 and 1, the same in every process."""
    return ((xxh3_64_intdigest(text.encode()) >> 12) + 0.5) / (1 << 52)


def least_connections(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Choose the instance with the fewest running tasks."""
    return min(candidates, key=lambda each: (each.running, each.last_pick))


def round_robin(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Choose the instance that has waited longest. Unlike an index, this stays fair when the candidates change."""
    return min(candidates, key=lambda each: each.last_pick)


def weighted_round_robin(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Take turns in proportion to capacity."""
    return _take_turn({each: each.capacity for each in candidates})


def _take_turn(weights: dict[Candidate, float]) -> Candidate:
    """Choose by smooth weighted round robin, and update the deficits.

    The deficits keep their sum. So the weights may change between turns, and an instance that is
    left out saves up nothing.
    """
    total = sum(weights.values())
    for each, weight in weights.items():
        each.deficit += weight / total
    chosen = max(weights, key=lambda each: each.deficit)
    chosen.deficit -= 1
    return chosen


def consistent_hash(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Choose by weighted rendezvous hashing, so that only the keys of an absent instance move."""
    # Slots are left out: they change while tasks wait for their children, which would move keys.
    return min(
        candidates, key=lambda each: -math.log(unit_hash(f"{each.id}/{request.key}")) / (each.status.weight or 1)
    )


def priority_queue(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Send urgent tasks to the fastest instance, and others to the one with the most free slots."""
    if request.priority <= URGENT_PRIORITY_MAX:
        return least_response_time(candidates, request, rng)
    return min(candidates, key=lambda each: (each.running - each.status.slots, each.last_pick))


def random_with_retry(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Choose uniformly. The pool has already removed the instance of a failed attempt."""
    return rng.choice(candidates)


def least_response_time(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Minimize response time times load. An instance without a recent sample gets one trial task."""

    def score(each: Candidate) -> tuple[float, int]:
        # The tasks of other dispatchers may keep it from ever being idle.
        is_trial = each.needs_sample and (each.is_overlooked or not each.running)
        return 0.0 if is_trial else each.response_ms * (each.running + 1), each.last_pick

    return min(candidates, key=score)


def resource_based(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Maximize the headroom per task. Counting tasks spreads a burst that arrives between two samples."""
    return min(candidates, key=lambda each: (-each.headroom / (each.running + 1), each.last_pick))


def dynamic_weighted(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Take turns in proportion to the dynamic weights. Among equal shard workers, prefer the user's primary."""
    weights = dict(zip(candidates, dynamic_weights(candidates), strict=True))
    # A random draw would often put two tasks that compute on one instance while another is idle.
    chosen = _take_turn(weights)
    primary = next((each for each in candidates if each.id == request.primary), chosen)
    return _prefer_primary(chosen, primary, weights)


def _prefer_primary(chosen: Candidate, primary: Candidate, weights: dict[Candidate, float]) -> Candidate:
    if chosen.needs_sample:  # Its weight is a guess, which would never be corrected.
        return chosen
    # Never override the choice of a stateless instance, or the shard workers would run everything.
    is_equal = not chosen.status.is_stateless and primary.capacity == chosen.capacity
    return primary if is_equal and weights[primary] >= INDIFFERENCE * weights[chosen] else chosen


def power_of_two(candidates: Sequence[Candidate], request: RouteRequest, rng: Random) -> Candidate:
    """Choose the one of two random instances that runs fewer tasks for its capacity."""
    return min(rng.sample(candidates, min(2, len(candidates))), key=lambda each: each.running / each.capacity)


Algorithm = Callable[[Sequence[Candidate], RouteRequest, Random], Candidate]

GREEDY: tuple[Algorithm, ...] = (least_connections, round_robin, priority_queue, least_response_time, resource_based)
"""The algorithms that may choose an idle instance every time. Slow start must offer them a new instance less often."""
PROPORTIONAL: tuple[Algorithm, ...] = (
    weighted_round_robin,
    consistent_hash,
    random_with_retry,
    dynamic_weighted,
    power_of_two,
)
ALGORITHMS = {algorithm.__name__: algorithm for algorithm in GREEDY + PROPORTIONAL}


def weights_of(algorithm: Algorithm, candidates: Sequence[Candidate], primary_id: str) -> list[float] | None:
    """Return the weights by which an algorithm divides the tasks, or None if it has none."""
    if algorithm is dynamic_weighted:
        # The primary gets the weight of each worker whose turns it takes over.
        weights = dict(zip(candidates, dynamic_weights(candidates), strict=True))
        primary = next((each for each in candidates if each.id == primary_id), None)
        effective = dict.fromkeys(candidates, 0.0)
        for each, weight in weights.items():
            effective[_prefer_primary(each, primary or each, weights)] += weight
        return list(effective.values())
    if algorithm is weighted_round_robin:
        return [each.capacity for each in candidates]
    if algorithm is consistent_hash:
        return [each.status.weight or 1 for each in candidates]
    return None
