"""What a problem in `clusterctl status` names, and the warnings that several workers may share."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, NamedTuple

from coordinator.common.model.formatting import NAMES_SHOWN

SubjectKind = Literal["master", "worker", "cron_job", "alert", "app", "pool", "pool_scaling"]


class ProblemSubject(NamedTuple):
    """Something that a problem names. The dashboard links to it."""

    kind: SubjectKind
    id: str


def name_subjects(kind: SubjectKind, ids: Iterable[str]) -> tuple[ProblemSubject, ...]:
    """Return a subject for each of the first few ids, which are those that `format_names` spells out."""
    distinct = list(dict.fromkeys(ids))
    return tuple(ProblemSubject(kind, each) for each in distinct[:NAMES_SHOWN])


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerProblem:
    """What is wrong, and where. `str` gives the message."""

    code: str
    """The kind of problem. The status shows those with the same code on one line."""
    worker_ids: tuple[str, ...]
    """The workers that it names. It is about the first. Without any, it never shares a line."""
    text: str
    advice: str = ""
    """The next step, if `text` does not have it."""
    shared_by: tuple[str, ...] = ()
    """All workers that have this problem, once their problems are merged into one line."""

    def __str__(self) -> str:
        return f"{self.text}; {self.advice}" if self.advice else self.text
