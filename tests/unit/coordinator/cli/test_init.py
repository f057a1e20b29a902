"""`clusterctl init`, and the deployment files that can be checked without running them."""

import os
import re
import shutil
from pathlib import Path

import pytest
import yaml

from coordinator.cli.main import run
from coordinator.common.config.loader import load
from tools.dev.environment import ROOT

DEPLOY = ROOT / "tools" / "deploy"
COMPOSE_CONFIG = DEPLOY / "compose" / "cluster.toml"


def contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def key_names(directory: Path) -> list[str]:
    return sorted(path.stem for path in directory.rglob("*.key"))


def test_each_machine_gets_only_its_own_keys(tmp_path: Path) -> None:
    """No bundle has the operator's key, only masters have the CA's, and a second run changes nothing."""
    command = ["init", "machines", str(tmp_path), "a", "b", "10.0.0.3", "d"]
    assert run(command) == 0
    assert key_names(tmp_path / "machines" / "b") == ["authority", "master-m2", "worker-w2"]
    assert key_names(tmp_path / "machines" / "d") == ["worker-w4"]
    config, before = load(tmp_path / "cluster.toml"), contents(tmp_path)
    assert (config.placement.replicas, config.state.min_in_sync, len(config.masters)) == (3, 2, 3)
    assert config.worker.gateway_tls
    assert run(command) == 0
    for different in ([*command, "e"], [*command, "--app=my_agent:app"], [*command[:-1], "e"]):
        assert run(different) == 1
    assert contents(tmp_path) == before


@pytest.mark.parametrize(
    "arguments", ["a b", "a b A", "a b localhost", "a b c:7101", "a b ../c", "a b c --masters 5", "a b c --app x/y"]
)
def test_bad_arguments_create_nothing(tmp_path: Path, arguments: str) -> None:
    """The command can be corrected and repeated."""
    assert run(["init", "machines", str(tmp_path), *arguments.split()]) in (1, 2)
    assert not list(tmp_path.iterdir())


def test_adding_workers_keeps_the_existing_secrets(tmp_path: Path) -> None:
    """Only the new worker's files are added, and the workers' Secret lacks the CA key."""

    def secrets(workers: int) -> list[dict[str, str]]:
        assert run(["init", "kubernetes", str(tmp_path), f"--workers={workers}"]) == 0
        return [each["stringData"] for each in yaml.safe_load_all((tmp_path / "secrets.yaml").read_text())]

    (masters, workers), (masters_after, workers_after) = secrets(3), secrets(4)
    assert masters == masters_after
    assert workers.items() < workers_after.items()
    assert "authority.key" not in workers_after


def test_a_lost_volume_never_creates_a_second_ca(tmp_path: Path) -> None:
    """A daemon's volume is filled again, but a lost CA is an error."""
    command = ["--config", str(COMPOSE_CONFIG), "init", "volumes", str(tmp_path)]
    assert run(command) == 0
    before = contents(tmp_path)
    shutil.rmtree(tmp_path / "m2")
    assert run(command) == 0
    assert contents(tmp_path) == before
    shutil.rmtree(tmp_path / "admin")
    assert run(command) == 1


@pytest.mark.parametrize("dockerfile", ["Dockerfile", "Dockerfile.windows"])
def test_the_variables_of_an_image_are_valid(dockerfile: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """With them, the Compose stack's configuration has fixed ports and production durability."""
    for name, value in re.findall(r"(CLUSTER__\w+)=(\S+)", (DEPLOY / "docker" / dockerfile).read_text()):
        monkeypatch.setenv(name, value)
    config = load(COMPOSE_CONFIG)
    assert (config.placement.replicas, config.state.min_in_sync) == (3, 2)
    assert {worker.grpc_address for worker in config.workers} == {"0.0.0.0:7301"}
    assert all(worker.gateway_tls is None for worker in config.workers), "the stack's own .env chooses"
    assert "CLUSTER__WORKER__GATEWAY_TLS" not in os.environ, "it would change the scheme of an existing cluster"
