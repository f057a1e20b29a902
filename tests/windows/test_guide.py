"""Run the samples of the Windows guide twice."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import win32service
import win32serviceutil
import winerror

from coordinator.common.runtime.windows import jobs
from coordinator.windows.broker.client import Broker
from tests.support.samples import block, read_samples
from tests.support.waiting import WAIT_S, wait_until
from tests.windows.support import IS_WINE, installed, wait_listening
from tools.dev.environment import ROOT
from tools.docs.site.pages import DOCS
from worker_agent.testing import AppTester

pytestmark = pytest.mark.windows

ALREADY_RUNNING = 1 if IS_WINE else winerror.ERROR_SERVICE_ALREADY_RUNNING
"""The exit status of `sc start`."""


@pytest.mark.timeout(20 * WAIT_S)
def test_the_quickstart(tmp_path: Path) -> None:
    """It installs the package and starts a cluster. Python stands in for the launcher `py`, which is optional."""
    python, log = str(Path(sys.base_prefix, "python.exe")), tmp_path / "output.log"
    command = [python, *block("deploy/windows.md", "Try it natively").split()[1:]]
    variables = os.environ | {"XDG_STATE_HOME": str(tmp_path / "state")}

    def start_and_stop() -> None:
        with log.open("wb") as output:
            options = jobs.start_options(python, variables)
            process = subprocess.Popen(command, stdout=output, stderr=output, cwd=ROOT, **options)
        (job := jobs.Job()).adopt(process.pid)
        try:
            wait_until(lambda: process.poll() or b"Ctrl-C" in log.read_bytes(), "the start", 10 * WAIT_S)
            assert process.poll() is None, log.read_text("ascii", "ignore")
        finally:
            job.kill()
            process.wait(WAIT_S)

    start_and_stop()
    start_and_stop()


async def test_a_task_starts_a_service_through_the_broker(tmp_path: Path) -> None:
    """The page's policy allows its task."""
    (policy,) = (each for each in read_samples(DOCS / "deploy/windows.md") if each.file)
    (tmp_path / policy.file).write_text(policy.code)
    module: dict[str, Any] = {"__name__": __name__}
    exec(block("deploy/windows.md", "Privilege brokers"), module)
    with installed("system-broker", "system-broker", "--policy", tmp_path / policy.file):
        wait_listening(Broker())
        async with AppTester(module["app"]) as tester:
            for _ in range(2):
                assert await tester.run("start_spooler") in (0, ALREADY_RUNNING)
                assert win32serviceutil.QueryServiceStatus("Spooler")[1] != win32service.SERVICE_STOPPED
