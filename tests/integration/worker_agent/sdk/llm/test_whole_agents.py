"""Frameworks without an adapter repeat no tool. Their newest releases get an environment of their own."""

import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from coordinator.client import TaskFailed
from coordinator.local.daemons import Daemon
from tests.integration.worker_agent.sdk.llm.shop import Shop, await_waiting, open_shop
from tests.support.app_cluster import start_all
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import (
    ROOT,
    cache_directory,
    create_once,
    environment_name,
    python_of,
    run,
    run_uv,
    source_copy,
)
from worker_agent.testing import Hold, HttpError, ModelReply, ToolCall

pytestmark = pytest.mark.campaign

PACKAGES = ("strands-agents[openai]", "google-adk", "smolagents[openai]", "litellm", "langchain-openai")
MODULES = "strands.models.openai google.adk.runners smolagents litellm langchain_openai langgraph.graph"
FRAMEWORKS = ("strands", "adk", "smolagents", "litellm")


def install(environment: Path) -> None:
    """Install the project and the frameworks together, without the lock file, as a user would."""
    run([sys.executable, "-m", "venv", "--without-pip", environment], "creating a virtual environment")
    with source_copy(ROOT) as project:
        command = ["install", "--compile-bytecode", f"--python={python_of(environment)}"]
        run_uv(ROOT, [*command, f"{project}[server,langgraph]", *PACKAGES], "installing the frameworks")


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    environment = cache_directory() / f"frameworks-{environment_name(ROOT, develop=True)}"
    create_once(environment, partial(install, environment))
    with pytest.MonkeyPatch.context() as patch:
        # The daemons get their libraries from there, and the project's code from the checkout.
        patch.setattr(Cluster, "daemon_class", Daemon)
        patch.setattr("coordinator.local.daemons.program", python_of(environment).with_name)
        patch.delenv("PYTHONPYCACHEPREFIX", raising=False)
        patch.setenv("TEST_IMPORTS", MODULES)
        patch.setenv("LITELLM_LOCAL_MODEL_COST_MAP", "True")  # Otherwise it downloads its prices.
        with open_shop(tmp_path_factory.mktemp("shop"), has_all_providers=True) as opened:  # ADK calls Gemini.
            yield opened


@pytest.mark.parametrize("framework", [*FRAMEWORKS, "langgraph"])
def test_an_outage_repeats_no_tool(shop: Shop, framework: str) -> None:
    """It lasts for more tries than the clients make by themselves."""
    order = shop.order(HttpError(502))
    task = shop.cluster.client().tasks.submit("support", {"framework": framework, "order": order}, user=order)
    await_waiting(task)
    wait_until(lambda: shop.asked_after_refund[order] >= 5, "the call has been sent five times")
    del shop.faults[order]
    assert task.result(WAIT_S) == "Done."
    assert ([each.error for each in task.get().attempts], shop.refunds(order)) == ([""], 1)


@pytest.mark.parametrize("framework", ["strands", "smolagents", "litellm"])  # ADK's Gemini sends no half of a call.
def test_a_cut_off_call_runs_no_tool(shop: Shop, framework: str) -> None:
    order = shop.order(HttpError(400))
    shop.model.script.append(ModelReply(tool_calls=[ToolCall("refund", {"order": order})], fault="token_limit"))
    task = shop.cluster.client().tasks.submit("support", {"framework": framework, "order": order}, user=order)
    with pytest.raises(TaskFailed, match="cut off in a tool call"):
        task.result(WAIT_S)
    assert (len(task.get().attempts), shop.refunds(order)) == (1, 0)


def test_a_tool_in_a_nested_step_survives_a_crash(shop: Shop) -> None:
    """A tool that is no step runs again."""
    client = shop.cluster.client()
    orders, tasks = {}, []
    for framework in FRAMEWORKS:
        for is_step in (True, False):
            hold = Hold()
            order = orders[framework, is_step] = shop.order(ModelReply("Done.", hold=hold))
            arguments = {"framework": framework, "order": order, "is_step": is_step}
            tasks.append(client.tasks.submit("support", arguments, user=order))
            assert hold.reached.wait(WAIT_S)
    shop.cluster.kill("w1")
    shop.faults.clear()
    start_all(shop.cluster)
    assert {task.result(WAIT_S) for task in tasks} == {"Done."}
    expected = {(framework, is_step): 1 if is_step else 2 for framework, is_step in orders}
    assert {key: shop.refunds(order) for key, order in orders.items()} == expected
