"""On a real cluster, a budget lasts to its end, a program cannot go far beyond it, and the cached share is shown."""

import re
from collections.abc import Iterator
from dataclasses import replace

import pytest

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.formatting import percent
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.dashboard import Visitor
from tests.support.providers import openai_environment
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.testing import ModelReply, StandInModel

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture(scope="module")
def model() -> Iterator[StandInModel]:
    with StandInModel() as running:
        yield running


@pytest.fixture(scope="module")
def cluster(model: StandInModel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, monitoring=replace(config.monitoring, interval_s=0.5))

    with pytest.MonkeyPatch.context() as patch:
        for name, value in openai_environment(model).items():
            patch.setenv(name, value)
        directory = tmp_path_factory.mktemp("budgets")
        with app_cluster(directory, "tests.support.apps.budgets:app", workers=1, change=change) as running:
            yield running


def limit(client: ClusterClient, user: str, name: str, amount: float) -> None:
    client.quotas.set("user", user, limits={name: amount})
    wait_until(lambda: client.quotas.usage(user).accounts[0].limits.get(name) == amount, "the limit applies")


def is_throttled(client: ClusterClient, user: str, name: str, /, **arguments: str) -> bool:
    """Run a task until it succeeds or meets its budget, and return whether it has met it."""
    task = client.tasks.submit(name, arguments, user=user)
    wait_until(lambda: any(each.finished_unix_ms for each in task.get().attempts), "its first attempt ends")
    attempt = task.get().attempts[0]
    assert attempt.is_over_quota or not attempt.error
    if attempt.is_over_quota:
        task.cancel()
    return attempt.is_over_quota


def used(client: ClusterClient, user: str, name: str) -> float:
    wait_until(lambda: not client.quotas.usage().open_reservations, "all reservations are settled")
    return client.quotas.usage(user).accounts[0].usage[name]


def test_the_cached_share_is_shown(cluster: LocalCluster) -> None:
    """The second call reads the first one's prompt from the cache. It runs first, because the metric has no user."""
    client = cluster.client()
    for _ in range(2):
        task = client.tasks.submit("ask", {"client": "openai", "text": "A long story. " * 2_000}, user="cass")
        [attempt] = task.wait(WAIT_S).attempts
    share = attempt.cached_tokens / (attempt.tokens - attempt.output_tokens)
    assert share > 0.9
    shown = clusterctl(cluster, f"tasks show {task.id}")
    assert f"{percent(share)} of input cached" in shown
    assert f"input ({percent(share)} cached)" in shown

    used(client, "cass", "tokens_per_day")
    assert percent(share / 2) in clusterctl(cluster, "quota usage --user cass --since 1d")

    def metric() -> float | None:
        return client.metrics.current("pool").get("default", {}).get("gpt_cached_input_percent")

    wait_until(lambda: metric() == pytest.approx(100 * share / 2), "the metric arrives")
    with running_dashboard(cluster) as address:
        visitor = Visitor(f"http://{address}").sign_in(client.tokens.create("operator", role="operator"))
        assert re.search(rf"(?s)Cached input.{{0,80}}{percent(share)}", visitor.get(f"/tasks/{task.id}").text)
        assert percent(share / 2) in visitor.get("/users?by=spending").text


@pytest.mark.parametrize("through", ["ctx.llm", "openai", "proxy"])
@pytest.mark.parametrize(("name", "amount"), [("tokens_per_day", 4_000), ("usd_per_day", 0.05)])
def test_a_small_budget_is_used_to_its_end(
    cluster: LocalCluster, model: StandInModel, through: str, name: str, amount: float
) -> None:
    """The budget is less than one reservation, no reply is shortened, and only the last one overdraws it."""
    client = cluster.client()
    user = f"{through}-{name}"
    limit(client, user, name, amount)
    model.script.clear()
    model.script.extend([ModelReply("Fine.", input_tokens=500, output_tokens=1_000)] * 10)
    calls = 0
    while not is_throttled(client, user, "ask", client=through, text="hi"):
        calls += 1
    total = used(client, user, name)
    assert total - total / calls < amount <= total
    assert model.requests[-1].output_tokens_max == 32_768


def test_parallel_calls_of_a_program_overdraw_by_one_reply(cluster: LocalCluster, model: StandInModel) -> None:
    """With 4,096 tokens reserved for each, all eight would start, and use 240,000."""
    client = cluster.client()
    limit(client, "mallory", "tokens_per_day", 40_000)
    model.script.clear()
    model.script.extend([ModelReply("Long.", input_tokens=10, output_tokens=30_000)] * 8)
    assert is_throttled(client, "mallory", "flood")
    assert used(client, "mallory", "tokens_per_day") <= 40_000 + 32_768
