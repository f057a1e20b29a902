"""A gateway on the network needs `gateway_tls`, set one way or the other."""

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.serve import separate_accounts
from coordinator.cli.main import run
from coordinator.common.config.gateway import check_tls_choice
from coordinator.common.config.loader import parse, render
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.endpoints import worker_endpoints
from coordinator.local.machine import Machine, master_at

LOCAL = (master_at("m1", "127.0.0.1"),)
REMOTE = (master_at("m1", "10.0.0.1"),)
WORKER = WorkerSettings(id="w1", app="agent:app")


def config_text(gateway_tls: bool | None) -> str:
    return render(ClusterConfig(masters=REMOTE, worker=WorkerSettings(app="agent:app", gateway_tls=gateway_tls)))


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]", "10.0.0.2", "w1.example.com"])
@pytest.mark.parametrize("option", ["gateway_address", "gateway_bind"])
def test_a_gateway_on_the_network_is_refused_until_tls_is_set(option: str, host: str) -> None:
    worker = replace(WORKER, **{option: f"{host}:7501"})  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match=r"`gateway_tls = true`.*`gateway_tls = false`"):
        worker_endpoints(worker, LOCAL)
    for choice in (True, False):
        check_tls_choice(replace(worker, gateway_tls=choice), LOCAL)


def test_the_default_address_is_on_the_network_if_the_masters_are() -> None:
    assert worker_endpoints(WORKER, LOCAL)["gateway"].bind == "127.0.0.1:0"
    with pytest.raises(ConfigError, match="gateway of w1"):
        worker_endpoints(WORKER, REMOTE)
    for local in (
        replace(WORKER, app=""),
        replace(WORKER, gateway_address=""),
        replace(WORKER, gateway_bind="[::1]:0"),
    ):
        check_tls_choice(local, REMOTE)


@pytest.mark.parametrize("choice", [None, False, True])
def test_a_rewritten_file_keeps_the_choice(choice: bool | None) -> None:
    config = parse(config_text(choice), "cluster.toml")
    assert config.worker.gateway_tls is choice
    assert parse(render(config, complete=True), "cluster.toml") == config


def test_a_variable_makes_the_choice_too() -> None:
    config = parse(config_text(None), "cluster.toml", environment={"CLUSTER__WORKER__GATEWAY_TLS": "false"})
    assert config.worker.gateway_tls is False


def test_config_check_tells_before_a_restart(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "cluster.toml"
    path.write_text(config_text(None))
    assert run(["config", "check", str(path)]) == 1
    assert "gateway_tls is not set" in capsys.readouterr().out
    path.write_text(config_text(False))
    assert run(["config", "check", str(path)]) == 0


def test_an_upgrade_stops_before_it_changes_the_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class Begun(Exception):
        pass

    def begin(mask: int) -> None:
        raise Begun

    monkeypatch.setattr(separate_accounts, "SETTINGS", tmp_path)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("os.umask", begin)
    (tmp_path / "worker.env").write_text("WORKER_AGENT_ID=w1\n")
    for choice, outcome in ((None, ConfigError), (False, Begun)):
        (tmp_path / "cluster.toml").write_text(config_text(choice))
        with pytest.raises(outcome):
            separate_accounts.install(bundle=None, joining=None, variables={})


@pytest.mark.parametrize(("of_cluster", "of_machine"), [(None, True), (True, True), (False, False)])
def test_a_new_machine_gets_tls_unless_its_cluster_has_turned_it_off(
    tmp_path: Path, of_cluster: bool | None, of_machine: bool
) -> None:
    cluster = ClusterConfig(masters_changed=True, workers=(replace(WORKER, gateway_tls=of_cluster),))
    assert Machine(tmp_path, "2").at_host(cluster, "10.0.0.2").workers[1].gateway_tls is of_machine
