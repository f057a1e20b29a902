"""ctx.llm with a real cluster's checkpoints, quotas and metrics, and a scripted provider."""

from collections.abc import Iterator
from dataclasses import replace

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal

from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.servers.llm import TOKENS, Provider, failure
from tests.support.waiting import WAIT_S, wait_until

HI = {"request": {"messages": "hi"}}


@pytest.fixture(scope="module")
def portal() -> Iterator[BlockingPortal]:
    with start_blocking_portal() as started:
        yield started


@pytest.fixture(scope="module")
def provider(portal: BlockingPortal) -> Iterator[Provider]:
    with portal.wrap_async_context_manager(Provider().serving()) as serving:
        yield serving


@pytest.fixture(scope="module")
def client(provider: Provider, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterClient]:
    def configure(config: ClusterConfig) -> ClusterConfig:
        llm, monitoring = replace(config.llm, base_url=provider.url), replace(config.monitoring, interval_s=0.5)
        return replace(config, llm=llm, monitoring=monitoring)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CLUSTER__LLM__API_KEY", "sk-secret")
        with app_cluster(tmp_path_factory.mktemp("llm"), "tests.support.servers.llm:app", change=configure) as cluster:
            yield cluster.client()


def settled_tokens(client: ClusterClient, user: str) -> float:
    wait_until(lambda: not client.quotas.usage().open_reservations, "all reservations are settled")
    return client.quotas.usage(user).accounts[0].usage["tokens_per_day"]


def test_retried_task_is_charged_once_and_recorded_in_metrics(client: ClusterClient, provider: Provider) -> None:
    provider.requests.clear()
    assert client.tasks.submit("ask", {**HI, "failures": 2}, user="ann").result(WAIT_S)["text"] == "HI"
    assert (len(provider.requests), provider.authorization) == (1, "Bearer sk-secret")
    assert settled_tokens(client, "ann") == TOKENS
    names = ("gpt_tokens_per_min", "gpt_response_time", "gpt_thinking_time")
    wait_until(lambda: all(map(client.metrics.current("pool").get("gpt", {}).get, names)), "the metrics arrive")


def test_task_exceeding_its_quota_is_charged_once_per_call(client: ClusterClient) -> None:
    client.quotas.set("user", "bob", limits={"concurrency": 2})
    wait_until(lambda: client.quotas.usage("bob").accounts[0].limits.get("concurrency") == 2, "the limit applies")
    task = client.tasks.submit("ask_all", {"questions": list("abcde")}, user="bob", attempts_max=1)
    assert task.result(WAIT_S) == list("ABCDE")
    assert settled_tokens(client, "bob") == 5 * TOKENS


def test_a_429_pauses_the_whole_pool_and_uses_no_attempt(client: ClusterClient, provider: Provider) -> None:
    provider.script.append(failure(429, retry_after="2"))
    first = client.tasks.submit("ask", HI, user="cy", attempts_max=1)
    refused = wait_until(lambda: [each for each in first.get().attempts if "429" in each.error], "it is refused")[0]
    others = [client.tasks.submit("ask", HI, user=f"user{number}") for number in range(6)]
    assert {task.result(WAIT_S)["text"] for task in (first, *others)} == {"HI"}
    assert min(task.get().attempts[0].started_unix_ms for task in others) >= refused.started_unix_ms + 2_000
    assert settled_tokens(client, "cy") == TOKENS


def test_throttling_does_not_repeat_output(client: ClusterClient, provider: Provider, portal: BlockingPortal) -> None:
    portal.call(provider.is_open.clear)
    provider.script.append(failure(429, retry_after="0.1"))
    output = client.tasks.submit("announce_and_ask", user="di").stream(WAIT_S)
    assert next(output) == "asking"
    portal.call(provider.is_open.set)
    assert list(output) == ["H", "I"]
