"""An instance that starts does not outrank those that serve."""

from __future__ import annotations

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.daemons import program
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.base.process.priority import BACKGROUND_NICE, HANDLER_NICE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the priority is lowered only on Linux")

APP = """
import os, time
from pathlib import Path
from worker_agent import App

while Path({gate!r}).exists():
    print("importing in", os.getpid())
    time.sleep(0.1)

app = App()

@app.task
async def ordinary() -> int:
    return os.getpid()

@app.task(priority="P0")
async def urgent() -> int:
    return os.getpid()
"""
REPORT_NICE = """
import os, sys
def hook(event, arguments):
    if event == "import" and arguments[0] in ("pydantic_core", "google.protobuf", "coordinator.common.config.settings"):
        print(os.nice(0), flush=True)
        os._exit(0)
sys.addaudithook(hook)
"""


def session_nice(process_id: int) -> int:
    return int(Path(f"/proc/{process_id}/autogroup").read_text().split()[-1])


@pytest.mark.parametrize(
    ("arguments", "variable", "is_lowered"), [(["--stateless"], "", True), ([], "true", True), ([], "false", False)]
)
def test_the_priority_is_lowered_before_any_large_import(
    tmp_path: Path, arguments: list[str], variable: str, is_lowered: bool
) -> None:
    (tmp_path / "sitecustomize.py").write_text(REPORT_NICE)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    environment = {**os.environ, "PYTHONPATH": path, "WORKER_AGENT_STATELESS": variable}
    command = [str(program("worker-agent")), "--id", "s1", *arguments]
    nice = int(subprocess.check_output(command, env=environment, cwd=tmp_path))
    assert nice == max(os.nice(0), BACKGROUND_NICE if is_lowered else 0)


@pytest.mark.skipif(not os.path.exists("/proc/self/autogroup"), reason="the kernel has no autogroups")
def test_no_session_of_a_starting_instance_outranks_a_handler(tmp_path: Path) -> None:
    """Once it serves, its event loop and its process for P0 go first again."""
    gate = tmp_path / "modules" / "gate"
    (tmp_path / "gated.py").write_text(APP.format(gate=str(gate)))

    def add_instance(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        workers = (replace(first, app=""), replace(second, stateless=True))
        return replace(config, workers=workers, placement=replace(config.placement, replicas=1))

    with app_cluster(tmp_path, "gated:app", change=add_instance, deferred=["w2"]) as cluster:
        client = cluster.client()
        gate.touch()
        daemon = cluster.process("w2")
        daemon.has_own_session = True
        daemon.start()
        wait_until(lambda: "importing in" in daemon.log.read_text(), "the app is being imported")
        instance = psutil.Process(daemon.process_id)
        handlers = [each for each in instance.children(recursive=True) if "gated:app" in each.cmdline()]
        starting = [instance, *handlers]
        assert all(each.nice() >= BACKGROUND_NICE for each in starting)
        wait_until(lambda: {session_nice(each.pid) for each in starting} == {HANDLER_NICE}, "the sessions are lowered")

        gate.unlink()
        wait_for_instances(cluster)

        def session_of(task: str) -> int:
            return session_nice(client.tasks.submit(task).result(WAIT_S))

        wait_until(lambda: session_of("urgent") == 0, "the process for P0 goes first")
        wait_until(lambda: session_of("ordinary") == HANDLER_NICE, "the other one does not")
        wait_until(lambda: session_nice(instance.pid) == 0, "the event loop goes first")
