"""Compare the scripts in scripts/ with their recorded output. `--rewrite` records it anew."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.scripted.cluster import ClusterScript
from tests.sim.scripted.cron import CronScript
from tests.sim.scripted.script import play

SCRIPTS = sorted(Path(__file__).with_name("scripts").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script(path: Path, pytestconfig: pytest.Config) -> None:
    recorded = path.read_text(encoding="utf-8")
    actual = play(recorded, CronScript if path.stem.startswith("cron_") else ClusterScript)
    if pytestconfig.getoption("rewrite"):
        path.write_text(actual, encoding="utf-8", newline="\n")
    else:
        assert actual == recorded, "if you can explain the difference, record it with --rewrite"
