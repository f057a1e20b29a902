"""Run the samples that install something, twice, in an empty directory."""

import json
import os
import shutil
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.dev.quickstart import save_directory
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.rpc.locator import quickstart_config
from coordinator.local.local_cluster import make_config
from tests.support.samples import block, blocks, file_sample
from tests.support.servers.programs import require_program
from tests.support.servers.scripted_model import scripted_model
from tests.support.terminal import Terminal, search_path
from tests.support.waiting import WAIT_S
from tools.dev import openclaw
from tools.dev.environment import ROOT, source_copy

INSTALL_S = 10 * WAIT_S
PATH_WITHOUT_PACKAGE = os.pathsep.join((f"{sys.base_prefix}/bin", os.defpath))
READY = "Ctrl-C stops"
CHAT = """clusterctl tasks submit chat --user ann --args '{"message": "hi"}' --wait"""

pytestmark = pytest.mark.timeout(3 * INSTALL_S)


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A directory that is removed afterwards, because an installation takes hundreds of megabytes."""
    for name in [name for name in os.environ if name.startswith(("CLUSTER_", "PYTHONPATH"))]:
        monkeypatch.delenv(name)
    (home := tmp_path / "home").mkdir()
    monkeypatch.setenv("XDG_STATE_HOME", str(home / "state"))
    yield home
    shutil.rmtree(home)


@pytest.fixture
def small_cluster(home: Path) -> None:
    """Make `clusterctl dev` start one master and one worker, on free ports."""
    config = make_config(1, 1)
    save_directory(quickstart_config().parent, replace(config, placement=replace(config.placement, shards=4)))


@pytest.mark.campaign
def test_the_quickstart(home: Path) -> None:
    """The second start has the first one's state. Needs the ports of `clusterctl dev`."""
    (app := home / "app").mkdir()
    (app / "my_agent.py").write_text(file_sample("README.md", "my_agent.py"))
    first = Terminal.local(app, PATH=PATH_WITHOUT_PACKAGE, XDG_CACHE_HOME=home / ".cache", PYTHONPYCACHEPREFIX="")
    second = Terminal.local(app, PATH=search_path())
    for number in (1, 2):
        with first.running(f"{ROOT}/" + block("install.md", "Run a whole cluster locally"), READY, INSTALL_S):
            assert f"message number {number}" in second.run("echo hi | clusterctl chat ask --user ann --thread web")


def test_the_readme_and_the_guide_install_as_the_tutorial_does() -> None:
    assert block("tutorial.md", "1. Install").endswith(block("README.md", "Install"))
    assert block("install.md", "Install the package") == block("README.md", "Install")


@pytest.mark.campaign
@pytest.mark.usefixtures("small_cluster")
def test_pip_installs_the_package(home: Path) -> None:
    """The tutorial's environment runs tasks."""
    terminal = Terminal.local(home, PATH=PATH_WITHOUT_PACKAGE, PYTHONPYCACHEPREFIX="", PIP_COMPILE="0")
    activate = "cd assistant; . .venv/bin/activate\n"
    with source_copy(ROOT) as checkout:
        for _ in range(2):
            terminal.run(block("tutorial.md", "1. Install").replace("/path/to/checkout", checkout))
        with terminal.running(f"{activate}clusterctl dev", READY, INSTALL_S):
            assert "Message 2" in terminal.run(f"{activate}{CHAT} --priority P0; {CHAT} --priority P2")


@pytest.mark.models
@pytest.mark.usefixtures("small_cluster", "bubblewrap")
def test_openclaw(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The scripted model is asked about the dog with the earlier turns in its prompt."""
    start, chat = blocks("agents/workspaces.md", "OpenClaw")
    assert f"openclaw@{openclaw.VERSION}" in start
    start = start.replace("/usr/local/lib/openclaw", str(home / "npm"))
    path = search_path(node := require_program(openclaw.NODE))
    monkeypatch.setenv("CLUSTER__SANDBOX__READ_ONLY_PATHS", json.dumps([str(home / "npm"), str(node.parents[1])]))
    # At OpenAI's own address, the default name means the Responses API. At the stand-in's it needs the prefix.
    monkeypatch.setenv("CLUSTER__LLM__MODEL", f"openai:{LlmSettings().model}")
    (app := home / "app").mkdir()
    with scripted_model() as model:
        model.choose = lambda _: ("model", "Noted.")  # OpenClaw rejects an echo of its own context.
        terminal = Terminal.local(app, OPENCLAW_HOME=home, PATH=path, CLAW_DIRECTORY=home / "npm", **model.environment)
        for times in (1, 2):
            with terminal.running(start, READY, INSTALL_S):
                terminal.run(chat)
            asked = [each for each in model.requests[-1]["input"] if each.get("role") == "user"]
            assert str(asked).count("Biscuit") == times
