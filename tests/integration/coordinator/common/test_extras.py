"""What works without the `worker` and `server` extras. `tools/release` checks real installations."""

from __future__ import annotations

import subprocess
import sys

import pytest

from coordinator.common.model.extras import EXTRA_MODULES


def run_with(installed: str, code: str) -> subprocess.CompletedProcess[str]:
    missing = set(EXTRA_MODULES["server"]) - set(EXTRA_MODULES.get(installed, ()))
    script = f"import sys; sys.modules.update(dict.fromkeys({missing}))\n{code}"
    return subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)


def test_callers_and_workers_import_only_their_own_libraries() -> None:
    """A caller has the client, the SDK and every command of clusterctl, and a worker needs nothing of a master's."""
    caller = "import coordinator.client, worker_agent.testing, worker_agent.testing.foreground\n"
    caller += "from coordinator.cli.main import COMMANDS, resolve\n"
    assert not run_with("", caller + "for each in COMMANDS: resolve(each.target)").stderr
    assert not run_with("worker", "import worker_agent.main, worker_agent.agent").stderr


@pytest.mark.parametrize(
    ("installed", "package", "argument", "needed"),
    [
        ("", "worker_agent", "--id=w1", "worker"),
        ("worker", "coordinator.server", "--id=m1", "server"),
        ("worker", "coordinator.cli", "ui", "server"),
        ("worker", "coordinator.cli", "dev", "server"),
    ],
)
@pytest.mark.full
def test_a_missing_extra_is_one_line_at_start_up(installed: str, package: str, argument: str, needed: str) -> None:
    """A master would otherwise notice only with its first alert or forecast."""
    done = run_with(installed, f"sys.argv[1:] = [{argument!r}]; from {package}.main import main; main()")
    [line] = done.stderr.splitlines()
    assert done.returncode == 1
    assert line.endswith(f"run `pip --python {sys.executable} install 'fleet-coordinator[{needed}]'`")
