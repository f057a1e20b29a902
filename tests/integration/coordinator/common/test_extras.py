"""What works without the `worker` and `server` extras. `tools/release` checks real installations."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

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
    assert not run_with("worker", "import worker_agent.main, worker_agent.daemon.agent").stderr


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


@pytest.mark.parametrize(
    ("adapter", "framework", "version"),
    [
        ("openai_agents", "openai-agents", "0.28.0"),
        ("openai_agents", "openai-agents", "99.0"),
        ("langgraph", "langgraph-prebuilt", "99.0"),
        ("pydantic_ai", "pydantic-ai-slim", "99.0"),
        ("deepagents", "deepagents", "99.0"),
    ],
)
def test_an_untested_framework_is_refused_before_it_is_imported(
    adapter: str, framework: str, version: str, tmp_path: Path
) -> None:
    """So nothing is patched, and the error has the command that installs a tested version."""
    record = tmp_path / f"{framework.replace('-', '_')}-{version}.dist-info"
    record.mkdir()
    (record / "METADATA").write_text(f"Name: {framework}\nVersion: {version}\n")
    script = f"""
sys.path.insert(0, {str(tmp_path)!r})
try:
    import worker_agent.integrations.{adapter}
finally:
    print(sys.modules.keys() & {{"agents", "deepagents", "langgraph", "pydantic_ai"}})
"""
    done = run_with("server", script)
    assert done.stdout == "set()\n"
    assert (
        f"not tested with {framework} {version}; run `pip --python {sys.executable} install '{framework}<"
        in done.stderr
    )
