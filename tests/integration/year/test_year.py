"""Live with the example assistant for a simulated year. Run with `-s` to see the progress and the growth."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.year.site import Clock
from tests.support.faults.faketime import faketime_variables
from tests.support.old_sources import extract_sources
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(30 * WAIT_S)]

PREVIOUS = "aeeb9792"
"""The release on which the year begins. The `BASELINE` of test_upgrade.py has no channels, and so no such assistant.

This commit is recent, so the upgrade tests a rolling restart under load more than a change of formats. Replace it with
the tag of the last release once there is one. The upgrade also replaces the assistant, so both releases of that must
run the same steps, or a turn that moves between them is rightly paused.
"""


def test_nothing_is_lost_or_stuck_and_only_user_data_grows(tmp_path: Path, faketime: Path) -> None:
    """Users chat through deployments, an upgrade, backups, a restore, erasures, and expiring credentials."""
    (tmp_path / "previous").mkdir()
    extract_sources(PREVIOUS, tmp_path / "previous")
    clock = Clock(tmp_path)
    clock.create()
    variables = os.environ | faketime_variables(faketime.with_name("libfaketimeMT.so.1")) | clock.variables
    command = [sys.executable, "-m", "tests.integration.year.campaign", str(tmp_path)]
    with subprocess.Popen(command, env=variables) as campaign:
        try:
            assert campaign.wait() == 0
        finally:
            campaign.terminate()  # After a timeout, it still has to end its daemons.
