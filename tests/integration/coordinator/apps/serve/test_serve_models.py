"""Machines of `clusterctl serve` run the deployed model and code, whatever each of them has on its disk."""

import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.client import connect
from coordinator.common.config.sdk import LlmSettings
from coordinator.local.machine import Machine, new_cluster, save_config
from tests.support.forking import run_clusterctl
from tests.support.serving import Served, loopback_hosts
from tests.support.waiting import WAIT_S
from worker_agent.testing import HttpError, ModelRequest, StandInModel

pytestmark = [
    pytest.mark.full,
    pytest.mark.cpu_bound,
    pytest.mark.skipif(sys.platform != "linux", reason="127.0.0.0/8"),
]

SOURCE = """
from worker_agent import App, Context
app = App()
@app.task
async def ask(ctx: Context):
    return "old code, " + (await ctx.llm.chat("Who are you?")).text
"""


def answer(request: ModelRequest) -> str | HttpError:
    if request.api_key == "mistyped":
        return HttpError(401)
    return HttpError(404) if request.model == "mistyped" else f"{request.model} {request.api_key}"


@pytest.fixture
def model() -> Iterator[StandInModel]:
    with StandInModel(default=answer) as running:
        yield running


@pytest.fixture
def machines(tmp_path: Path, model: StandInModel, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[Served]]:
    """Each has its own key. Only the first one's variables name the model and its address."""
    monkeypatch.setenv("CLUSTER__PLACEMENT__SHARDS", "4")
    (tmp_path / "mine.py").write_text(SOURCE)
    (tmp_path / ".deployignore").write_text("127.*")
    first, second = [Served(tmp_path / host, host) for host in loopback_hosts(2)]
    for machine, lines in (first, f"CLUSTER__LLM__MODEL=old\nCLUSTER__LLM__BASE_URL={model.url}/v1\n"), (second, ""):
        machine.directory.mkdir(exist_ok=True)
        (machine.directory / "worker.env").write_text(f"{lines}OPENAI_API_KEY=own\n")
    try:
        first.start("--app", "mine:app", "--host", first.host)
        first.wait_serving()
        with connect(config=first.config) as client:
            token, addresses = client.join_tokens.create(role="master")
        second.start("--join", addresses, "--token", token.encode(), "--host", second.host)
        second.wait_serving()
        yield [first, second]
    finally:
        first.kill()
        second.kill()


def run(machine: Served, command: str, status: int = 0, **shell: str) -> str:
    arguments = ["--config", str(machine.config), *command.split()]
    done = run_clusterctl(*arguments, directory=machine.directory.parent, variables=shell, merges_output=True)
    assert done.returncode == status, done.stdout
    return " ".join(done.stdout.split())


def ask(machine: Served) -> str:
    return run(machine, "tasks submit ask --user ann --wait")


@pytest.mark.timeout(5 * WAIT_S)
def test_only_a_deployment_changes_the_model_and_the_code(
    machines: list[Served], model: StandInModel, tmp_path: Path
) -> None:
    """A mistyped model is refused. The machine that joined earlier undoes nothing, and checks what is deployed."""
    first, second = machines
    assert "old code, old own" in ask(second)
    with_address = f'{first.config.read_text()}\n[llm]\nbase_url = "{model.url}/v1"\n'
    first.config.write_text(with_address + 'model = "mistyped"')
    assert "HTTP 404" in run(first, "deploy", 1)
    first.config.write_text(with_address + 'model = "new"')
    said = run(first, "deploy")
    assert "model new answers" in said
    assert "CLUSTER__LLM__MODEL is shadowed" in said

    model.requests.clear()
    (tmp_path / "mine.py").write_text(SOURCE.replace("old", "new"))
    run(second, "deploy")
    (tmp_path / "mine.py").write_text(SOURCE)
    first.config.write_text(with_address + 'model = "old"')
    run(first, "releases reload --for-worker w1")
    assert not model.requests
    assert "new code, new own" in ask(first)

    model.requests.clear()
    run(first, "models check", CLUSTER__LLM__MODEL="shell", OPENAI_API_KEY="shell")
    assert {(each.model, each.api_key) for each in model.requests} == {("new", "own")}


@pytest.mark.timeout(5 * WAIT_S)
def test_a_mistyped_key_is_refused_and_costs_no_good_code(
    machines: list[Served], model: StandInModel, tmp_path: Path
) -> None:
    """That holds for a machine's key too. If it is forced in, a rollback says that it would not help."""
    first, second = machines
    (tmp_path / "mine.py").write_text(SOURCE.replace("old", "new"))
    run(first, "deploy")
    assert "HTTP 401" in run(second, "env set OPENAI_API_KEY", 1, OPENAI_API_KEY="mistyped")
    env_file = first.directory / "worker.env"
    env_file.write_text(env_file.read_text().replace("=own", "=mistyped"))
    assert "HTTP 401" in run(first, "releases reload --for-worker w1", 1)
    assert "new code, old own" in ask(first)

    run(second, "env set OPENAI_API_KEY --force", OPENAI_API_KEY="mistyped")
    assert "OPENAI_API_KEY" in run(second, "env list")
    assert "HTTP 401" in run(second, "models check", 1)
    assert "`clusterctl releases rollback 1`" in run(second, "releases rollback", 1)
    assert "not rolled back: OPENAI_API_KEY" in run(second, "releases rollback 1")
    assert "changed OPENAI_API_KEY" in run(second, "releases list", COLUMNS="200")


@pytest.mark.timeout(5 * WAIT_S)
def test_the_first_machine_does_not_undo_a_later_change(model: StandInModel, tmp_path: Path) -> None:
    """Its key still goes to the address that its file had, also after the release is removed."""
    (tmp_path / "mine.py").write_text(SOURCE)
    (tmp_path / ".deployignore").write_text("127.*")
    (host,) = loopback_hosts(1)
    first = Served(tmp_path / host, host)
    files = Machine(first.directory, "1")
    files.create()
    llm = LlmSettings(model="founding", base_url=f"{model.url}/v1", api_key="own")
    save_config(first.directory, replace(files.at_host(new_cluster(), host), llm=llm))
    laptop_config = first.config.with_name("laptop.toml")
    laptop_config.write_text(first.config.read_text().replace("founding", "laptop"))
    try:
        first.start("--app", "mine:app")
        first.wait_serving()
        run(first, f"--config {laptop_config} deploy")
        run(first, "deploy")
        assert "laptop own" in ask(first)

        first.config.write_text(first.config.read_text().replace("[llm]", '[llm]\nmodel = "edited"'))
        assert "[llm] has moved" in run(first, "deploy")
        run(first, "releases remove")
        assert "edited own" in ask(first)
    finally:
        first.kill()
