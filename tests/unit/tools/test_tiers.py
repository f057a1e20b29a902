"""The split between `tools/test` and `tools/test --all`."""

import fnmatch
import os
import re
import subprocess
import sys

from tests.tiers import DEFAULT_SEEDS, FULL_TIER
from tools.dev.environment import ROOT


def collect(*options: str, seed: str = "") -> list[str]:
    """List the tests that `tools/test` selects from a simulation and from the Consul tests."""
    paths = ["tests/sim/test_raft_seeds.py::test_seed", "tests/integration/test_consul_cluster.py"]
    command = [sys.executable, "-m", "tools.dev.run_tests", "--tests", "--collect-only", "-q", *options, *paths]
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"SIM_SEED": seed}, text=True)
    return re.findall(r"::(.*)", output)


def test_default_tier_has_few_seeds_and_no_servers() -> None:
    """Only --all selects Consul and the remaining seeds, but any single seed can be replayed without it."""
    assert collect() == [f"test_seed[{seed}]" for seed in range(DEFAULT_SEEDS)]
    assert collect(seed="4711") == ["test_seed[4711]"]
    everything = collect("--all")
    assert f"test_seed[{DEFAULT_SEEDS}]" in everything
    assert any(not name.startswith("test_seed") for name in everything)


def test_every_pattern_matches_a_test() -> None:
    """Renaming a test cannot silently move it into the default tier."""
    names = [
        f"{path.relative_to(ROOT).as_posix()}::{name}"
        for path in (ROOT / "tests").rglob("test_*.py")
        for name in re.findall(r"def (test_\w+)", path.read_text(encoding="utf-8"))
    ]
    assert [pattern for pattern in FULL_TIER if not fnmatch.filter(names, pattern)] == []
