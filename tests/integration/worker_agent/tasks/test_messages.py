"""Messages during a turn, and cancelled children, on a cluster whose handlers run on a stateless instance."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import requests
from click.testing import CliRunner

from coordinator.cli.main import cli
from coordinator.client import ClusterClient, Retraction, TaskFailed, mint_user_token
from coordinator.common.config.settings import ClusterConfig
from coordinator.dev.local_cluster import LocalCluster
from coordinator.features.tasks.client import TaskHandle
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        workers = replace(first, app=""), replace(second, stateless=True)
        placement = replace(config.placement, replicas=1)
        return replace(config, placement=placement, worker=replace(config.worker, app=""), workers=workers)

    with app_cluster(tmp_path_factory.mktemp("messages"), "tests.support.apps.messages:app", change=change) as running:
        yield running


class User:
    def __init__(self, client: ClusterClient, directory: Path) -> None:
        self.client, self.name, self.gate = client, unique_name("ann"), directory / "gate"

    def chat(self, text: str, on_busy: str = "", **arguments: Any) -> TaskHandle:
        return self.client.tasks.submit("chat", {"text": text, **arguments}, user=self.name, on_busy=on_busy)

    def queue(self, first: str, *others: str) -> list[TaskHandle]:
        """Queue messages behind another task, so that all are there when the first one starts. It holds at the gate."""
        start = self.gate.with_name("start")
        self.client.tasks.submit("pause", {"gate": str(start)}, user=self.name)
        handles = [self.chat(first, gate=str(self.gate)), *map(self.chat, others)]
        start.touch()
        return handles

    def history(self) -> Any:
        return next(json.loads(each.value) for each in self.client.state.scan(self.name))


@pytest.fixture
def user(cluster: LocalCluster, tmp_path: Path) -> User:
    return User(cluster.client(), tmp_path)


def first_output(handle: TaskHandle) -> Any:
    with closing(handle.stream(WAIT_S)) as stream:
        return next(stream)


def test_taken_messages_get_the_turns_outcome_after_a_restart(cluster: LocalCluster, user: User) -> None:
    """Their callers see its output as it happens, and `tasks show` names it."""
    taker, *taken = user.queue("a", "b", "c")
    assert first_output(taken[0]) == "abc"
    shown = CliRunner().invoke(cli, ["--config", str(cluster.config_path), "tasks", "show", taken[1].id]).output
    assert ["taken", "by", taker.id] in [line.split() for line in shown.splitlines()]
    later = user.chat("d")
    cluster.kill("w1")
    cluster.start(["w1"])
    user.gate.touch()
    assert [each.result(WAIT_S) for each in (taker, *taken, later)] == ["abc", "abc", "abc", "d"]
    assert (list(taken[1].stream(WAIT_S)), user.history()) == (["abc"], ["abc", "d"])


def test_messages_return_when_their_taker_fails(user: User) -> None:
    """The taker's output is retracted for them, and a redrive of the dead letter does not take them again."""
    taker, second, third = user.queue("!", "b", "c")
    stream = second.stream(WAIT_S)
    assert next(stream) == "!bc"
    user.gate.touch()
    assert list(stream) == [Retraction(["!bc"], [0]), "bc"]
    assert (third.result(WAIT_S), third.get().taker_id) == ("bc", second.id)
    user.client.queues.redrive([taker.id])
    with pytest.raises(TaskFailed):
        taker.result(WAIT_S)
    assert (first_output(taker), user.history()) == ("!", ["bc"])


def test_a_user_interrupts_a_turn_over_http(cluster: LocalCluster, user: User) -> None:
    """The turn starts again with both messages, and retracts its first answer."""
    turn = user.chat("a", gate=str(user.gate))
    stream = turn.stream(WAIT_S)
    assert next(stream) == "a"
    url = f"http://{gateway_address(cluster, 'w2')}/v1/tasks"
    token = mint_user_token(user.client.tokens.create(unique_name("site")), user.name)
    options: Any = {"headers": {"Authorization": f"Bearer {token}", "Connection": "close"}, "timeout": WAIT_S}
    message_id = requests.post(f"{url}/chat?on_busy=interrupt", json={"text": "b"}, **options).json()["id"]
    assert [next(stream), next(stream)] == [Retraction(["a"], [0]), "ab"]
    user.gate.touch()
    message = requests.get(f"{url}/{message_id}?wait_s=45", **options).json()
    assert (message["result"], message["taken_by"], list(stream)) == ("ab", turn.id, [])
    assert requests.post(f"{url}/leaf?on_busy=interrupt", json={"gate": ""}, **options).status_code == 400


def test_a_turn_that_takes_nothing_steps_aside(cluster: LocalCluster, user: User) -> None:
    """It continues after the message that interrupted it."""
    turn = user.chat("a", gate=str(user.gate), takes=False)
    first_output(turn)
    command = ["tasks", "submit", "chat", "--user", user.name, "--args", '{"text":"b"}', "--on-busy", "interrupt"]
    assert CliRunner().invoke(cli, ["--config", str(cluster.config_path), *command, "--wait"]).stdout == "b\n"
    user.gate.touch()
    assert (turn.result(WAIT_S), user.history()) == ("a", ["b", "a"])


def test_a_plain_handler_is_interrupted_at_its_next_call(user: User) -> None:
    """Its definition asks for that."""
    turn = user.client.tasks.submit("plain", {"text": "a"}, user=user.name)
    first_output(turn)
    message = user.client.tasks.submit("plain", {"text": "b"}, user=user.name)
    assert (turn.result(WAIT_S), message.result(WAIT_S)) == ("ab", "ab")


def test_a_cancelled_parents_descendants_have_ended_when_it_has(user: User) -> None:
    """They are running, delayed, in a pipeline, in another pool, or the child of a child that has succeeded."""
    tasks = user.client.tasks
    parent = tasks.submit("parent", {"gate": str(user.gate), "depth": 1}, user=user.name)
    detached, *attached = first_output(parent)
    detached_below, *attached_below = first_output(tasks.handle(attached[-1]))
    parent.cancel()
    assert parent.wait(WAIT_S).state == "cancelled"
    assert {tasks.handle(each).get().state for each in attached + attached_below} == {"cancelled"}
    user.gate.touch()
    assert [tasks.handle(each).result(WAIT_S) for each in (detached, detached_below)] == [None, None]


def test_messages_stay_taken_through_a_wait_and_share_a_cancellation(user: User) -> None:
    """The waiting turn holds up nobody, gets their signals, and cancels its child although it is suspended."""
    tasks = user.client.tasks
    tasks.submit("pause", {"gate": str(user.gate)}, user=user.name)
    taker, taken = (tasks.submit("approve", {"text": text}, user=user.name) for text in "ab")
    user.gate.touch()
    with closing(taken.stream(WAIT_S)) as stream:
        child = tasks.handle(next(stream))
        wait_until(lambda: "signal" in taker.get().waiting_reason, "the turn waits")
        assert tasks.submit("approve", {"text": "c"}, user=user.name).result(WAIT_S) == "c"
        taken.signal("first", True)
        assert next(stream) == "woken"
    wait_until(lambda: taker.get().wait.signals == ["second"], "the turn waits again")
    assert tasks.submit("approve", {"text": "d"}, user=user.name).result(WAIT_S) == "d"
    taker.cancel()
    assert {each.wait(WAIT_S).state for each in (taker, taken, child)} == {"cancelled"}
    assert user.history() == ["ab", "c", "d"]


def test_a_turn_that_is_suspended_for_a_child_is_interrupted(user: User) -> None:
    """It still holds its user's line. It steps aside, because starting again could submit a second child."""
    turn = user.client.tasks.submit("delegate", {"gate": str(user.gate)}, user=user.name)
    wait_until(lambda: (task := turn.get()).wait.children and task.state == "waiting", "it is suspended")
    assert user.client.tasks.submit("delegate", {"gate": ""}, user=user.name).result(WAIT_S) == 1
    user.gate.touch()
    assert turn.result(WAIT_S) == 1
