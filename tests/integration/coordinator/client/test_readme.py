"""Run the documentation's client examples, unmodified, against a real cluster."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.rpc.locator import CERTIFICATES_VARIABLE, quickstart_config
from coordinator.dev.quickstart import wait_serving
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT

pytestmark = pytest.mark.full

GUIDE = ROOT / "tools/docs/calling/client.md"
CLUSTERCTL = str(Path(sys.executable).with_name("clusterctl"))


def blocks(document: Path, language: str) -> list[str]:
    """Return the document's code blocks in the given language."""
    found = re.findall(rf"```{language}\n(.*?)```", document.read_text(encoding="utf-8"), re.DOTALL)
    assert found
    return found


def mask_numbers(text: str) -> list[str]:
    """Split into words and mask numbers, because versions depend on other writes to the shard."""
    return re.sub(r"\d+", "N", text).split()


def run(*command: str) -> str:
    """Run a command that must succeed and return its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert (done.returncode, done.stderr) == (0, ""), command
    return done.stdout


def test_examples_find_the_running_quickstart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The examples and `clusterctl status` work without arguments next to the checkout's example cluster.toml."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for variable in (CONFIG_VARIABLE, CERTIFICATES_VARIABLE):
        monkeypatch.delenv(variable, raising=False)
    (tmp_path / "cluster.toml").write_bytes((ROOT / "cluster.toml").read_bytes())
    quickstart_config().parent.mkdir(parents=True)
    agent, *callers = blocks(ROOT / "README.md", "python")
    (tmp_path / "my_agent.py").write_text(agent)
    monkeypatch.chdir(tmp_path)
    with Cluster(quickstart_config().parent, workers=2) as cluster:
        for worker_id in cluster.worker_ids:
            cluster.process(worker_id).arguments = ("--app", "my_agent:app")
        cluster.start()
        wait_serving(cluster, cluster.client(), cluster.worker_ids)
        assert cluster.config.name in run(CLUSTERCTL, "status")
        for code in blocks(GUIDE, "python"):
            assert run(sys.executable, "-W", "error", "-c", code).splitlines() == re.findall(r"# prints: (.*)", code)
        for command in "".join(blocks(GUIDE, "console")).split("$ clusterctl ")[1:]:
            line, _, expected = command.partition("\n")
            assert mask_numbers(run(CLUSTERCTL, *shlex.split(line))) == mask_numbers(expected)
        for code in callers:
            assert run(sys.executable, "-W", "error", "-c", code).splitlines() == re.findall(r"# prints: (.*)", code)
