"""A real model chooses tools and their arguments, through `ctx.llm` and each adapter, on a real cluster.

Each test runs the four agents side by side, because the server then answers them in one batch.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.client import records
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, start_all
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until
from tools.dev import models

pytestmark = [pytest.mark.models, pytest.mark.timeout(30 * WAIT_S)]  # The first run downloads and converts the model.

AGENTS = ["ctx_llm", "pydantic_ai", "openai_agents", "langgraph"]
MODEL_WAIT_S = 10 * WAIT_S


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("shop")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, shop: Path) -> Iterator[LocalCluster]:
    with models.tool_model_server() as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv("OPENAI_BASE_URL", url)
        patch.setenv("OPENAI_API_KEY", "unused")
        patch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
        patch.setenv("CLUSTER__LLM__MODEL", "smollm")
        patch.setenv("SHOP_DIRECTORY", str(shop))
        app = "tests.support.apps.real_tools:app"
        with app_cluster(tmp_path_factory.mktemp("cluster"), app, workers=1) as running:
            yield running


class Customer:
    """A new user, who sends one message to an agent."""

    def __init__(self, cluster: LocalCluster, shop: Path, *, agent: str, message: str) -> None:
        self.name = unique_name(agent)
        self.hold = shop / f"{self.name}.hold"
        self._calls = shop / self.name
        self._calls.touch()
        self._threads = cluster.client().threads
        self.turn = self._threads.post(agent, message, user=self.name, thread="a")

    def tool_runs(self) -> list[str]:
        return self._calls.read_text().splitlines()

    def events(self, *types: str) -> list[records.ThreadEvent]:
        return [each for each in self._threads.read("a", user=self.name).events if each.type in types]

    def call_ids(self) -> list[str]:
        return [call.id for event in self.events("assistant") for call in event.tool_calls]

    def wait_for_question(self) -> None:
        wait_until(lambda: self.events("approval", "end"), f"{self.name} is asked", timeout_s=MODEL_WAIT_S)
        assert self.events("approval"), self.events("assistant", "end")

    def approve(self) -> None:
        [question] = self.events("approval")
        self._threads.answer("a", question.id, True, user=self.name)


def test_the_model_answers_with_a_tools_result(cluster: LocalCluster, shop: Path) -> None:
    """Only the tool knows the price."""
    customers = [Customer(cluster, shop, agent=each, message="Get the price of order 7.") for each in AGENTS]
    for each in customers:
        assert "43" in each.turn.result(MODEL_WAIT_S), each.name
        assert each.tool_runs() == ["get_price 7"], each.name
        assert [event.text for event in each.events("tool")] == ["43 euros"], each.name


def test_an_approved_call_survives_a_kill(cluster: LocalCluster, shop: Path) -> None:
    """The worker dies inside the approved tool. Only that tool runs again: neither user nor model is asked twice."""
    customers = [Customer(cluster, shop, agent=each, message="Refund order 12.") for each in AGENTS]
    for each in customers:
        each.wait_for_question()
        assert each.tool_runs() == [], each.name
    # The server draws these ids at random, so a repeated request would get others.
    call_ids = {each.name: each.call_ids() for each in customers}
    for each in customers:
        each.hold.touch()
        each.approve()
    wait_until(lambda: all(each.tool_runs() for each in customers), "every refund has begun")

    cluster.kill("w1")
    start_all(cluster)
    wait_until(lambda: all(len(each.tool_runs()) == 2 for each in customers), "every refund has begun again")
    for each in customers:
        each.hold.unlink()

    for each in customers:
        assert "refund" in each.turn.result(MODEL_WAIT_S).lower(), each.name
        assert each.tool_runs() == ["refund 12", "refund 12"], each.name
        assert len(each.events("approval")) == 1, each.name
        assert each.call_ids() == call_ids[each.name]
        assert [event.tool_call_id for event in each.events("tool")] == call_ids[each.name]
