"""Resident programs on the stateless instances w3 and w4, which each have room for two."""

import shutil
from collections.abc import Iterator
from dataclasses import replace

import pytest
from anyio.from_thread import start_blocking_portal

from coordinator.client import ClusterClient, TaskFailed
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from coordinator.local.local_cluster import LocalCluster
from tests.integration.worker_agent.residents.observers import APP, Beacon, directory_of, tell
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.apps.residents import MEMORY_MB
from tests.support.cluster import unique_name
from tests.support.faults.freezing import frozen
from tests.support.handlers import handlers_of
from tests.support.owners import owner_of
from tests.support.servers.llm import TOKENS, Provider, failure
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.residents.connections import RESPONSE_BYTES_MAX

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture(scope="module")
def provider() -> Iterator[Provider]:
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(Provider().serving()) as serving:
        yield serving


@pytest.fixture(scope="module")
def beacon() -> Iterator[Beacon]:
    with Beacon.serving() as serving:
        yield serving


@pytest.fixture(scope="module")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, bubblewrap: None, provider: Provider, beacon: Beacon
) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        owners, instances = config.workers[:2], config.workers[2:]
        return replace(
            config,
            llm=replace(config.llm, base_url=provider.url),
            sandbox=replace(config.sandbox, allowed_hosts=(beacon.address,), residents_bytes_max=2 * MEMORY_MB << 20),
            workers=(*(replace(w, app="") for w in owners), *(replace(w, stateless=True) for w in instances)),
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CLUSTER__LLM__API_KEY", "sk-secret")
        with app_cluster(tmp_path_factory.mktemp("faults"), APP, workers=4, change=change) as running:
            yield running


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    cluster.wait_ready()
    wait_for_instances(cluster)
    return cluster.client()


@pytest.fixture
def user(client: ClusterClient) -> Iterator[str]:
    yield (name := unique_name("ann"))
    client.users.suspend(name)  # This stops its program.


def used_tokens(client: ClusterClient, user: str) -> float:
    return client.quotas.usage(user).accounts[0].usage.get("tokens_per_day", 0)


# Faults, deployments and limits


def test_model_calls_are_charged_once_and_a_turn_waits_out_an_outage(
    client: ClusterClient, provider: Provider, user: str
) -> None:
    provider.script += [failure(503, retry_after="0.1")]
    task = client.tasks.submit("tell", {"order": {"say": "one", "ask": "hi"}}, user=user, attempts_max=1)
    assert task.result(WAIT_S)["messages"] == ["one"]
    tell(client, user, ask_later=["between turns"])
    wait_until(lambda: len(provider.requests) == 3 and not client.quotas.usage().open_reservations, "three calls")
    assert used_tokens(client, user) == 2 * TOKENS


def test_a_turn_shows_the_model_calls_that_its_resident_made_for_it(client: ClusterClient, user: str) -> None:
    for question in ("one", "two"):
        turn = client.threads.post("consult", question, user=user, thread="a")
        turn.result(WAIT_S)
        calls = [step.model_call for step in turn.steps() if step.model_call]
        assert [call.prompt[-1].text for call in calls] == [question]
        end = client.threads.read("a", user=user).events[-1]
        assert end.usage.tokens == TOKENS
    assert used_tokens(client, user) == 2 * TOKENS


def test_an_exhausted_budget_stops_it_until_a_turn_comes(client: ClusterClient, user: str) -> None:
    """The user of a thread is told when the budget renews."""
    client.quotas.set("user", user, limits={"tokens_per_day": 10 * TOKENS})
    run = tell(client, user, say="one", ask_later=["hi"] * 20)["run"]
    wait_until(lambda: not directory_of(run), "the program is stopped")
    (task,) = client.tasks.list(user=user, name="notes").tasks
    wait_until(lambda: "throttled by a quota" in client.tasks.handle(task.id).get().waiting_reason, "it waits")
    assert TOKENS <= used_tokens(client, user) <= 11 * TOKENS
    with pytest.raises(TaskFailed, match="It renews on"):
        client.threads.post("consult", "hi", user=user, thread="a").result(WAIT_S)
    client.quotas.set("user", user, limits={"tokens_per_day": 1_000_000})
    assert tell(client, user, ask="hi")["messages"] == ["one"]


def test_suspension_puts_it_to_sleep_and_erasure_leaves_nothing(
    client: ClusterClient, beacon: Beacon, user: str
) -> None:
    first = beacon.start(client, user, say="one")
    client.users.suspend(user)
    wait_until(lambda: not directory_of(first["run"]), "the program sleeps")
    task = client.tasks.submit("tell", {"order": {"say": "two"}}, user=user)
    assert "suspended" in task.get().waiting_reason
    client.users.resume(user)
    second = task.result(WAIT_S)
    assert (second["messages"], second["later"]) == (["one", "two"], ["by itself"])
    directory = wait_until(lambda: directory_of(second["run"]), "its directory")
    client.users.erase(user)
    wait_until(lambda: not directory.parent.exists(), "its files are deleted")
    assert tell(client, user)["messages"] == []


def test_a_drain_puts_it_to_sleep_first(client: ClusterClient, beacon: Beacon) -> None:
    try:
        beacon.assert_sleeps_first(client, client.nodes.drain)
    finally:
        for each in ("w3", "w4"):
            client.nodes.undrain(each)


def test_a_graceful_restart_puts_it_to_sleep_first(
    cluster: LocalCluster, client: ClusterClient, beacon: Beacon
) -> None:
    beacon.assert_sleeps_first(client, cluster.restart)


def test_the_same_run_answers_after_its_owner_is_killed(
    cluster: LocalCluster, client: ClusterClient, user: str
) -> None:
    first = tell(client, user, say="one")
    task = client.tasks.submit("tell", {"order": {"say": "two", "pause_s": 0.5}}, user=user)
    next(iter(task.stream()))
    cluster.kill(owner := owner_of(client, user))
    assert task.result(WAIT_S)["run"] == first["run"]
    cluster.start([owner])
    last = tell(client, user)
    assert (last["run"], last["messages"]) == (first["run"], ["one", "two"])


def test_a_program_is_cut_off_while_only_its_worker_is_frozen(
    cluster: LocalCluster, client: ClusterClient, beacon: Beacon, user: str
) -> None:
    first = beacon.start(client, user, say="one")
    beacon.assert_fenced(client, user, first, frozen(cluster.process(first["holder"]).process_id or 0))


def test_a_vanished_directory_is_not_stored_as_a_deletion(client: ClusterClient, user: str) -> None:
    first = tell(client, user, say="one")
    directory = wait_until(lambda: directory_of(first["run"]), "its directory")
    shutil.rmtree(directory.parent)
    assert tell(client, user)["messages"] == ["one"]
    assert tell(client, user, say="two")["messages"] == ["one", "two"]


def test_a_crash_of_the_handler_process_loses_no_message(
    cluster: LocalCluster, client: ClusterClient, user: str
) -> None:
    first = tell(client, user, say="one")
    for child in handlers_of(cluster.process(first["holder"]).process_id):
        child.kill()
    wait_until(lambda: not directory_of(first["run"]), "its files are deleted")
    assert tell(client, user, say="two")["messages"] == ["one", "two"]


@pytest.mark.campaign
def test_a_hook_that_crashes_its_process_backs_off(client: ClusterClient, user: str) -> None:
    client.secrets.set("key", "crash the handler", user=user)
    with pytest.raises(TaskFailed, match=r"resident notes cannot run.*the handler process died"):
        tell(client, user)


# Turns. They come last, because they leave their programs running.


def test_a_program_stays_warm_and_its_turns_go_straight_to_it(client: ClusterClient) -> None:
    user = unique_name("ann")
    first = tell(client, user, say="one")
    task = client.tasks.submit("tell", {"order": {"say": "two"}}, user=user)
    second = task.result(timeout_s=WAIT_S)
    assert (second["run"], second["messages"]) == (first["run"], ["one", "two"])
    assert len(task.wait(WAIT_S).attempts) == 1
    assert tell(client, unique_name("bob"))["messages"] == []


def test_a_message_that_crashes_the_program_fails_alone(client: ClusterClient) -> None:
    tell(client, user := unique_name("ann"), say="one")
    with pytest.raises(TaskFailed, match="the connection to resident notes broke"):
        tell(client, user, say="poison", crash=True)
    with pytest.raises(TaskFailed, match=r"the connection to resident notes broke.* exceeded its memory_mb"):
        tell(client, user, say="large", allocate_mb=2 * MEMORY_MB, pause_s=WAIT_S)
    with pytest.raises(TaskFailed, match="exited with status 4"):
        tell(client, user, say="half", break_off=0.5)  # The reply looks complete.
    assert tell(client, user, say="two")["messages"] == ["one", "two"]


@pytest.mark.parametrize("status", [400, 503])
def test_an_error_of_the_program_is_not_blamed_on_a_provider(client: ClusterClient, user: str, status: int) -> None:
    """The program's path is that of OpenAI's API."""
    task = client.tasks.submit("tell", {"order": {"status": status}}, user=user, attempts_max=1)
    with pytest.raises(TaskFailed, match=f"HTTPStatusError.*{status}"):
        task.result(WAIT_S)


def test_turns_for_two_instances_in_one_task_group_both_finish(client: ClusterClient) -> None:
    task = client.tasks.submit("tell_in_group", {"text": "hello"}, user=(user := unique_name("ann")))
    task.result(timeout_s=WAIT_S)
    assert tell(client, user)["messages"] == ["hello"]
    other = client.tasks.submit("tell", {"order": {}, "resident": "other"}, user=user)
    assert other.result(WAIT_S)["messages"] == ["hello"]


def test_a_turn_that_is_cancelled_during_its_write_is_not_repeated(client: ClusterClient) -> None:
    task = client.tasks.submit("tell_and_cancel", {"text": "once"}, user=(user := unique_name("ann")))
    task.result(timeout_s=WAIT_S)
    assert "again" in str([each.error for each in task.get().attempts])
    assert tell(client, user)["messages"] == ["once"]


def test_a_program_that_answers_too_much_or_never_is_cut_off(client: ClusterClient) -> None:
    tasks, user = client.tasks, unique_name("ann")
    for order, bytes_max in (({"compress_mb": 20}, 1 << 20), ({"endless": True}, RESPONSE_BYTES_MAX)):
        assert tasks.submit("response_bytes", {"order": order}, user=user).result(WAIT_S) <= bytes_max
    with pytest.raises(TaskFailed, match="timed out"):
        tasks.submit("tell", {"order": {"say": "lost", "pause_s": WAIT_S}}, user=user, timeout_s=0.5).result(WAIT_S)
    assert tell(client, user, say="one")["messages"] == ["one"]


def test_more_users_than_fit_take_turns_in_memory(client: ClusterClient) -> None:
    users = [unique_name("user") for _ in range(7)]
    for count, text in enumerate("ab", 1):
        tasks = [client.tasks.submit("tell", {"order": {"say": text}}, user=user) for user in users]
        replies = [each.result(timeout_s=WAIT_S) for each in tasks]
        assert all(each["messages"] == list("ab")[:count] for each in replies)
    assert sum(len(each["starts"]) for each in replies) >= len(users) + 3


def test_a_program_that_cannot_start_backs_off_and_fails_its_turns(client: ClusterClient) -> None:
    user = unique_name("ann")
    client.secrets.set("key", "crash", user=user)
    for _ in range(2):
        with pytest.raises(TaskFailed, match=r"resident notes cannot run.*status 1.*cannot read my settings"):
            tell(client, user)
    (dead,) = [each for each in client.queues.dead().tasks if each.user == user and each.name == "notes"]
    assert len(dead.attempts) == 3


def test_only_an_owner_starts_a_resident(client: ClusterClient) -> None:
    with pytest.raises(InvalidRequest, match="notes is a resident program"):
        client.tasks.submit("notes", user="ann")
