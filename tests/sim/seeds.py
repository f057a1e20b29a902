"""Helpers for seeded simulations: seed selection, campaigns, and the determinism check.

By default the suite runs the seeds from 0. `SIM_SEED=4711` with `-k test_seed` runs only that seed. A campaign
(`-m campaign`) runs SIM_SEEDS seeds starting at SIM_FIRST, which defaults to the first seed after the suite's.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterable, Sequence

import pytest

from tools.dev.environment import ROOT

SEEDS = 200
"""Seeds per simulation in the suite."""
PROGRESS_EVERY = 100
FAILURES_SHOWN = 20
RUN_TIMEOUT_S = 600
"""Generous for a few seconds of work, because tools/test runs seeds on the CPU time that other tests leave."""


class SeedFailed(AssertionError):
    """A seed failed. The message has the details needed to replay it."""


def replay(seed: int, path: str) -> str:
    """Return the command that replays a seed of the tests in `path`."""
    return f"replay: SIM_SEED={seed} tools/test {path} -k test_seed"


def of_the_suite(count: int = SEEDS) -> Sequence[int]:
    """Return the first `count` seeds, or only SIM_SEED if it is set."""
    one = os.environ.get("SIM_SEED")
    return [int(one)] if one else range(count)


def run_campaign(play: Callable[[int], object], count: int, capsys: pytest.CaptureFixture[str]) -> None:
    """Run `count` seeds, or SIM_SEEDS if it is set. Print progress, and report the failures at the end."""
    first, count = int(os.environ.get("SIM_FIRST", SEEDS)), int(os.environ.get("SIM_SEEDS", count))
    failures: list[str] = []
    for played, seed in enumerate(range(first, first + count), start=1):
        try:
            play(seed)
        except SeedFailed as failure:
            failures.append(str(failure))
        if played % PROGRESS_EVERY == 0:
            with capsys.disabled():
                sys.stdout.write(f"{played} of {count} seeds, {len(failures)} failed\n")
                sys.stdout.flush()
    assert not failures, f"{len(failures)} of {count} seeds failed:\n" + "\n\n".join(failures[:FAILURES_SHOWN])


def digest(event_log: Iterable[str]) -> str:
    """Return a hash of an event log."""
    return hashlib.sha256("\n".join(event_log).encode()).hexdigest()


def assert_decides_everything(seed: int, fingerprint: Callable[[int], str]) -> None:
    """Assert that a seed runs identically in two processes with different hash seeds, and thus different set orders.

    `fingerprint` must be a module-level function that runs a seed and returns a digest of everything that happened.
    """
    module, name = fingerprint.__module__, fingerprint.__name__
    code = f"import sys; from {module} import {name}; sys.stdout.write({name}({seed}))"
    found = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            timeout=RUN_TIMEOUT_S,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(found) == 1
