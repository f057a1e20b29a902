"""ctx.llm with a real cluster's checkpoints, quotas and metrics, and a scripted provider."""

import csv
import gzip
import json
from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from pathlib import Path

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal

from coordinator.client import ClusterClient, TaskFailed
from coordinator.common.config.sdk import PriceSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.servers.llm import STALLED_TOKENS, STALLED_WORDS, TOKENS, Provider, failure
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.behaviour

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
def cluster(provider: Provider, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def configure(config: ClusterConfig) -> ClusterConfig:
        llm = replace(config.llm, base_url=provider.url, prices=(PriceSettings("own", 1_000, 10_000),))
        return replace(config, llm=llm, monitoring=replace(config.monitoring, interval_s=0.5))

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CLUSTER__LLM__API_KEY", "sk-secret")
        patch.setenv("TEST_MODEL_URL", provider.url)
        directory = tmp_path_factory.mktemp("llm")
        with app_cluster(directory, "tests.support.servers.llm:app", workers=1, change=configure) as cluster:
            yield cluster


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def settled_tokens(client: ClusterClient, user: str) -> float:
    wait_until(lambda: not client.quotas.usage().open_reservations, "all reservations are settled")
    return client.quotas.usage(user).accounts[0].usage.get("tokens_per_day", 0)


@pytest.mark.smoke("model calls")
def test_retried_task_is_charged_once_and_recorded_in_metrics(client: ClusterClient, provider: Provider) -> None:
    provider.requests.clear()
    assert client.tasks.submit("ask", {**HI, "failures": 2}, user="ann").result(WAIT_S)["text"] == "HI"
    assert (len(provider.requests), provider.authorization) == (1, "Bearer sk-secret")
    assert settled_tokens(client, "ann") == TOKENS
    names = ("gpt_tokens_per_min", "gpt_response_time", "gpt_thinking_time")
    wait_until(lambda: all(map(client.metrics.current("pool").get("gpt", {}).get, names)), "the metrics arrive")


def test_a_confined_program_is_charged_through_the_proxy(client: ClusterClient, provider: Provider) -> None:
    provider.script.append(failure(429, retry_after="0.1"))
    assert client.tasks.submit("run_program", user="pat").result(WAIT_S) == "HI"
    assert (settled_tokens(client, "pat"), provider.authorization) == (TOKENS, "Bearer sk-secret")


@pytest.mark.full
def test_another_client_waits_out_an_outage_and_is_charged_once(client: ClusterClient, provider: Provider) -> None:
    provider.script += [failure(429, retry_after="0.1") for _ in range(3)]  # More than the client retries.
    task = client.tasks.submit("ask_openai", {"failures": 1}, user="ola")
    assert task.result(WAIT_S) == "HI"
    assert ["429" in each.error for each in task.get().attempts] == [False, False]
    assert settled_tokens(client, "ola") == TOKENS
    assert [(each.model, each.cost_usd) for each in client.quotas.history("model", user="ola")] == [("own", 0.15)]


def test_task_exceeding_its_quota_is_charged_once_per_call(client: ClusterClient) -> None:
    client.quotas.set("user", "bob", limits={"concurrency": 2})
    wait_until(lambda: client.quotas.usage("bob").accounts[0].limits.get("concurrency") == 2, "the limit applies")
    task = client.tasks.submit("ask_all", {"questions": list("abcde")}, user="bob", attempts_max=1)
    assert task.result(WAIT_S) == list("ABCDE")
    assert settled_tokens(client, "bob") == 5 * TOKENS


@pytest.mark.full
def test_an_outage_is_waited_out_and_a_refusal_is_sent_once(client: ClusterClient, provider: Provider) -> None:
    """The task waits as long as the provider asks, and then fails at once."""
    provider.requests.clear()
    provider.script += [failure(503, retry_after="2"), failure(400)]
    task = client.tasks.submit("ask", HI, user="cy")
    with pytest.raises(TaskFailed, match="HTTP 400"):
        task.result(WAIT_S)
    first, second = task.get().attempts
    assert second.started_unix_ms >= first.started_unix_ms + 2_000
    assert (len(provider.requests), settled_tokens(client, "cy")) == (2, 0)


@pytest.mark.full
def test_throttling_does_not_repeat_output(client: ClusterClient, provider: Provider, portal: BlockingPortal) -> None:
    portal.call(provider.is_open.clear)
    provider.script.append(failure(429, retry_after="0.1"))
    output = client.tasks.submit("announce_and_ask", user="di").stream(WAIT_S)
    assert next(output) == "asking"
    portal.call(provider.is_open.set)
    assert list(output) == ["H", "I"]


@pytest.mark.parametrize(
    ("name", "ending"),
    [
        ("stall", "cancel"),
        *(pytest.param("stall", each, marks=pytest.mark.full) for each in ("fail", "crash")),
        pytest.param("stall_blocking", "cancel", marks=pytest.mark.full),
    ],
)
def test_an_interrupted_stream_is_charged_what_it_used(client: ClusterClient, name: str, ending: str) -> None:
    user = f"{name}-{ending}"
    task = client.tasks.submit(name, {} if ending == "cancel" else {"then": ending}, user=user)
    assert "".join(STALLED_WORDS) in accumulate(task.stream(WAIT_S))
    if ending == "cancel":
        task.cancel()
    else:
        task.signal("now")
    assert task.wait(WAIT_S).attempts[0].tokens == settled_tokens(client, user) == STALLED_TOKENS
    (total,) = client.quotas.history(("task", "model"), user=user)
    assert (total.task, total.model, total.output_tokens, total.calls, total.estimated_calls) == (
        name,
        "own",
        4,
        1,
        1,
    )
    (call,) = (step.model_call for step in task.steps() if step.model_call)
    assert (call.prompt[0].text, bool(call.error)) == ("stall", True)
    assert call.usage.cost_usd == pytest.approx(total.cost_usd)


@pytest.mark.full
def test_cost_is_shown_exported_and_erased(cluster: LocalCluster, client: ClusterClient, tmp_path: Path) -> None:
    for model in ("nameless", "own"):
        task = client.tasks.submit("ask", {"request": {"messages": "hi", "model": model}, "failures": 1}, user="=a/b")
        task.result(WAIT_S)
    settled_tokens(client, "=a/b")
    shown = clusterctl(cluster, f"tasks show {task.id}")
    assert "chat own (call 1): 30 input and 12 output tokens, $0.15\n      user: hi\n      reply: HI\n" in shown
    assert ("42 tokens, cost $0.15" in shown, "ctx.llm" in shown) == (True, False)
    assert json.loads(clusterctl(cluster, f"tasks steps {task.id} -o json"))["model_call"]["reply"] == "HI"
    assert "$0.15 + unknown" in clusterctl(cluster, "quota usage --user =a/b --since 1d")
    assert "2, with 84 tokens, cost $0.15 + unknown" in clusterctl(cluster, "users show =a/b")
    text = clusterctl(cluster, "quota usage --by user --by model --user =a/b --since 1d --csv")
    rows = [(row["user"], row["model"], row["cost_usd"]) for row in csv.DictReader(text.splitlines())]
    assert rows == [("'=a/b", "own", "0.1500000000"), ("'=a/b", "nameless", "unknown")]

    client.users.export("=a/b", path := tmp_path / "user.gz")
    assert gzip.decompress(path.read_bytes()).count(b'"type": "usage"') == 2
    client.users.import_("copy", path)
    before = client.quotas.history("model")
    client.users.erase("=a/b")
    by_user = {total.user: total.calls for total in client.quotas.history("user")}
    assert (by_user["(erased)"], by_user.keys() & {"=a/b", "copy"}) == (2, set())
    assert (client.quotas.history("model"), client.users.show("=a/b").usage.calls) == (before, 0)


@pytest.mark.full
def test_a_budget_in_money_refuses_dear_and_unpriced_calls(client: ClusterClient, provider: Provider) -> None:
    client.quotas.set("user", "eve", limits={"usd_per_day": 0.001})
    wait_until(lambda: client.quotas.usage("eve").accounts[0].limits.get("usd_per_day") == 0.001, "the limit applies")
    provider.requests.clear()
    for model, message in (
        ("own", "usd_per_day of user 'eve' is 0.001, so 0.00"),
        ("nameless", "'nameless' is unknown"),
    ):
        with pytest.raises(TaskFailed, match=message):
            client.tasks.submit("ask", {"request": {"messages": "hi", "model": model}}, user="eve").result(WAIT_S)
    assert not provider.requests


@pytest.mark.full
def test_a_call_that_blocks_the_event_loop_is_charged_and_holds_the_next_task(client: ClusterClient) -> None:
    client.quotas.set("user", "max", limits={"tokens_per_day": 1})
    wait_until(lambda: client.quotas.usage("max").accounts[0].limits.get("tokens_per_day") == 1, "the limit applies")
    assert client.tasks.submit("block_loop", user="max").result(WAIT_S) == ["HI", "HI"]
    assert settled_tokens(client, "max") == 2 * TOKENS
    task = client.tasks.submit("block_loop", user="max")
    wait_until(lambda: any("tokens_per_day" in each.error for each in task.get().attempts), "it waits for the budget")
    task.cancel()


@pytest.mark.campaign
def test_the_stream_of_a_killed_worker_is_charged_what_it_used(
    cluster: LocalCluster, client: ClusterClient, provider: Provider
) -> None:
    task = client.tasks.submit("stall", user="kim")
    assert "".join(STALLED_WORDS) in accumulate(task.stream(WAIT_S))
    provider.script.append(failure(400))  # A lost machine uses no attempt, so this ends the task.
    cluster.kill(worker := task.get().attempts[0].instance_id)
    cluster.restart(worker)
    wait_for_instances(cluster)
    task.wait(WAIT_S)
    assert STALLED_TOKENS - 4 <= settled_tokens(client, "kim") <= STALLED_TOKENS
    assert [total.calls for total in client.quotas.history(user="kim")] == [1]
