"""Each feature of a turn on two workers, and then under faults. tests/unit/worker_agent has the features' rules."""

from __future__ import annotations

import asyncio
import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import aiohttp
import psutil
import pytest
from click.testing import CliRunner

from coordinator.api.records import TaskInfo
from coordinator.cli.main import cli, run
from coordinator.client import (
    ClusterClient,
    InvalidRequest,
    Refused,
    Retraction,
    TaskFailed,
    TaskFinished,
    WouldMissDeadline,
)
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.notices import DEFAULTS
from coordinator.local.daemons import program
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster, start_all, wait_for_instances
from tests.support.faults.freezing import frozen
from tests.support.gateway import gateway_address
from tests.support.handles import first_output, outcomes
from tests.support.owners import owner_of
from tests.support.problems import own_problems
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.behaviour


class Effects:
    """The side effects of one task."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.arguments: dict[str, Any] = {"path": str(path)}
        path.touch()

    def read(self) -> list[str]:
        return self._path.read_text().split()

    def wait_paused(self, times: int = 1) -> None:
        wait_until(lambda: self.read().count("paused") >= times, "the handler pauses")

    def resume(self) -> None:
        Path(f"{self._path}.go").touch()


@pytest.fixture
def effects(tmp_path: Path) -> Effects:
    return Effects(tmp_path / "effects")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        state = replace(config.state, user_bytes_max=4 << 20)
        return replace(config, state=state, tasks=replace(config.tasks, lease_s=4.0))

    directory = tmp_path_factory.mktemp("turns")
    with app_cluster(directory, "tests.support.apps.turns:app", change=change, stop_grace_s=0.5) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


# Logs


def history(client: ClusterClient, user: str) -> list[str]:
    return [json.loads(value) for page in client.state.pages(user, "history") for value in page.values]


def test_a_stored_list_becomes_a_log(client: ClusterClient, tmp_path: Path) -> None:
    client.state.put("old", "history", b'["a", "b", "c"]')
    with pytest.raises(InvalidRequest, match="holds a value"):
        client.state.tail("old", "history", 1)
    task = client.tasks.submit("talk", {"message": "d", "path": str(tmp_path / "calls")}, user="old")
    assert (task.result(WAIT_S), history(client, "old")) == (["b", "c"], list("abcdd"))
    with pytest.raises(InvalidRequest, match="holds a log"):
        client.state.get("old", "history")
    [found] = client.state.scan("old", prefix="history")
    assert found.is_log
    with pytest.raises(InvalidRequest, match="holds a log"):
        _ = found.value


@pytest.mark.full
def test_concurrent_tasks_lose_nothing_and_run_once(client: ClusterClient, tmp_path: Path) -> None:
    messages, calls = [f"m{number:02}" for number in range(40)], tmp_path / "calls"
    tasks = [client.tasks.submit("talk", {"message": each, "path": str(calls)}, user="busy") for each in messages]
    for task in tasks:
        task.result(WAIT_S)
    stored = history(client, "busy")
    assert (stored[::2], sorted(stored[::2])) == (stored[1::2], messages)
    assert sorted(Path(f"{calls}.runs").read_text().split()) == messages


@pytest.mark.full
def test_a_full_user_pays_once_and_recovers(client: ClusterClient, tmp_path: Path) -> None:
    """The user shows in the status. After a handler has trimmed the log, the failed task is redriven without a call."""
    message, calls = "x" * 100_000, tmp_path / "calls"
    client.state.append("full", "history", *[json.dumps(message).encode()] * 41)
    client.state.append("full", "history", json.dumps("x" * 90_000).encode())
    assert len(client.state.tail("full", "history", 99)) == 42
    with pytest.raises(Refused, match="user_bytes_max"):
        client.state.append("full", "history", message.encode())
    tasks = []
    for error in ("above the limit", "is full", "is full", "is full"):
        tasks.append(client.tasks.submit("talk", {"message": message, "path": str(calls)}, user="full"))
        with pytest.raises(TaskFailed, match=error):
            tasks[-1].result(WAIT_S)
    for error in ("above the limit", "is full"):  # Without a step, `quota.reserve` stops it.
        with pytest.raises(TaskFailed, match=error):
            client.tasks.submit("ask", {"message": message, "path": f"{calls}.ask"}, user="full").result(WAIT_S)
    assert Path(f"{calls}.ask").read_text() == "call\n"
    for waits in (False, True):  # Nothing can stop this call, but the task is not retried.
        arguments = {"message": message, "path": f"{calls}.{waits}", "waits": waits}
        with pytest.raises(TaskFailed, match="clusterctl state trim USER KEY --keep N"):
            client.tasks.submit("ask_directly", arguments, user="full").result(WAIT_S)
        assert Path(f"{calls}.{waits}").read_text() == "call\n"
    wait_until(lambda: "user 'full' has used 99%" in str(list(client.status().problems)), "the status names the user")
    assert client.tasks.submit("forget", {"keep": 2}, user="full").result(WAIT_S) == [42, 2, ["history"]]
    client.queues.redrive([tasks[0].id])
    tasks[0].result(WAIT_S)
    assert len(calls.read_text().splitlines()) == 1
    client.tasks.submit("talk", {"message": "hi", "path": str(calls)}, user="full").result(WAIT_S)
    wait_until(lambda: not own_problems(client), "the warning ends")


@pytest.mark.full
def test_the_commands_for_logs(cluster: LocalCluster) -> None:
    clusterctl(cluster, 'state append cid notes "a" "b" "c"')
    assert "not JSON" in clusterctl(cluster, "state append cid notes d", exit_code=2)
    assert "now has 2 entries" in clusterctl(cluster, "state trim cid notes --keep 2")
    shown = json.loads(clusterctl(cluster, "state log cid notes -n 1 -o json"))
    assert shown == {"key": "notes", "length": 2, "entries": [{"position": 2, "value": '"c"'}]}
    assert "2 of 2 entries" in clusterctl(cluster, "state log cid notes --from 0")
    assert "(log)" in clusterctl(cluster, "state scan cid")
    clusterctl(cluster, "users erase cid")
    assert "0 of 0 entries" in clusterctl(cluster, "state log cid notes")


# Steps and output


def stored(client: ClusterClient, user: str) -> dict[str, Any]:
    return {entry.key: json.loads(entry.value) for entry in client.state.scan(user)}


def test_a_swallowed_throttle_commits_nothing(client: ClusterClient, effects: Effects) -> None:
    """The task runs again without using up its only attempt."""
    assert client.tasks.submit("swallow", effects.arguments, user="throttled").result(WAIT_S) == "used"
    assert stored(client, "throttled") == {"outcomes": ["used"]}


def test_output_is_one_sequence_across_attempts(client: ClusterClient, effects: Effects) -> None:
    """A live reader sees the interrupted step retracted. A late reader gets all 900 KB and no retraction."""
    handle = client.tasks.submit("speak", effects.arguments)
    large = [f"{number:02}" * 15_000 for number in range(30)]
    with closing(handle.stream(WAIT_S)) as live:
        assert [next(live) for _ in range(3)] == ["start", "one", "two"]
        effects.resume()
        retraction, *rest = live
    assert isinstance(retraction, Retraction)
    assert (list(retraction.values), rest) == (["two"], ["two", *large])
    assert list(handle.stream(WAIT_S)) == ["start", "one", "two", *large]


@pytest.mark.parametrize(
    ("steps", "size_bytes"), [(60, 50_000), pytest.param(10_000, 10_000, marks=pytest.mark.campaign)]
)
def test_a_long_task_replays_all_its_steps(client: ClusterClient, steps: int, size_bytes: int) -> None:
    """No step runs twice, and the journal does not count towards the user's size."""
    user = f"long{steps}"
    handle = client.tasks.submit("long", {"steps": steps, "size_bytes": size_bytes}, user=user)
    assert handle.result(5 * WAIT_S) == steps * size_bytes
    assert [step.attempt for step in handle.steps()] == [1] * steps
    assert client.state.describe_user(user).keys == 1


def test_steps_and_logs_of_a_running_task_follow_a_split(
    cluster: LocalCluster, client: ClusterClient, effects: Effects, capsys: pytest.CaptureFixture[str]
) -> None:
    """The commands show them while it runs, and its commit reaches the new shard."""
    handle = client.tasks.submit("count", effects.arguments, user="split")
    wait_until(lambda: list(handle.logs()), "the log has a line")
    wait_until(lambda: client.shards.split(client.state.describe_user("split").shard_id), "the shard splits")
    assert run(["--config", str(cluster.config_path), "tasks", "show", handle.id]) == 0
    assert "first" in capsys.readouterr().out
    effects.resume()
    assert run(["--config", str(cluster.config_path), "tasks", "logs", handle.id, "--follow"]) == 0
    assert "before the pause" in capsys.readouterr().out
    assert (handle.result(WAIT_S), effects.read()) == (1, ["first", "paused", "second"])


# Outages and time limits


@pytest.mark.parametrize("command", ["chat", pytest.param("wait", marks=pytest.mark.full)])
def test_a_terminal_says_why_a_turn_waits(cluster: LocalCluster, tmp_path: Path, command: str) -> None:
    """It says so once, and then shows the result."""
    flag = tmp_path / "up"
    submit = ["tasks", "submit", "send_mail", "--wait", "--args", json.dumps({"message": str(flag)})]
    arguments = [*(["chat", "send_mail"] if command == "chat" else submit), "--user", command]
    with subprocess.Popen(
        [program("clusterctl"), "--config", cluster.config_path, *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdin
        assert process.stderr
        try:
            print(flag, file=process.stdin, flush=True)
            assert process.stderr.readline().endswith("up to an hour; cause: Outage: the mail server is down\n")
            wait_until(lambda: "waiting for a provider" in clusterctl(cluster, "tasks list"), "the list shows it")
        finally:
            flag.touch()
        assert process.communicate(timeout=WAIT_S) == ("sent\n", "")


def test_a_stream_tells_a_user_of_an_outage_without_its_cause(cluster: LocalCluster, tmp_path: Path) -> None:
    """The stream then goes on to the result."""
    token, flag = cluster.client().tokens.create("phone", user="ann"), tmp_path / "up"
    headers = {"Authorization": f"Bearer {token}", "Accept": "text/event-stream", "Content-Type": "application/json"}
    body = json.dumps({"message": str(flag)}).encode()
    url = f"http://{gateway_address(cluster, 'w1')}/v1/tasks/send_mail"
    with urlopen(Request(url, body, headers), timeout=WAIT_S) as stream:
        assert b"event: waiting\n" in stream
        reason = json.loads(stream.readline().removeprefix(b"data: "))["reason"]
        assert reason == DEFAULTS["provider"]
        flag.touch()
        assert b'"result": "sent"' in stream.read()


def test_a_tool_that_outlasts_the_timeout_is_started_once(cluster: LocalCluster) -> None:
    """The error names the step."""
    task = cluster.client().tasks.submit("hang").wait(WAIT_S)
    assert (task.state, len(task.attempts)) == ("failed", 1)
    assert "in step 'tool', which is not started again" in task.error


@pytest.mark.full
def test_a_slow_replay_gets_more_patience_after_a_pause(cluster: LocalCluster) -> None:
    """It then finishes by itself."""
    attempts = cluster.client().tasks.submit("dawdle").wait(WAIT_S).attempts
    assert [each.outcome for each in attempts] == ["outage", "paused", "succeeded"]


@pytest.mark.full
def test_the_limits_of_a_task_count_from_its_last_step(cluster: LocalCluster) -> None:
    """A step with its own timeout may take longer than the task's."""
    assert cluster.client().tasks.submit("steady").result(WAIT_S) == 4


# Waits


def test_a_waiter_lets_the_next_message_run(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """The first message waits for a signal, and the second polls in a thread."""
    tasks, command = cluster.client().tasks, ["--config", str(cluster.config_path), "tasks"]
    approve, poll, stop = (tasks.submit(name, user="waiter") for name in ("approve", "poll", "stop"))
    assert (stop.result(WAIT_S), poll.result(WAIT_S)) == (None, "stopped")
    wait_until(lambda: approve.get().wait.signals, "the task waits for a signal")
    assert run([*command, "show", approve.id]) == 0
    assert "it waits for signal 'approval' until" in capsys.readouterr().out
    assert run([*command, "signal", approve.id, "approval", '"yes"', "--idempotency-key", "k"]) == 0
    assert approve.result(WAIT_S) == ["yes", 1, True]
    assert ["asking" in line.text for line in approve.logs()] == [True]
    approve.signal("approval", "yes", idempotency_key="k")
    with pytest.raises(TaskFinished):
        approve.signal("approval")


@pytest.mark.full
def test_a_crash_during_a_wait_uses_no_attempt(cluster: LocalCluster) -> None:
    task = cluster.client().tasks.submit("wait_in_step")
    process_id = next(task.stream(WAIT_S))
    wait_until(lambda: task.get().wait.signals, "the task waits")
    psutil.Process(process_id).kill()
    wait_until(lambda: task.get().attempts[0].outcome, "the attempt has ended")
    task.signal("open", 1)
    assert task.result(WAIT_S) == 1


# Deadlines


@pytest.mark.full
def test_every_caller_is_refused_behind_a_long_line(cluster: LocalCluster) -> None:
    """The client, the command line, the gateway and a parent get the same error. Another user is served."""
    tasks = cluster.client().tasks
    tasks.submit("nap", {"seconds": 1}, user="hog").result(WAIT_S)
    tasks.submit_many([{"name": "nap", "arguments": {"seconds": 600}, "user": "hog"}] * 200)
    with pytest.raises(WouldMissDeadline, match="would probably miss its deadline"):
        tasks.submit("nap", {"seconds": 0}, user="hog", deadline_s=100)

    command = 'tasks submit nap --user hog --args {"seconds":0} --deadline 100 --wait'
    result = CliRunner().invoke(cli, ["--config", str(cluster.config_path), *command.split()])
    assert result.exit_code
    assert "would probably miss its deadline" in result.output

    url = f"http://{gateway_address(cluster, 'w1')}/v1/tasks/nap?user=hog&deadline_s=100"
    headers = {"Authorization": f"Bearer {cluster.client().tokens.create('web')}"}

    async def post() -> None:
        async with aiohttp.request("POST", url, json={"seconds": 0}, headers=headers) as response:
            body = await response.json()
            assert (response.status, body["code"], body["definite"]) == (429, "WouldMissDeadline", True)

    asyncio.run(post())
    assert tasks.submit("call_nap", user="hog", deadline_s=100).result(WAIT_S) == "refused"
    assert tasks.submit("call_nap", user="other", deadline_s=100).result(WAIT_S) == "done"
    shared = tasks.submit("need_nap", user="hog", deadline_s=100).wait(WAIT_S)
    assert (shared.state, len(shared.attempts)) == ("expired", 1)
    own = tasks.submit("need_nap", {"deadline_s": 1}, user="hog", deadline_s=1000, attempts_max=1).wait(WAIT_S)
    assert own.state == "failed"
    cluster.client().users.erase("hog")


@pytest.mark.full
def test_only_an_awaited_child_shares_the_deadline(cluster: LocalCluster) -> None:
    """A child that may outlive its parent keeps its own limit."""
    tasks = cluster.client().tasks
    parent = tasks.submit("family", user="cy", deadline_s=1000).wait(WAIT_S)
    children = [tasks.handle(each.id).get() for each in tasks.list(user="cy", name="nap").tasks]
    (shared,) = (each for each in children if each.has_deadline)
    assert (len(children), shared.arguments) == (3, '{"seconds":0.02}')
    assert abs(shared.expires_unix_ms - parent.expires_unix_ms) < 1000 * WAIT_S


# Faults


@pytest.fixture
def whole(cluster: LocalCluster) -> LocalCluster:
    """Return the cluster once it has recovered from the previous test."""
    start_all(cluster)
    return cluster


@pytest.mark.smoke("durable tasks and failover")
def test_conversations_survive_the_death_of_a_shard_worker(whole: LocalCluster, client: ClusterClient) -> None:
    """Every message is in its user's history exactly once and in order."""
    users, messages = [f"talker{n}" for n in range(10)], [str(n) for n in range(15)]
    victim = owner_of(client, users[0])
    handles: list[Any] = client.tasks.submit_many(
        [{"name": "chat", "arguments": {"message": text}, "user": user} for text in messages for user in users]
    )
    handles[20].result(WAIT_S)
    whole.kill(victim)
    for handle in handles:
        handle.result(WAIT_S)
    for user in users:
        assert list(map(json.loads, client.state.tail(user, "history", 99)))[::2] == messages


@pytest.mark.full
def test_a_worker_that_wakes_after_its_lease_commits_nothing(whole: LocalCluster, client: ClusterClient) -> None:
    """The other instance leaves a frozen owner and finishes its tasks. Each increment applies once."""
    users = [f"counter{n}" for n in range(150)]
    victim = whole.process(owner_of(client, users[-1])).process_id or 0
    handles: list[Any] = client.tasks.submit_many([{"name": "increment", "user": user} for user in users])
    handles[0].result(WAIT_S)
    with frozen(victim):
        assert {handle.result(WAIT_S) for handle in handles} == {1}
    wait_for_instances(whole)
    assert [entry.value for user in users for entry in client.state.scan(user)] == [b"1"] * len(users)


@pytest.mark.full
def test_a_stopping_worker_hands_back_its_tasks(whole: LocalCluster, client: ClusterClient, tmp_path: Path) -> None:
    """The task keeps its attempts and steps, and the shutdown hook runs."""
    handle = client.tasks.submit("wait_for", {"path": str(tmp_path / "go")}, attempts_max=1)
    process_id = first_output(handle)
    worker = handle.get().attempts[0].instance_id
    assert not whole.stop([worker])
    assert f"shutdown hook of {process_id}" in whole.process(worker).log.read_text()
    (tmp_path / "go").touch()
    assert handle.result(WAIT_S) == 1
    assert outcomes(handle) == ["released", "succeeded"]


@pytest.mark.full
def test_appends_apply_once_across_a_split_and_a_failover(
    whole: LocalCluster, client: ClusterClient, tmp_path: Path
) -> None:
    messages, path = [f"m{number:03}" for number in range(60)], str(tmp_path / "calls")
    tasks = [client.tasks.submit("talk", {"message": each, "path": path}, user="appender") for each in messages[:20]]
    parent = client.state.describe_user("appender").shard_id
    client.shards.split(parent)
    wait_until(lambda: client.state.describe_user("appender").shard_id != parent, "the shard is split")
    whole.wait_ready()
    tasks += [client.tasks.submit("talk", {"message": each, "path": path}, user="appender") for each in messages[20:]]
    shard_id = client.state.describe_user("appender").shard_id
    whole.kill(next(shard.primary for shard in client.shards.list().shards if shard.id == shard_id))
    for task in tasks:
        task.result(2 * WAIT_S)
    assert sorted(history(client, "appender")) == sorted(messages * 2)


def is_suspended(task: TaskInfo) -> bool:
    return task.state == "waiting" and bool(task.wait)


@pytest.mark.full
def test_suspended_tasks_survive_a_failover(whole: LocalCluster) -> None:
    """They outnumber the slots and outlast their time limits. A cycle among suspended tasks is still found."""
    client = whole.client()
    cycle = client.tasks.submit("await_delayed", user="cycle")
    parent = client.tasks.submit("parent", user="parent")
    waiters = [client.tasks.submit("approve", user=f"user{number}") for number in range(8)]
    wait_until(lambda: all(is_suspended(each.get()) for each in [parent, *waiters]), "the tasks are suspended")
    with pytest.raises(TaskFailed, match="WaitCycle"):
        cycle.result(WAIT_S)
    (child_id,) = parent.get().wait.children
    assert [json.loads(each.value) for each in client.state.scan("parent")] == [child_id]
    for worker in whole.worker_ids:
        whole.kill(worker)
    start_all(whole)
    for number, waiter in enumerate(waiters):
        waiter.signal("approval", number)
    client.tasks.handle(child_id).signal("open")
    assert [each.result(WAIT_S) for each in waiters] == [[number, 1, None] for number in range(8)]
    assert parent.result(WAIT_S) == [None, True]


@pytest.mark.full
def test_a_thawed_attempt_starts_no_further_step(whole: LocalCluster, client: ClusterClient, effects: Effects) -> None:
    """The worker and its handlers are frozen until the task has finished elsewhere. This test must be the last."""
    handle = client.tasks.submit("count", effects.arguments, user="frozen")
    effects.wait_paused()
    worker = psutil.Process(whole.process(handle.get().attempts[0].instance_id).process_id)
    with ExitStack() as stack:
        for process in (worker, *worker.children(recursive=True)):
            stack.enter_context(frozen(process.pid))
        effects.resume()
        assert handle.result(WAIT_S) == 1
    wait_for_instances(whole)
    assert not whole.stop()  # Waits for the old attempt to end.
    assert effects.read() == ["first", "paused", "paused", "second"]
