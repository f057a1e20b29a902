"""What has happened in a run, and what was wrong. A finding does not end the run, so that one run shows them all."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass


@dataclass
class Term:
    """When a release may start turns: from the start of its deployment to the end of the next. Times are monotonic."""

    release: str
    begun_s: float
    ended_s: float = math.inf


class Diary:
    """Is shared by the people, the operator and the checks."""

    def __init__(self) -> None:
        self.phase = ""
        self.findings: list[str] = []
        self.terms: list[Term] = []
        self.is_machine_lost = False
        self.is_failing_over = False
        """From the loss of the machine until everybody has had another answer."""

    def begin(self, phase: str) -> None:
        """Name what happens from now on."""
        self.phase = phase
        self.note("begins")

    def note(self, text: str) -> None:
        """Show progress."""
        print(f"{time.strftime('%X')} {self.phase}: {text}", flush=True)  # noqa: T201

    def find(self, fault: str) -> None:
        """Record a fault."""
        finding = f"{self.phase}: {fault}"
        if finding not in self.findings:
            self.note(f"FINDING: {fault}")
            self.findings.append(finding)

    def expect(self, what: str, *, found: object, expected: object) -> None:
        """Record a fault unless two values are equal."""
        if found != expected:
            self.find(f"{what}: expected {expected!r}, but found {found!r}")

    def report_disruption(self, text: str) -> None:
        """Record what only a failover excuses, such as a request that had to be repeated."""
        if self.is_failing_over:
            self.note(text)
        else:
            self.find(text)

    def releases_since(self, since_s: float) -> set[str]:
        """Return the releases that may have started a turn between then and now."""
        return {term.release for term in self.terms if term.ended_s > since_s}
