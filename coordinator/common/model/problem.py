"""A warning for `clusterctl status` that several workers may share."""

from __future__ import annotations

from dataclasses import dataclass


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

    def __str__(self) -> str:
        return f"{self.text}; {self.advice}" if self.advice else self.text
