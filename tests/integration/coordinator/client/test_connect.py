"""Cluster discovery, shared by `connect()` and clusterctl."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.cli.main import run
from coordinator.client import connect, load_credentials
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.model.errors import ConfigError, Unreachable
from coordinator.common.rpc.locator import CERTIFICATES_VARIABLE, ClusterLocator, quickstart_config
from tests.support.waiting import WAIT_S

LOCAL = Path("cluster.toml")


def write_config(path: Path, port: int = 1) -> None:
    """Write a configuration with one master."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(
        f'[masters.m1]\ngrpc_address = "127.0.0.1:{port}"\npeer_address = "127.0.0.1:2"\nhttp_address = "127.0.0.1:3"\n'
    )


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run in an empty home directory."""
    for variable in (CONFIG_VARIABLE, CERTIFICATES_VARIABLE):
        monkeypatch.delenv(variable, raising=False)
    for variable in ("HOME", "USERPROFILE", "XDG_STATE_HOME"):
        monkeypatch.setenv(variable, str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def quickstart() -> Iterator[socket.socket]:
    """Listen on the port of a quickstart's master."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        write_config(quickstart_config(), listener.getsockname()[1])
        yield listener


@pytest.mark.parametrize("directory", ["certificates", "~/certificates", Path("~/certificates")])
def test_credentials_path_may_be_a_string_or_use_tilde(directory: str | Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every way of naming the certificate directory accepts these forms."""
    assert run(["certs", "init", "--name", "fleet"]) == run(["certs", "issue", "--role=operator", "--id=ann"]) == 0
    loaded = load_credentials(directory)
    for credentials in (directory, loaded):
        with connect("127.0.0.1:1", credentials=credentials, timeout_s=0.05) as cluster:
            with pytest.raises(Unreachable, match=r"tried 127\.0\.0\.1:1$"):
                cluster.status()
    monkeypatch.setenv(CERTIFICATES_VARIABLE, str(directory))
    assert ClusterLocator().credentials() == loaded


@pytest.mark.usefixtures("quickstart")
def test_precedence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Arguments override the environment, which overrides the quickstart."""
    assert ClusterLocator().find_config() == quickstart_config()
    monkeypatch.setenv(CONFIG_VARIABLE, "~/a.toml")
    assert ClusterLocator().find_config() == tmp_path / "a.toml"
    assert ClusterLocator("~/b.toml").find_config() == tmp_path / "b.toml"


def test_only_a_running_quickstart_overrides_the_example_file(quickstart: socket.socket) -> None:
    """A ./cluster.toml without certificates does not hide a running quickstart."""
    write_config(LOCAL)
    assert ClusterLocator().find_config() == quickstart_config()
    quickstart.close()
    assert ClusterLocator().find_config() == LOCAL


@pytest.mark.usefixtures("quickstart")
def test_quickstart_does_not_capture_another_clusters_commands() -> None:
    """Certificates are created for ./cluster.toml, and commands then go to that cluster."""
    write_config(LOCAL)
    assert run(["certs", "init"]) == 0
    assert ClusterLocator().find_config() == LOCAL


def test_a_client_reads_only_its_own_sections(monkeypatch: pytest.MonkeyPatch) -> None:
    """An option of a newer release does not stop a client, and variables override the options that it reads."""
    write_config(LOCAL)
    LOCAL.write_text(LOCAL.read_text() + '[security]\nmode = "plaintext"\n[cluster]\nnew = 1\n[future]\nnew = 2\n')
    assert ClusterLocator().credentials() is None
    assert ClusterLocator().masters()[0] == ("127.0.0.1:1",)
    monkeypatch.setenv("CLUSTER__MASTERS__M1__GRPC_ADDRESS", "127.0.0.1:9")
    assert ClusterLocator().masters()[0] == ("127.0.0.1:9",)


@pytest.mark.usefixtures("quickstart")
@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("[masters.", "[mastres.", "mastres is not a known section; did you mean masters"),
        ("[security]", "[securty]", "securty is not a known section; did you mean security"),
        ("mode", "mod", "security.mod is not a known key; did you mean mode"),
        ('"plaintext"', '"plain"', 'is not known; use "mtls" or "plaintext"'),
        ('"127.0.0.1:1"', "7101", "must be a quoted string, but is a number"),
        ("127.0.0.1:1", "192.0.2.1:1", "gives full access to anyone on the network"),
    ],
)
def test_a_mistake_in_a_clients_options_is_explained(old: str, new: str, problem: str) -> None:
    """The error names the mistake, and the running quickstart is not used instead."""
    write_config(LOCAL)
    text = LOCAL.read_text() + '[security]\nmode = "plaintext"\n'
    LOCAL.write_text(text.replace(old, new))
    with pytest.raises(ConfigError, match=problem):
        ClusterLocator().masters()


def test_no_cluster() -> None:
    """The error says how to select a cluster."""
    with pytest.raises(ConfigError, match=CONFIG_VARIABLE):
        connect()


def test_client_imports_no_controllers() -> None:
    """A feature's client can be imported first, and loads no server code."""
    code = "import sys, coordinator.features.cron.client; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"coordinator.core.control", "coordinator.server", "coordinator.features.cron.scheduler"} & set(modules)


def test_an_unfinished_iteration_does_not_hold_up_the_exit():
    """Python finalizes a global iterator after it has stopped the loop's thread."""
    program = """
from coordinator.common.rpc.loop_thread import LoopThread
async def endless():
    while True:
        yield 1
import sys
sys.numbers = LoopThread("test", None).iterate(endless())
next(sys.numbers)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)
