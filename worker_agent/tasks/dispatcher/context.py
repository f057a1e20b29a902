"""What the pools of one dispatcher share.

Invariant: a pool learns of other pools and other dispatchers only through `pipelines` and `others`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random

from coordinator.common.model import Clock
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.pipelines import PipelineBuffers
from worker_agent.tasks.dispatcher.usage import OtherDispatchers

Observer = Callable[[str, QueueEntry, float], None]
"""Takes a metric's name, a task and a value."""


@dataclass
class Hold:
    """The hold of a restored cluster. While it is on, no task starts and the owners fire no timer."""

    is_on: bool = False


@dataclass(frozen=True, kw_only=True)
class PoolContext:
    """All that a pool needs from its dispatcher."""

    worker_id: str
    clock: Clock
    rng: Random
    user_weight: Callable[[str], float]
    """Returns a user's share of the slots, relative to the default of 1."""
    observer: Observer
    others: OtherDispatchers
    pipelines: PipelineBuffers
    hold: Hold
    releases: Mapping[str, int]
    """The number of each deployed app's current release."""
