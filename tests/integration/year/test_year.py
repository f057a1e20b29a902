"""Live with the example assistant for a simulated year. Run with `-s` to see the progress and the growth."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.year.site import Clock
from tests.support.faults.faketime import faketime_variables
from tests.support.releases import prepare_upgrade
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(30 * WAIT_S)]


def test_nothing_is_lost_or_stuck_and_only_user_data_grows(tmp_path: Path, faketime: Path) -> None:
    """Users chat through deployments, an upgrade, backups, a restore, erasures, and expiring credentials."""
    code = prepare_upgrade(tmp_path / "code")
    clock = Clock(tmp_path)
    clock.create()
    variables = os.environ | faketime_variables(faketime.with_name("libfaketimeMT.so.1")) | clock.variables
    # The campaign runs the new code, because it restores backups of the new cluster version.
    variables["PYTHONPATH"] = os.pathsep.join([str(code.new), variables["PYTHONPATH"]])
    command = [sys.executable, "-P", "-m", "tests.integration.year.campaign", str(tmp_path), str(code.old)]
    with subprocess.Popen(command, env=variables) as campaign:
        try:
            assert campaign.wait() == 0
        finally:
            campaign.terminate()  # After a timeout, it still has to end its daemons.
