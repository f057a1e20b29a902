"""The GitHub workflows and PowerShell scripts, checked by their own tools."""

from __future__ import annotations

import os
import subprocess

import pytest

from coordinator.windows import counters
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S
from tools.dev.conda_package import CondaPackage
from tools.dev.environment import ROOT


@pytest.mark.full
@pytest.mark.timeout(10 * WAIT_S)  # The first run downloads the programs.
def test_the_workflow_and_scripts_are_valid() -> None:
    """actionlint accepts the workflows, and PowerShell parses the scripts."""
    actionlint = require_program(CondaPackage("actionlint", "1", "actionlint"))
    subprocess.run([actionlint, *ROOT.glob(".github/workflows/*.yml")], check=True)
    powershell = require_program(CondaPackage("powershell", "7", "pwsh"))
    for script in (counters.SCRIPT, ROOT / "tools/deploy/windows/install.ps1"):
        parse = "$null = [ScriptBlock]::Create([IO.File]::ReadAllText($env:SCRIPT))"
        variables = {
            "SCRIPT": str(script),
            "DOTNET_ROOT": str(powershell.parents[1] / "lib/dotnet"),
            "DOTNET_SYSTEM_GLOBALIZATION_INVARIANT": "1",
            "POWERSHELL_TELEMETRY_OPTOUT": "1",
        }
        subprocess.run([powershell, "-NoProfile", "-Command", parse], env=os.environ | variables, check=True)
