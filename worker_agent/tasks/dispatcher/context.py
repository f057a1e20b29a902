"""What the pools of one dispatcher share.

Invariant: a pool learns of other pools and other dispatchers only through `pipelines`, `foreground` and `others`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from random import Random

from coordinator.api.v1.dispatch_pb2 import CreditRequest
from coordinator.common.model import Clock
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.pipelines import PipelineBuffers
from worker_agent.tasks.dispatcher.usage import OtherDispatchers

YIELD_S = 2.0
"""For how long other work slows down after a turn has had to wait."""

Observer = Callable[[str, QueueEntry, float], None]
"""A callback that records one metric event. Its arguments are the metric's name, the task and the value."""
CreditSource = Callable[[CreditRequest, Callable[[], None]], None]
"""A function that requests credit for more task starts, and calls its second argument once the credit is granted."""


@dataclass
class Hold:
    """Whether the cluster is on hold after a restore. While it is, no task starts and the owners fire no timer."""

    is_on: bool = False


@dataclass
class Foreground:
    """The recent activity of foreground tasks (P0 to P3) in all pools. Background tasks leave room for them."""

    last_start_s: float = -math.inf
    delayed_s: dict[str, float] = field(default_factory=dict)
    """By pool name, the monotonic time at which a turn was last seen to be delayed by admission control."""

    def is_delayed(self, now_s: float, *, outside_pool: str = "") -> bool:
        """Return whether admission control has delayed a conversation turn in the last `YIELD_S` seconds.

        If so, other work should slow down. Delays in the pool named `outside_pool` are ignored.
        """
        return any(now_s < at_s + YIELD_S and pool != outside_pool for pool, at_s in self.delayed_s.items())


@dataclass(frozen=True, kw_only=True)
class PoolContext:
    """All that a pool needs from its dispatcher."""

    worker_id: str
    clock: Clock
    rng: Random
    user_weight: Callable[[str], float]
    """Returns a user's share of the slots, relative to the default of 1."""
    observer: Observer
    request_own_credit: CreditSource
    """Requests credit for task starts from this worker, which grants it once its own event loop has caught up."""
    others: OtherDispatchers
    pipelines: PipelineBuffers
    hold: Hold
    foreground: Foreground
    releases: Mapping[str, int]
    """The number of each deployed app's current release."""
