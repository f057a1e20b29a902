"""Helpers for seeded simulations: seed selection, campaigns, and the determinism check.

`test_seed` has the seeds from 0: a few in the default tier, more with --all, and the rest with `-m campaign`.
`SIM_SEED=4711` replaces them with that seed. A simulation's campaign test runs another SIM_SEEDS seeds starting at
SIM_FIRST, which defaults to the first seed after those.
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
"""Seeds of `test_seed`, over all tiers."""
PROGRESS_EVERY = 100
FAILURES_SHOWN = 20


class SeedFailed(AssertionError):
    """A seed failed. The message has the details needed to reproduce it."""


def reproduce(seed: int, path: str) -> str:
    """Return the command that reproduces a seed of the tests in `path`."""
    return f"reproduce: SIM_SEED={seed} tools/test {path} -k test_seed"


def tiered(count: int, *, default: int = 2, full: int = 8) -> Sequence[object]:
    """Return `count` seeds as parameters: the first `default` always run, the first `full` with --all."""
    return [
        pytest.param(seed, marks=() if seed < default else pytest.mark.full if seed < full else pytest.mark.campaign)
        for seed in range(count)
    ]


def of_the_suite(count: int = SEEDS, **tiers: int) -> Sequence[object]:
    """Return `tiered` seeds, or only SIM_SEED, in the default tier, if it is set."""
    one = os.environ.get("SIM_SEED")
    return [int(one)] if one else tiered(count, **tiers)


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
    # Only the test's own time limit applies. It allows for the low priority at which `tools/test` runs simulations,
    # where a process gets about 1 % of a core while the integration tests are busy.
    found = {
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(found) == 1
