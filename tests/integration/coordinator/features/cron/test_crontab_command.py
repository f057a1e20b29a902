"""An imported crontab line behaves in a real shell as it does under cron."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.unit.coordinator.features.cron.test_import import convert


def test_percent_signs_become_standard_input(tmp_path: Path) -> None:
    (job,), _ = convert(tmp_path, r"@daily echo 5\%; cat%it's%done")
    assert subprocess.check_output(job.command, text=True) == "5%\nit's\ndone\n"
