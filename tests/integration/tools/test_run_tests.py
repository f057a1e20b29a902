"""The tiers and steps of `tools/test`."""

import os
import re
import subprocess
import sys

import pytest

from tools.dev.environment import ROOT
from tools.dev.run_tests import NamedCommand, run_steps


def collect(*options: str, seed: str = "") -> list[str]:
    """List the seeds of a simulation that `tools/test` selects."""
    command = [sys.executable, "-m", "tools.dev.run_tests", "--tests", "--collect-only", "-q", *options]
    command.append("tests/sim/test_replica_seeds.py::test_seed")
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"SIM_SEED": seed}, text=True)
    return re.findall(r"::test_seed\[(\d+)", output)


@pytest.mark.full
def test_every_seed_is_in_a_tier() -> None:
    """The default tier has a few seeds, --all has more, and the campaign has the rest."""
    default, full, campaign = collect(), collect("--all"), collect("-m", "campaign")
    assert set() < set(default) < set(full)
    assert full + campaign == list(map(str, range(200)))


@pytest.mark.full
def test_any_seed_can_be_reproduced_in_the_default_tier() -> None:
    assert collect(seed="4711") == ["4711"]


def test_a_failure_in_the_background_is_reported_with_its_output(capfd: pytest.CaptureFixture[str]) -> None:
    """Every step runs, also after a failure, the output of one step stays together, and a failure's comes last."""

    def step(name: str, status: int) -> NamedCommand:
        return NamedCommand(name, [sys.executable, "-Sc", f"print('{name} ran'); raise SystemExit({status})"])

    assert run_steps([step("a", 1), step("b", 0)], beside=[step("d", 1), step("c", 0)]) == ["a", "d"]
    assert re.findall(r"== (\w) =+\n\1 ran\n-- \1: ", capfd.readouterr().out) == list("abcd")
