"""What works without the `worker` and `server` extras. `tools/release` checks real installations."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.loader import render
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.extras import EXTRA_MODULES
from coordinator.local.local_cluster import make_config
from tests.support.app_cluster import app_cluster
from tests.support.waiting import wait_until

HIDE_EXTRAS = f"import sys; sys.modules.update(dict.fromkeys({EXTRA_MODULES['server']}))\n"
POOL = "[scaling.pools.default]\ninstances_max = 2\n"
CHANNEL = '[alerts.channels.slack]\nurl = "json://127.0.0.1:1"\n'


def run_without_extras(code: str, directory: Path | None = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", HIDE_EXTRAS + code], capture_output=True, text=True, cwd=directory)


def test_the_daemons_the_sdk_and_every_command_import_without_extras() -> None:
    code = """
import coordinator.client, coordinator.server.daemon, worker_agent.daemon.agent, worker_agent.tasks.assembly
import worker_agent.tasks.owner_parts
import worker_agent.testing, worker_agent.testing.foreground
from coordinator.cli.main import COMMANDS, resolve
from coordinator.common.feature_list import load_parts
for each in COMMANDS: resolve(each.target)
for layer in ("machine", "control", "server", "roles"): load_parts(layer)
"""
    assert not run_without_extras(code).stderr


@pytest.mark.parametrize(
    "module",
    ["coordinator.core.placement.ring", "coordinator.core.raft.node", "worker_agent.cluster.replication.replica"],
)
def test_the_core_loads_no_feature(module: str) -> None:
    done = run_without_extras(f"import {module}; print(*sys.modules)")
    features = ("coordinator.features", "coordinator.fleet", "coordinator.apps", "worker_agent.tasks")
    assert module in done.stdout.split(), done.stderr
    assert [each for each in done.stdout.split() if each.startswith(features)] == []


@pytest.mark.parametrize(
    ("package", "arguments", "settings", "what", "extra"),
    [
        ("worker_agent", ["--id=w1", "--app=my_agent:app"], "", "running the app my_agent:app", "worker"),
        ("coordinator.server", ["--id=m1"], CHANNEL, "the alert channel slack", "server"),
        ("coordinator.server", ["--id=m1"], POOL, 'scaling.pools.default.forecast = "regression"', "server"),
        ("coordinator.cli", ["ui"], "", "the dashboard", "server"),
        ("coordinator.cli", ["dev"], "", "a local cluster", "server"),
    ],
)
@pytest.mark.full
def test_a_missing_extra_is_one_line_at_start_up(
    tmp_path: Path, package: str, arguments: list[str], settings: str, what: str, extra: str
) -> None:
    """A master would otherwise notice only with its first alert or forecast."""
    (tmp_path / "cluster.toml").write_text(f"{render(make_config(1, 1))}\n{settings}")
    done = run_without_extras(f"sys.argv[1:] = {arguments}; from {package}.main import main; main()", tmp_path)
    [line] = done.stderr.splitlines()
    assert done.returncode == 1
    assert f"{what} needs the {extra} extra" in line
    assert line.endswith(f"run `pip --python {sys.executable} install 'fleet-coordinator[{extra}]'`")


@pytest.mark.full
def test_the_status_names_a_plain_worker_once_the_cluster_has_an_app(tmp_path: Path) -> None:
    """It has no app itself, so it starts. But it cannot check the arguments of the tasks in its shards."""
    (tmp_path / "sitecustomize.py").write_text(f"import sys\nif 'w2' in sys.orig_argv:\n    {HIDE_EXTRAS}")

    def with_plain_worker(config: ClusterConfig) -> ClusterConfig:
        with_app, plain = config.workers
        return replace(config, worker=replace(config.worker, app=""), workers=(with_app, replace(plain, app="")))

    with app_cluster(tmp_path, change=with_plain_worker) as cluster:
        client = cluster.client()

        def find_warnings() -> list[str]:
            return [each for each in client.status().problems if "needs the worker extra" in each]

        [warning] = wait_until(find_warnings, "the status has the warning")
    assert "w2 refuses the tasks of its shards" in warning
    assert warning.endswith("install 'fleet-coordinator[worker]'`")


@pytest.mark.parametrize(
    ("adapter", "framework", "version"),
    [
        ("openai_agents", "openai-agents", "0.30.0"),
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
    done = subprocess.run([sys.executable, "-c", f"import sys{script}"], capture_output=True, text=True)
    assert done.stdout == "set()\n"
    assert f"with {framework} {version}; run `pip --python {sys.executable} install '{framework}" in done.stderr
