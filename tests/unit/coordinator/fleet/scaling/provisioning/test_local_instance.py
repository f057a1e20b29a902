"""The configuration of an instance on a master's machine."""

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.loader import render
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import AUTOMATIC_ADDRESS, ClusterConfig, WorkerSettings
from coordinator.features.auth.enrolment.local_instance import LocalInstance, listening_options
from coordinator.local.machine import master_at


def test_the_files_decide_all_but_identity_and_protection(tmp_path: Path) -> None:
    """The model is the file's or a variable's, and not the one that the masters started with."""
    machine = ClusterConfig(masters=(master_at("m1", "10.0.0.1"),), llm=LlmSettings(model="new"))
    path = tmp_path / "cluster.toml"
    path.write_text(render(machine))
    admitted = WorkerSettings(pools=("gpt",), gateway_tls=True, stateless=True)
    joined = replace(machine, data_directory="own", llm=LlmSettings(model="old"), worker=admitted)
    instance = LocalInstance(config_path=path, env_path=None, machine_worker_id="", fixed_names=())
    assert instance.load_config("a1", joined, {}) == replace(joined, llm=machine.llm, worker=replace(admitted, id="a1"))
    assert instance.load_config("a1", joined, {"CLUSTER__LLM__MODEL": "newer"}).llm.model == "newer"


@pytest.mark.parametrize(
    ("address", "bind", "expected"),
    [
        ("10.0.0.1:7501", "0.0.0.0:7501", (AUTOMATIC_ADDRESS, "")),
        ("10.0.0.1:7501", "127.0.0.1:7501", ("10.0.0.1:0", "127.0.0.1:0")),
        ("127.0.0.1:7501", "", ("127.0.0.1:0", "127.0.0.1:0")),
        ("[fd00::1]:7501", "", ("[fd00::1]:0", "")),
        ("", "0.0.0.0:7501", ("", "0.0.0.0:0")),
    ],
)
def test_a_gateway_is_no_more_exposed_than_the_workers(address: str, bind: str, expected: tuple[str, str]) -> None:
    """It takes a free port on the worker's interface, and is off if the worker's is."""
    config = ClusterConfig(workers=(WorkerSettings("w1", gateway_address=address, gateway_bind=bind),))
    options = listening_options(config, "w1")
    assert (options["gateway_address"], options["gateway_bind"]) == expected
