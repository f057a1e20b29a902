"""The autoscaler's replicated records. Fields are documented in scaling_types.proto."""

from __future__ import annotations

import enum
from dataclasses import dataclass, replace

from coordinator.api.v1 import scaling_types_pb2
from coordinator.common.model.scaling import Cause

DECISIONS_KEPT = 200


class Limit(enum.StrEnum):
    """The reasons why a pool did not get the size that a rule wanted, as stored in `Decision.limit`."""

    MINIMUM = "minimum"
    MAXIMUM = "maximum"
    PAUSED = "paused"
    SCALE_OUT_COOLDOWN = "scale-out cooldown"
    SCALE_IN_COOLDOWN = "scale-in cooldown"
    RATE = "growth rate"
    STARTING = "instances not ready"
    FAILED_STARTS = "failed starts"
    DEMAND = "demand"
    RESIDENTS = "memory of residents"
    CPU = "CPU load"
    MACHINE = "busy machine"
    SHARD_WORKER = "busy shard worker"
    FORECAST = "forecast"
    SETTLING = "waiting for the last increase to take effect"
    NO_GAIN = "more instances do not help"
    HANGING = "hanging tasks"
    PROBE = "testing whether more instances help"
    BACKOFF = "replacement backoff"


@dataclass(frozen=True, slots=True)
class Decision:
    """A change of a pool's desired size, or the reason why it was held."""

    at_ms: int
    before: int
    after: int
    wanted: int
    rule: str
    reason: str
    limit: str = ""
    inputs: tuple[tuple[str, float], ...] = ()

    @property
    def replaces_all(self) -> bool:
        """Whether every instance must be replaced."""
        return self.rule == Cause.EMERGENCY and not self.limit

    def describe(self) -> str:
        """Return one line with the change, the rule and the limiting factor."""
        if self.replaces_all:
            change = "replace all"
        elif self.after == self.before:
            change = f"hold at {self.after}"
        else:
            change = f"{self.before} -> {self.after}"
        limit = f"; wanted {self.wanted}, limit: {self.limit}" if self.limit else ""
        return f"{change} ({self.rule}: {self.reason}{limit})"

    def to_proto(self) -> scaling_types_pb2.ScalingDecision:
        return scaling_types_pb2.ScalingDecision(
            at_unix_ms=self.at_ms,
            before=self.before,
            after=self.after,
            wanted=self.wanted,
            rule=self.rule,
            reason=self.reason,
            limit=self.limit,
            inputs=[scaling_types_pb2.ScalingInput(name=name, value=value) for name, value in self.inputs],
        )

    @classmethod
    def from_proto(cls, row: scaling_types_pb2.ScalingDecision) -> Decision:
        inputs = tuple((each.name, each.value) for each in row.inputs)
        return cls(
            at_ms=row.at_unix_ms,
            before=row.before,
            after=row.after,
            wanted=row.wanted,
            rule=row.rule,
            reason=row.reason,
            limit=row.limit,
            inputs=inputs,
        )


@dataclass(frozen=True, slots=True)
class PoolScale:
    """A pool's replicated scaling state: its desired size, cooldowns and recent decisions.

    A new leader needs nothing else to continue scaling the pool.
    """

    pool: str
    desired: int
    paused: bool = False
    revision: int = 0
    scaled_out_ms: int = 0
    scaled_in_ms: int = 0
    decisions: tuple[Decision, ...] = ()

    def apply(self, decision: Decision) -> PoolScale:
        """Return the state after a decision. Correcting a size outside the minimum or maximum starts no cooldown."""
        change = 0 if decision.rule == Cause.LIMITS else decision.after - self.desired
        return replace(
            self,
            desired=decision.after,
            revision=self.revision + 1,
            scaled_out_ms=decision.at_ms if change > 0 else self.scaled_out_ms,
            scaled_in_ms=decision.at_ms if change < 0 else self.scaled_in_ms,
            decisions=(*self.decisions, decision)[-DECISIONS_KEPT:],
        )

    def decisions_since(self, since_ms: float) -> tuple[Decision, ...]:
        """Return the retained decisions made after a time, oldest first."""
        start = len(self.decisions)
        while start and self.decisions[start - 1].at_ms > since_ms:
            start -= 1
        return self.decisions[start:]

    def added_since(self, since_ms: float) -> int:
        """Return how far the desired size is above its lowest value since a time."""
        sizes = [0 if each.rule == Cause.INITIAL else each.before for each in self.decisions_since(since_ms)]
        return self.desired - min([self.desired, *sizes])

    def to_proto(self) -> scaling_types_pb2.PoolScale:
        return scaling_types_pb2.PoolScale(
            pool=self.pool,
            desired=self.desired,
            paused=self.paused,
            revision=self.revision,
            scaled_out_unix_ms=self.scaled_out_ms,
            scaled_in_unix_ms=self.scaled_in_ms,
            decisions=[decision.to_proto() for decision in self.decisions],
        )

    @classmethod
    def from_proto(cls, row: scaling_types_pb2.PoolScale) -> PoolScale:
        history = tuple(map(Decision.from_proto, row.decisions))
        return cls(
            pool=row.pool,
            desired=row.desired,
            paused=row.paused,
            revision=row.revision,
            scaled_out_ms=row.scaled_out_unix_ms,
            scaled_in_ms=row.scaled_in_unix_ms,
            decisions=history,
        )
