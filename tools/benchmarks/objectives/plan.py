"""The parts of a run, their time budget, and their records. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from tools.benchmarks.records import OBJECTIVES, RECORDED, Record
from tools.benchmarks.result import OURS, Result

TIME_S_MAX = 90 * 60
UNFINISHED = "unfinished_parts"


class Part(NamedTuple):
    """A piece of a run that starts its own cluster, measures its own capacity, and has its own record."""

    benchmark: str
    budget_minutes: int
    """On the slowest host that we have recorded. methods.md has the arithmetic."""


PARTS = {
    "overload": Part("overload", budget_minutes=29),
    "fleet": Part("fleet", budget_minutes=10),
    "chat": Part("scaling", budget_minutes=3),
    "chat-10": Part("scaling", budget_minutes=11),
    "compute": Part("scaling", budget_minutes=11),
    # It comes last, because on a slower host it takes longer, which would leave the others no time for repeats.
    "availability": Part("availability", budget_minutes=22),
}


def spare_s(durations_s: Mapping[str, float]) -> float:
    """Return the time that repeats may take, given the parts that have ended. A run in pieces gets no more."""
    needed_s = sum(durations_s.get(name, 60 * part.budget_minutes) for name, part in PARTS.items())
    return max(0, TIME_S_MAX - needed_s)


def arguments_of(part: str, *, is_halved: bool) -> list[str]:
    """Return the arguments of `tools/bench objectives` that run one part."""
    return ["--parts", part, "--half-cpu"] if is_halved else ["--parts", part]


def path_of(part: str, *, is_halved: bool) -> Path:
    """Return where a part's record is in a checkout."""
    stem = f"{part}-half-cpu" if is_halved else part
    return RECORDED / OBJECTIVES / f"{stem}.json"


@dataclass(frozen=True, slots=True)
class Run:
    """The parts that have ended, either on the machine as it is or with half of its CPU time."""

    is_halved: bool
    records: Mapping[str, Record]

    @classmethod
    def among(cls, records: Sequence[Record], *, is_halved: bool) -> Run:
        """Pick one run's records from all those of a checkout."""
        by_arguments = {tuple(each.arguments): each for each in records if each.name == OBJECTIVES}
        found = {part: by_arguments.get(tuple(arguments_of(part, is_halved=is_halved))) for part in PARTS}
        return cls(is_halved, {part: record for part, record in found.items() if record})

    @property
    def has_all_parts(self) -> bool:
        """Whether each part has a record, even one of a failure."""
        return self.records.keys() == PARTS.keys()

    def unfinished(self) -> list[str]:
        """Return the parts that have not run to their end, whatever their verdicts."""
        return [part for part in PARTS if part not in self.records or not self.records[part].is_complete]

    def results(self) -> list[Result]:
        """Return all results, each under the name of its benchmark, and UNFINISHED for a part that ended early."""
        results = []
        for part, record in self.records.items():
            benchmark = PARTS[part].benchmark
            results += [replace(each, name=benchmark) for each in record.results]
            if not record.is_complete:
                results.append(Result(benchmark, OURS, UNFINISHED, 1, "parts", {}))
        return results
