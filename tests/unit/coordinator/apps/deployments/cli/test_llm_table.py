"""A machine's [llm] is deployed once, so it cannot undo a later change."""

import json
from pathlib import Path

import pytest

from coordinator.apps.deployments.cli.llm_table import LlmTable
from coordinator.common.config.env_file import read_env_file
from coordinator.local.machine import LLM_URL_VARIABLE, MARKER_NAME, Machine, new_cluster, save_config, with_app

APP = "shop:app"
URL = "http://proxy/v1"


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    machine = Machine(tmp_path, "1")
    machine.create()
    save_config(tmp_path, with_app(machine.at_host(new_cluster(), "127.0.0.1"), APP))
    return machine


def append(machine: Machine, lines: str) -> None:
    machine.config_path.write_text(f"{machine.config_path.read_text()}\n{lines}\n")


def deploy(machine: Machine, current: str = "", app: str = APP) -> str:
    table = LlmTable.read(machine.config_path, app)
    deployed = table.applied_to(current)
    table.remove_from_machine(deployed)
    return deployed


def test_a_machine_keeps_only_its_key_and_that_address(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A variable of the shell is no substitute, because a service lacks it."""
    monkeypatch.setenv(LLM_URL_VARIABLE, URL)
    append(machine, f'[llm]\nmodel = "first"\napi_key = "hush"\nbase_url = "{URL}"')
    assert json.loads(deploy(machine)) == {"model": "first", "base_url": URL}
    assert deploy(machine, '{"model": "laptop"}') == '{"model": "laptop"}'
    assert "hush" in machine.config_path.read_text()
    machine.save_key_address("http://other/v1")
    assert read_env_file(machine.env_path) == {LLM_URL_VARIABLE: URL}


def test_an_edit_changes_only_what_it_names(machine: Machine) -> None:
    """An empty table resets everything."""
    endpoint = {"base_url": URL}
    current = json.dumps({"model": "old", "base_url": URL, "endpoints": {"one": endpoint}})
    append(machine, f'[llm]\nmodel = "new"\n[llm.endpoints.two]\nbase_url = "{URL}"')
    expected = {"model": "new", "base_url": URL, "endpoints": {"one": endpoint, "two": endpoint}}
    assert json.loads(deploy(machine, current)) == expected
    append(machine, "[llm]")
    assert deploy(machine, current) == "{}"


def test_an_edit_during_a_deployment_is_kept(machine: Machine) -> None:
    """The release does not have it."""
    append(machine, '[llm]\nmodel = "first"')
    table = LlmTable.read(machine.config_path, APP)
    append(machine, "batch_size = 2")
    table.remove_from_machine(table.content)
    assert "batch_size" in deploy(machine)


def test_any_other_file_is_deployed_whole_and_not_changed(machine: Machine) -> None:
    """That is the file of another app's machine, or the operator's own."""
    append(machine, '[llm]\nmodel = "own"')
    text = machine.config_path.read_text()
    assert deploy(machine, '{"batch_size": 2}', "other:app") == '{"model": "own"}'
    (machine.directory / MARKER_NAME).unlink()
    assert deploy(machine, '{"batch_size": 2}') == '{"model": "own"}'
    assert machine.config_path.read_text() == text


def test_a_price_replaces_only_that_of_its_model(machine: Machine) -> None:
    """Budgets depend on the others."""
    append(machine, '[[llm.prices]]\nmodel = "b"\ninput_usd_per_million = 1\noutput_usd_per_million = 2')
    kept, changed = json.loads(deploy(machine, '{"prices": [{"model": "a"}, {"model": "b"}]}'))["prices"]
    assert kept == {"model": "a"}
    assert changed["output_usd_per_million"] == 2
