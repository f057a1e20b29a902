"""Detect bottlenecks by evaluating the metric conditions of each kind of bottleneck (its *signature*). No I/O.

    (none) --matches--> pending --for_s--> active <--> clearing --for_s--> (none)

Whether a bottleneck is active is replicated. The timers are local, so a failover can only delay a transition.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol

from coordinator.api.v1.bottleneck_pb2 import Bottleneck, BottleneckIndicator
from coordinator.api.v1.bottleneck_types_pb2 import SetBottleneck
from coordinator.common.config.sections.bottlenecks import BottleneckSettings, Signature
from coordinator.common.metrics.expression import Expression, parse
from coordinator.common.metrics.registry import MetricScope, Subject
from coordinator.core.machine.state import State
from coordinator.fleet.scaling.bottlenecks.machine import BOTTLENECKS

PENDING, ACTIVE, CLEARING = "pending", "active", "clearing"
NO_DATA_S = 60.0
"""The minimum time before a bottleneck without metrics is cleared. Metrics are missing after every election."""


class Metrics(Protocol):
    """The part of `Monitor` that reads current values."""

    def subjects(self, scope: MetricScope) -> list[Subject]: ...
    def values(self, subject: Subject) -> Mapping[str, float]: ...
    def evaluate(self, expression: Expression, subject: Subject) -> bool | None: ...
    def inputs(self, expression: Expression, subject: Subject) -> dict[str, float | None]: ...
    def cause(self, expression: Expression, subject: Subject) -> str: ...


class Detector:
    """Detects one kind of bottleneck on all pools or workers, for one leader term."""

    def __init__(self, signature: Signature, settings: BottleneckSettings, metrics: Metrics) -> None:
        self._signature = signature
        self._conditions = [parse(text, signature.scope) for text in settings.indicators(signature)]
        self._for_s = settings.for_s
        self._metrics = metrics
        self._since_s: dict[tuple[str, str], float] = {}
        """When each pool's or worker's bottleneck entered its current state, by (pool or worker name, state)."""

    def evaluate(self, state: State, now_s: float) -> tuple[list[Bottleneck], list[SetBottleneck]]:
        """Return the current bottlenecks, and the transitions that are due."""
        name, scope, severity, advice, indicators_min = self._signature
        active = {row.subject: row.since_unix_ms for row in BOTTLENECKS.of(state).values() if row.signature == name}
        previous_s, self._since_s = self._since_s, {}
        found, transitions = [], []
        for subject in sorted({*self._metrics.subjects(scope), *(Subject(scope, each) for each in active)}):
            results = [self._metrics.evaluate(condition, subject) for condition in self._conditions]
            matches, is_active = results.count(True) >= indicators_min, subject.name in active
            if not matches and not is_active:
                continue
            bottleneck = Bottleneck(
                signature=name,
                scope=scope,
                subject=subject.name,
                severity=severity,
                state=PENDING if not is_active else ACTIVE if matches else CLEARING,
                since_unix_ms=active.get(subject.name, 0),
                indicators=[self._indicator(subject, *each) for each in zip(self._conditions, results, strict=True)],
                advice=advice,
            )
            met = (condition for condition, is_met in zip(self._conditions, results, strict=True) if is_met)
            bottleneck.cause = next(filter(None, (self._metrics.cause(each, subject) for each in met)), "")
            found.append(bottleneck)
            key = subject.name, bottleneck.state
            since_s = self._since_s[key] = previous_s.get(key, now_s)
            wait_s = self._for_s if matches or False in results else max(self._for_s, NO_DATA_S)
            if matches != is_active and now_s - since_s >= wait_s:
                evidence = "; ".join(filter(None, (bottleneck.cause, _describe(bottleneck.indicators))))
                transitions.append(
                    SetBottleneck(signature=name, subject=subject.name, is_active=matches, evidence=evidence)
                )
        return found, transitions

    def _indicator(self, subject: Subject, condition: Expression, is_met: bool | None) -> BottleneckIndicator:
        values = {key: value for key, value in self._metrics.inputs(condition, subject).items() if value is not None}
        return BottleneckIndicator(condition=condition.text, is_met=is_met, values=values)


def _describe(indicators: Iterable[BottleneckIndicator]) -> str:
    values = {name: value for each in indicators for name, value in sorted(each.values.items())}
    return ", ".join(f"{name}={round(value, 2):g}" for name, value in values.items()) or "no data"
