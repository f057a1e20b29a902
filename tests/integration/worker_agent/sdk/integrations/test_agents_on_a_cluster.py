"""The agent frameworks on one real cluster: killed workers, output, quotas and storage."""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Any

import pytest
import requests

from coordinator.api.v1.state_pb2 import ScanRequest
from coordinator.client import ClusterClient, Retraction
from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.model.errors import TaskFailed
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, rehearse_test_app, wait_for_instances
from tests.support.apps.frameworks.threads import FRAMEWORKS, TURNS, outline
from tests.support.cluster import unique_name
from tests.support.gateway import gateway_address
from tests.support.servers.scripted_model import TOKENS, ScriptedModel, call, say, script
from tests.support.waiting import WAIT_S, wait_until

CHATS = ["pydantic_ai.chat", "openai_agents.chat"]

pytestmark = pytest.mark.full
both = pytest.mark.parametrize("chat", CHATS)


@pytest.fixture(scope="module")
def cluster(model: ScriptedModel, tmp_path_factory: pytest.TempPathFactory, bubblewrap: None) -> Iterator[LocalCluster]:
    """Run only one worker, because each takes seconds to import the frameworks."""
    directory, app = tmp_path_factory.mktemp("frameworks"), "tests.support.apps.frameworks.everything:app"
    sandbox = SandboxSettings(allowed_hosts=(model.environment["OPENAI_BASE_URL"].split("/")[2],))
    with app_cluster(directory, app, workers=1, change=lambda config: replace(config, sandbox=sandbox)) as running:
        yield running


@pytest.fixture
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def charged_tokens(client: ClusterClient, user: str) -> float:
    wait_until(lambda: not client.quotas.usage(user).open_reservations, "all reservations are settled")
    return client.quotas.usage(user).accounts[0].usage.get("tokens_per_day", 0)


def text_of(output: Iterable[Any]) -> str:
    """Return the text that a caller has after applying the retractions."""
    values: list[str] = []
    for each in output:
        if isinstance(each, Retraction):
            values = ["" if position in each.positions else value for position, value in enumerate(values)]
        else:
            values.append(each)
    return "".join(values)


@contextmanager
def third_tool(client: ClusterClient, model: ScriptedModel, chat: str, is_parallel: bool) -> Iterator[None]:
    """Hold a turn in its third tool. Afterwards, check that nothing finished was repeated."""
    job = unique_name("job")
    calls = [call("work", place=f"{job}/{place}") for place in ("twin", "twin", "third")]
    replies = [calls] if is_parallel else [[each] for each in calls]
    model.hold(f"{job}/third")
    task = client.tasks.submit(chat, {"message": script(job, *replies, "all three done")}, user=job)
    wait_until(lambda: sum("work" in step.name for step in task.steps()) == 2, "two tools have finished")
    model.wait_held(f"{job}/third")
    yield
    assert "".join(task.stream(WAIT_S)) == "all three done"
    model_calls = {f"model/{turn}": 1 for turn in range(len(replies) + 1)}
    assert model.visits(job) == {"twin": 2, "third": 2, **model_calls}
    assert client.tasks.submit(chat, {"message": "more"}, user=job).result(WAIT_S)["text"] == "2: more"


@contextmanager
def third_tool_of_graph(client: ClusterClient, model: ScriptedModel, name: str, is_parallel: bool) -> Iterator[None]:
    """Do the same for LangGraph, whose tools also give output."""
    job = unique_name("job")
    calls = [call("work", place=f"{job}/{number}") for number in "123"]
    message = script(job, *([calls] if is_parallel else [[each] for each in calls]), "all is done")
    model.hold(f"{job}/3")
    task = client.tasks.submit(name, {"message": message}, user=job)
    model.wait_held(f"{job}/3")
    wait_until(lambda: sum(step.name.startswith("tool ") for step in task.steps()) == 2, "two tool calls are recorded")
    yield
    whole = task.result(timeout_s=2 * WAIT_S)
    assert sorted(whole) == sorted("<1><2><3>all is done")
    assert "".join(each for each in task.stream() if not isinstance(each, Retraction)) == whole
    assert {place: count for place, count in model.visits(job).items() if count != 1} == {"3": 2}
    assert client.tasks.submit("langgraph_invoke", {"message": "hi"}, user=job).result(timeout_s=WAIT_S) == ["2: hi"]


@contextmanager
def streamed_reply(client: ClusterClient, model: ScriptedModel, chat: str) -> Iterator[None]:
    """Hold a reply in the middle. Afterwards, check that its first half was retracted."""
    job = unique_name("job")
    model.hold(f"{job}/model/1")
    message = script(job, [call("work", place=f"{job}/work")], "a b c d e f")
    stream = client.tasks.submit(chat, {"message": message}, user=job).stream()
    first = next(stream)
    model.wait_held(f"{job}/model/1")
    yield
    output = [first, *stream]
    assert sum(isinstance(each, Retraction) for each in output) == 1
    assert text_of(output) == "a b c d e f"
    assert model.visits(job) == {"model/0": 1, "work": 1, "model/1": 2}


@contextmanager
def turn_of_thread(client: ClusterClient, model: ScriptedModel, name: str) -> Iterator[None]:
    """Hold a turn in its second message. Afterwards, approve its call, and check the transcript and the history."""
    job = unique_name("job")
    replies = [say("one two"), call("work", place=f"{job}/work")], [say("a b c d e f"), call("pay", place=f"{job}/pay")]
    model.hold(f"{job}/model/1")
    turn = client.threads.post(name, script(job, *replies, "paid"), user=job, thread="a")
    model.wait_held(f"{job}/model/1")
    wait_until(lambda: "a " in turn.stream(WAIT_S), "the second message has begun")
    yield
    wait_until(lambda: client.threads.read("a", user=job).approvals, "it asks")
    turn.signal(client.threads.read("a", user=job).approvals[0].signal, True)
    turn.result(WAIT_S)
    assert outline(client.threads.read("a", user=job).events) == [
        *("assistant one two work", "tool worked", "assistant a b c d e f pay"),
        *("approval pay", "answer true", "tool worked", "assistant paid", "end succeeded"),
    ]
    assert {place: count for place, count in model.visits(job).items() if count != 1} == {"model/1": 2}
    assert client.threads.post(name, "more", user=job, thread="a").result(WAIT_S) == "2: more"


@contextmanager
def approved_tool(client: ClusterClient, model: ScriptedModel, chat: str) -> Iterator[None]:
    """Hold a turn in an approved tool. Afterwards, check that it has not started again."""
    job = unique_name("job")
    model.hold(f"{job}/pay")
    task = client.tasks.submit(chat, {"message": script(job, [call("pay", place=f"{job}/pay")], "done")}, user=job)
    task.signal(next(task.stream(WAIT_S))["signal"], True)
    model.wait_held(f"{job}/pay")
    yield
    assert task.result(2 * WAIT_S)["text"] == "done"
    assert model.visits(job) == {"model/0": 1, "pay": 1, "model/1": 1}


@contextmanager
def between_commands(client: ClusterClient, model: ScriptedModel, name: str, is_delegated: bool) -> Iterator[None]:
    """Hold a deep agent between two commands. Afterwards, check its files, and that the first was not repeated."""
    job, url = unique_name("job"), model.environment["OPENAI_BASE_URL"]

    def execute(word: str, then: str = "") -> list[dict[str, Any]]:
        """The model server counts the command's visit even if its files are lost."""
        visit = f"""curl -fs --noproxy '' {url}/visit -d '{{"place": "{job}/{word}"}}'"""
        return [call("execute", command=f"{visit}; echo {word} >> log; {then}")]

    write = [call("write_file", file_path="/workspace/log", content="zero\n")]
    message = script(job, write, execute("one"), execute("two", "cat log"), "done")
    if is_delegated:
        delegate = [call("task", description=message, subagent_type="general-purpose")]
        message = script(f"{job}-outer", delegate, [call("execute", command="cat log")], "done")
    model.hold(f"{job}/model/2")
    task = client.tasks.submit(name, {"message": message}, user=job)
    model.wait_held(f"{job}/model/2")
    yield
    assert task.result(2 * WAIT_S)[-1].startswith("zero\none\ntwo\n")
    assert model.visits(job) == {"one": 1, "two": 1, "model/0": 1, "model/1": 1, "model/2": 2, "model/3": 1}


@pytest.mark.behaviour
def test_a_kill_repeats_nothing_finished(cluster: LocalCluster, client: ClusterClient, model: ScriptedModel) -> None:
    """All cases share one kill, because a new worker takes long to import the frameworks."""
    with ExitStack() as cases:
        for chat in CHATS:
            cases.enter_context(third_tool(client, model, chat, is_parallel=False))
            cases.enter_context(third_tool(client, model, chat, is_parallel=True))
            cases.enter_context(streamed_reply(client, model, chat))
            cases.enter_context(approved_tool(client, model, chat))
        cases.enter_context(third_tool_of_graph(client, model, "langgraph_stream", is_parallel=False))
        cases.enter_context(third_tool_of_graph(client, model, "langgraph_blocking", is_parallel=True))
        for name in TURNS:
            cases.enter_context(turn_of_thread(client, model, name))
        for name, is_delegated in ("chat", False), ("plain_chat", False), ("chat", True):
            cases.enter_context(between_commands(client, model, name, is_delegated))
        cluster.kill("w1")
        cluster.start(["w1"])
        cluster.wait_ready()
        wait_for_instances(cluster)


def test_a_rehearsal_of_the_same_code_continues_every_turn(
    cluster: LocalCluster, client: ClusterClient, model: ScriptedModel
) -> None:
    """Of each framework, one turn waits for an approval, and one is in a tool. No model or tool is called again."""
    jobs, tasks = [], []
    for name in (*TURNS, *CHATS, "langgraph_invoke", "langgraph_blocking"):
        for last_tool in ("pay", "work"):
            job = unique_name("job")
            message = script(job, [call("work", place=f"{job}/first")], [call(last_tool, place=f"{job}/last")], "done")
            model.hold(f"{job}/last")
            if name in TURNS:
                task = client.threads.post(name, message, user=job, thread="a")
            else:
                task = client.tasks.submit(name, {"message": message}, user=job)
            if last_tool == "pay":
                wait_until(lambda: task.get().wait.signals, "it asks")  # noqa: B023
            else:
                model.wait_held(f"{job}/last")
            jobs.append(job)
            tasks.append(task)
    visits = [model.visits(job) for job in jobs]

    report = rehearse_test_app(cluster)

    assert report["would_continue"] == report["tried"] >= len(tasks), report
    assert [model.visits(job) for job in jobs] == visits
    # Cancelling a blocking tool that is held would have the handler process replaced, in the middle of a later test.
    for job, task in zip(jobs, tasks, strict=True):
        if task.get().wait.signals:
            task.cancel()
        else:
            model.release(f"{job}/last")
            task.result(WAIT_S)


@pytest.mark.behaviour
@both
def test_a_replayed_turn_is_charged_once(client: ClusterClient, model: ScriptedModel, chat: str) -> None:
    job = unique_name("job")
    message = script(job, [call("work", place=f"{job}/busy")], [call("pay", place=f"{job}/pay")], "paid")
    task = client.tasks.submit(chat, {"message": message}, user=job)
    request = next(stream := task.stream(WAIT_S))
    assert client.tasks.submit(chat, {"message": "meanwhile"}, user=job).result(WAIT_S)["text"] == "2: meanwhile"
    wait_until(lambda: task.get().attempts[-1].finished_unix_ms, "the task has left memory")
    task.signal(request["signal"])
    assert list(stream) == ["paid"]
    attempts = task.get().attempts
    assert len(attempts) == 3
    assert model.visits(job) == {"model/0": 1, "busy": 2, "model/1": 1, "pay": 1, "model/2": 1}, attempts
    assert charged_tokens(client, job) == 4 * TOKENS


@pytest.mark.behaviour
@both
def test_a_turn_outlasts_an_outage_and_a_cancellation(client: ClusterClient, model: ScriptedModel, chat: str) -> None:
    """After a 503, the turn goes on by itself. After the Stop button, the next prompt has its request and its tool."""
    job = unique_name("job")
    model.fail(f"{job}/model/0", 503)
    model.hold(f"{job}/model/1")
    message = script(job, [call("work", place=f"{job}/refund")], "a b c d e f")
    task = client.tasks.submit(chat, {"message": message}, user=job)
    model.wait_held(f"{job}/model/1")
    task.cancel()
    assert client.tasks.submit(chat, {"message": "more"}, user=job).result(WAIT_S)["text"] == "2: more"
    assert str(model.requests[-1]).count(f"worked at {job}/refund") == 1


def converse(client: ClusterClient, name: str, user: str, *messages: str) -> list[str]:
    """Return the outline of a thread after some turns, which may fail."""
    for message in messages:
        with suppress(TaskFailed):
            client.threads.post(name, message, user=user, thread="a").result(WAIT_S)
    return outline(client.threads.read("a", user=user).events)


def test_a_thread_goes_on_after_text_before_a_streamed_call(client: ClusterClient, job: str) -> None:
    message = script(job, [say("let me see"), call("work", place=f"{job}/work")])
    assert converse(client, "pydantic_ai.run_stream", job, message, "more") == [
        *("assistant let me see work", "tool worked", "end succeeded"),
        *("assistant 2: more", "end succeeded"),
    ]


def test_a_blocked_reply_is_neither_shown_nor_found(client: ClusterClient, job: str) -> None:
    message = script(job, "the SECRET is out").replace("SECRET", r"\u0053ECRET")  # Only the reply has the word.
    assert converse(client, "openai_agents.guarded", job, message) == ["assistant Sorry.", "end succeeded"]
    assert not client.threads.search("SECRET", user=job).matches


def test_a_thread_goes_on_after_a_stopped_question_and_a_rejected_value(client: ClusterClient, job: str) -> None:
    lines = converse(client, "langgraph.tweet", job, "hi", "stop", "hi", "far too long a tweet", "hi", "short")
    assert [each for each in lines if each != "end succeeded"] == [
        *("assistant Tweet?", "assistant Stopped.", "assistant Tweet?", "end failed"),
        *("assistant Tweet?", "assistant Posted short."),
    ]


def stored_bytes(client: ClusterClient, user: str) -> tuple[int, int]:
    """Return the size of a user's state, and that of the journals."""
    request, journals = ScanRequest(user=user, include_hidden=True, limit=1000), 0
    while True:
        page = client.internal.send_state(request)
        journals += sum(item.ByteSize() for item in page.items)
        if not page.next_key:
            return client.state.describe_user(user).bytes, journals
        request.from_key = page.next_key


@pytest.mark.campaign
@pytest.mark.timeout(20 * WAIT_S)
@both
@pytest.mark.parametrize("has_approval", [False, True], ids=["plain", "approval"])
def test_storage_is_proportional_to_the_turns(
    client: ClusterClient, model: ScriptedModel, chat: str, has_approval: bool
) -> None:
    user, sizes = unique_name("ann"), []
    message = script(user, [call("pay", place=user)], "paid") if has_approval else "Hello, how are you today?"
    for _ in range(2):
        for _ in range(100):
            task = client.tasks.submit(chat, {"message": message}, user=user)
            for event in task.stream(WAIT_S):
                if isinstance(event, dict):
                    task.signal(event["signal"])
            model.requests.clear()
        sizes.append(stored_bytes(client, user))
    print(f"\n{chat}: bytes of state and of journals after 100 and 200 turns: {sizes}")  # noqa: T201
    assert all(1.9 < second / first < 2.1 for first, second in zip(*sizes, strict=True))


@pytest.mark.parametrize("is_moved", [False, pytest.param(True, marks=pytest.mark.campaign)])
def test_a_graph_gets_five_approvals_out_of_five(cluster: LocalCluster, model: ScriptedModel, is_moved: bool) -> None:
    """If `is_moved`, the task's worker is killed right after each question."""
    client, job = cluster.client(), unique_name("job")
    message = script(job, *([call("pay", place=f"{job}/{number}")] for number in range(5)), "paid")
    task, asked = client.tasks.submit("langgraph_invoke", {"message": message}, user=job), []
    for request in task.stream():
        asked.append(request["interrupt"]["pay"])
        if is_moved:
            cluster.kill(worker := task.get().attempts[-1].instance_id)
            cluster.start([worker])
            cluster.wait_ready()
        task.signal(request["signal"], True)
    assert asked == [f"{job}/{number}" for number in range(5)]
    assert task.result(timeout_s=WAIT_S) == [*(f"{place}: True" for place in asked), "paid"]
    assert set(model.visits(job).values()) == {1}


@pytest.mark.behaviour
def test_concurrent_graphs_and_a_large_message_lose_no_history(cluster: LocalCluster) -> None:
    tasks, user = cluster.client().tasks, unique_name("ann")
    turns = [tasks.submit("langgraph_unordered", {"message": "hi"}, user=user) for _ in range(3)]
    assert sorted(each.result(timeout_s=WAIT_S) for each in turns) == ["1: hi", "2: hi", "3: hi"]
    for number, message in enumerate([random.Random(0).randbytes(600_000).hex(), "hi"], 4):
        reply = tasks.submit("langgraph_unordered", {"message": message}, user=user).result(timeout_s=WAIT_S)
        assert reply == f"{number}: {message}"


@pytest.mark.campaign
def test_200_turns_of_a_graph_take_twice_the_storage_of_100(cluster: LocalCluster) -> None:
    client, user, words, sizes = cluster.client(), unique_name("ann"), random.Random(0), []
    for number in range(1, 201):
        message = words.randbytes(100).hex()
        task = client.tasks.submit("langgraph_invoke", {"message": message}, user=user)
        assert task.result(timeout_s=WAIT_S) == [f"{number}: {message}"]
        if number % 100 == 0:
            sizes.append((summary := client.users.show(user)).state_bytes + summary.blob_bytes)
    print(f"bytes after 100 and 200 turns: {sizes}")  # noqa: T201
    assert sizes[1] < 2.4 * sizes[0]


def post_as(cluster: LocalCluster, user: str, path: str, body: dict[str, Any]) -> requests.Response:
    token = cluster.client().tokens.create(unique_name("token"), user=user)
    headers = {"Authorization": f"Bearer {token}", "Connection": "close"}
    return requests.post(f"http://{gateway_address(cluster, 'w1')}{path}", json=body, headers=headers, timeout=WAIT_S)


@pytest.mark.parametrize("task", [*(f"{each}.turn" for each in FRAMEWORKS), "pydantic_ai.explicit"])
def test_a_chat_client_needs_no_thread(cluster: LocalCluster, task: str, job: str) -> None:
    """The model counts the user's messages. The second request is a Regenerate."""
    messages = [
        {"role": "user", "content": "hi"},
        {"role": "assistant", "content": "1: hi"},
        {"role": "user", "content": "more"},
    ]
    for _ in range(2):
        reply = post_as(cluster, job, "/v1/chat/completions", {"model": task, "messages": messages}).json()
        assert reply["choices"][0]["message"]["content"] == "2: more"


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_page_runs_its_own_tools(cluster: LocalCluster, model: ScriptedModel, framework: str, job: str) -> None:
    path = f"/v1/ag-ui/{framework}.page"
    prompt = script(job, [call("paint", place="wall"), call("paint", place="door")], "finished")
    messages = [{"id": "m", "role": "user", "content": prompt}]
    body = {"threadId": "a", "runId": "r", "messages": messages, "tools": [{"name": "paint", "description": ""}]}
    assert "pendingToolCallIds" in post_as(cluster, job, path, body).text

    calls = cluster.client().threads.read("a", user=job).events[1].tool_calls
    messages += [{"id": f"r{each.id}", "role": "tool", "toolCallId": each.id, "content": "painted"} for each in calls]
    assert "RUN_FINISHED" in post_as(cluster, job, path, body).text
    lines = outline(cluster.client().threads.read("a", user=job).events)
    assert lines.count("tool painted") == 2
    assert lines[-2:] == ["assistant finished", "end succeeded"]
