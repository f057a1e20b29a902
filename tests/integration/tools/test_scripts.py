"""The GitHub workflows and PowerShell scripts, checked by their own tools."""

from __future__ import annotations

import json
import os
import re
import subprocess

import pytest

from coordinator.windows import counters
from tests.support.samples import PAGES, read_samples
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S
from tools.dev.conda_package import CondaPackage
from tools.dev.environment import ROOT

PARSE = """
$ErrorActionPreference = 'Stop'
$parsed = (ConvertFrom-Json $env:SCRIPTS) | ForEach-Object { [ScriptBlock]::Create($_) }
$parameters = [ScriptBlock]::Create($parsed[-1].Ast.ParamBlock.Extent.Text)
"""


@pytest.mark.full
@pytest.mark.timeout(10 * WAIT_S)  # The first run downloads the programs.
def test_the_workflow_and_scripts_are_valid() -> None:
    """actionlint accepts the workflows. PowerShell parses the scripts and samples, and binds their options."""
    actionlint = require_program(CondaPackage("actionlint", "1", "actionlint"))
    subprocess.run([actionlint, *ROOT.glob(".github/workflows/*.yml")], check=True)
    powershell = require_program(CondaPackage("powershell", "7", "pwsh"))
    samples = [each.code for page in PAGES for each in read_samples(page) if each.language == "powershell"]
    installer = ROOT / "tools/deploy/windows/install.ps1"
    calls = re.findall(r"install\.ps1 (.*)", "".join(samples))
    assert calls
    variables = {
        "SCRIPTS": json.dumps([*samples, counters.SCRIPT.read_text(), installer.read_text()]),
        "DOTNET_ROOT": str(powershell.parents[1] / "lib/dotnet"),
        "DOTNET_SYSTEM_GLOBALIZATION_INVARIANT": "1",
        "POWERSHELL_TELEMETRY_OPTOUT": "1",
    }
    check = PARSE + "".join(f"& $parameters {arguments}\n" for arguments in calls)
    subprocess.run([powershell, "-NoProfile", "-NonInteractive", "-c", check], env=os.environ | variables, check=True)
