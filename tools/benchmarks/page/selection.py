"""Look up recorded values. None stands for one that the run did not measure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from tools.benchmarks.records import RecordError
from tools.benchmarks.result import OURS, Result


@dataclass(frozen=True, slots=True)
class Selection:
    """Some of a run's results."""

    results: Sequence[Result]

    def benchmark(self, name: str) -> Selection:
        """Select the results of one benchmark."""
        return Selection([each for each in self.results if each.name == name])

    def where(self, **params: object) -> Selection:
        """Select by parameters. None selects the results that lack a parameter."""

        def matches(result: Result) -> bool:
            return all(result.params.get(name) == wanted for name, wanted in params.items())

        return Selection([each for each in self.results if matches(each)])

    def by(self, param: str) -> dict[object, Selection]:
        """Group by a parameter's value, in the order of measurement."""
        values = dict.fromkeys(each.params[param] for each in self.results if param in each.params)
        return {value: self.where(**{param: value}) for value in values}

    def values(self, metric: str, system: str = OURS, /, **params: object) -> list[float]:
        """Return all matching values."""
        return [each.value for each in self.where(**params).results if each.metric == metric and each.system == system]

    def value(self, metric: str, system: str = OURS, /, **params: object) -> float | None:
        """Return the matching value. Raises RecordError if there are several."""
        values = self.values(metric, system, **params)
        if len(values) > 1:
            problem = f"{self.results[0].name} has {len(values)} values of {metric} for {system} with {params}"
            raise RecordError(f"{problem}; delete the records that overlap")
        return values[0] if values else None

    def total(self, metric: str, system: str = OURS, /, **params: object) -> float | None:
        """Return the sum of the matching values."""
        values = self.values(metric, system, **params)
        return sum(values) if values else None

    def highest(self, metric: str, /, **params: object) -> float | None:
        """Return the highest of our matching values."""
        return max(self.values(metric, **params), default=None)


def ratio(value: float | None, base: float | None) -> float | None:
    """Divide, if both were measured and the base is not zero."""
    return value / base if value is not None and base else None


def product(value: float | None, factor: float | None) -> float | None:
    """Multiply, if both were measured."""
    return None if value is None or factor is None else value * factor


def add(*values: float | None) -> float | None:
    """Add, if all were measured."""
    measured = [value for value in values if value is not None]
    return sum(measured) if len(measured) == len(values) else None


def maximum(*values: float | None) -> float | None:
    """Return the highest value, if all were measured."""
    measured = [value for value in values if value is not None]
    return max(measured) if len(measured) == len(values) else None


def difference(value: float | None, base: float | None) -> float | None:
    """Subtract, if both were measured."""
    return None if value is None or base is None else value - base


def percent(share: float | None) -> float | None:
    """Convert a share to a percentage."""
    return None if share is None else 100 * share
