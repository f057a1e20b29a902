"""What the pools of one dispatcher share.

Invariant: a pool learns of other pools and other dispatchers only through `pipelines`, `foreground` and `others`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random

from coordinator.api.v1.dispatch_pb2 import CreditRequest
from coordinator.common.model import Clock
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.pipelines import PipelineBuffers
from worker_agent.tasks.dispatcher.usage import OtherDispatchers

Observer = Callable[[str, QueueEntry, float], None]
"""Takes a metric's name, a task and a value."""
CreditSource = Callable[[CreditRequest, Callable[[], None]], None]
"""Takes a request for credit, and a function to call after the round."""


@dataclass
class Hold:
    """The hold of a restored cluster. While it is on, no task starts and the owners fire no timer."""

    is_on: bool = False


@dataclass
class Foreground:
    """The tasks of P0 to P3, in all pools. Background tasks leave room for them."""

    last_start_s: float = -math.inf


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
    """Makes rounds through this worker's loop."""
    others: OtherDispatchers
    pipelines: PipelineBuffers
    hold: Hold
    foreground: Foreground
    releases: Mapping[str, int]
    """The number of each deployed app's current release."""
