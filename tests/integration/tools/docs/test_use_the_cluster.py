"""Follow "Use the cluster" in the README as it is printed, with real Consul and grpcurl."""

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.samples import blocks
from tests.support.servers.programs import GRPCURL, require_program
from tests.support.terminal import Terminal
from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT

pytestmark = pytest.mark.campaign

CURL = "curl --fail --silent --noproxy '*'"
CTRL_C = "kill -INT -- -$!; wait $!"
RUNNING = "The cluster is running"
REPLICAS_OF_W4 = range(28, 37)
"""A quarter of the 128 replicas, within the balancer's bounds."""


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, consul_binary: Path) -> Iterator[Path]:
    """A new reader's home, who has Consul and grpcurl. It is removed afterwards, because installations are large."""
    (home := tmp_path / "home").mkdir()
    (programs := tmp_path / "bin").mkdir()
    for program in (consul_binary, require_program(GRPCURL)):
        (programs / program.name).symlink_to(program)
    for name in [name for name in os.environ if name.startswith(("CLUSTER_", "CONSUL_", "PYTHON", "XDG_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", os.pathsep.join([str(programs), f"{sys.base_prefix}/bin", os.defpath, "/usr/sbin"]))
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.chdir(ROOT)
    yield home
    shutil.rmtree(home)


def start_in_first_terminal(*, until: str, preparation: str = "") -> list[str]:
    """Return the first lines of a script, which start the README's cluster and wait until it prints `until`."""
    start = blocks("README.md", "Use the cluster")[0]
    return [
        "exec 2>&1; ip link set lo up",
        "set -m",  # As at a keyboard, the first terminal gets a process group, and does not ignore SIGINT.
        f"({preparation}\nexec {start}) > ~/first-terminal 2>&1 &",
        "set +m; trap 'cat ~/first-terminal; rm ~/first-terminal' EXIT",
        wait_for(until),
    ]


def wait_for(text: str) -> str:
    """Return a command that waits until the first terminal shows a text, and fails if its command ends before."""
    return f"until grep -qs '{text}' ~/first-terminal; do kill -0 $!; sleep 0.1; done"


@pytest.mark.timeout(20 * WAIT_S)
def test_the_four_uses_work_on_the_quickstart(home: Path) -> None:
    """Shards move to a new worker and back as soon as the cluster runs, and again after Ctrl-C and a second start.

    The second start is from an active installation of the coordinator alone, which cannot run the quickstart itself.
    """
    terminal = Terminal.isolated()
    activate = ". ~/.venv/bin/activate"
    # These two installations need the network.
    Terminal.local(ROOT).run(f"tools/clusterctl --version; python3 -m venv ~/.venv; {activate}; tools/install")

    _, *uses = blocks("README.md", "Use the cluster")
    [consul] = re.findall(r"<(http://127\.0\.0\.1:\d+)/ui/>", (ROOT / "README.md").read_text(encoding="utf-8"))
    for preparation, first_word in (("", "starting"), (activate, "resuming")):
        steps = [
            *start_in_first_terminal(until=RUNNING, preparation=preparation),
            *uses,
            f"{CURL} {consul}/ui/ > ~/ui.html",
            f"{CURL} {consul}/v1/catalog/services > ~/services.json",
            CTRL_C,
        ]
        output = terminal.run("\n".join(steps))
        sys.stdout.write(output)

        assert f"{first_word} 3 master(s) and 3 worker(s)" in output
        assert re.search(r"(?m)^m[123] +leader ", output)
        assert re.search(r"(?m)^ *64 .* w[123], w[123] ", output)
        assert len(re.findall(r"(?m)^loop_\d\d .* w[123] ", output)) == 15
        assert '"id": "w1"' in output
        assert "<title>Consul" in (home / "ui.html").read_text()
        assert json.loads((home / "services.json").read_text()).keys() >= {"coordinator", "worker-agent"}
        [replicas] = re.findall(r"w4 joined in .*: (\d+) shards", output)
        assert int(replicas) in REPLICAS_OF_W4
        assert re.search(r"(?m)^w4 +active ", output)
        assert "w4 drained in" in output
        assert "w4 is deregistered from the masters and Consul" in output
        assert "stopped; the data remains" in output


@pytest.mark.timeout(20 * WAIT_S)
@pytest.mark.usefixtures("home")
def test_a_start_asks_for_a_joined_worker_that_has_stopped() -> None:
    """The worker never left, and ended after the cluster, as at a reboot. The advice brings the cluster back."""
    terminal = Terminal.isolated()
    Terminal.local(ROOT).run("tools/clusterctl --version")
    terminal.run("\n".join([*start_in_first_terminal(until=RUNNING), "tools/node-join --id w4", CTRL_C]))
    steps = [
        *start_in_first_terminal(until="run `clusterctl nodes join w4`"),
        "tools/clusterctl nodes join w4",
        wait_for(RUNNING),
        CTRL_C,
    ]
    sys.stdout.write(terminal.run("\n".join(steps)))
