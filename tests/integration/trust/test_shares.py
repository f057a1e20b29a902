"""One user's large or bad input leaves the other users of a pool alone."""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from coordinator.apps.users.file import ExportWriter
from coordinator.client import ClusterClient, QueueFull, TaskFailed, TooManySchedules
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.client import TaskHandle
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterClient]:
    def change(config: ClusterConfig) -> ClusterConfig:
        tasks = replace(config.tasks, user_bytes_max=1 << 20, history_bytes_max=1 << 20)
        pools = (PoolSettings("small", waiting_max=20),)
        return replace(config, tasks=replace(tasks, pools=pools))

    directory = tmp_path_factory.mktemp("shares")
    with (
        app_cluster(directory, "tests.support.apps.shares:app", workers=1, change=change) as cluster,
    ):
        yield cluster.client()


def submit_when_there_is_room(client: ClusterClient, name: str, user: str, number: int = 0) -> TaskHandle:
    accepted = []

    def is_accepted() -> bool:
        with suppress(QueueFull):
            accepted.append(client.tasks.submit(name, {"number": number}, user=user))
        return bool(accepted)

    wait_until(is_accepted, f"{name} has room for {user}")
    return accepted[0]


@pytest.mark.behaviour
def test_a_user_with_a_full_share_is_refused(client: ClusterClient) -> None:
    """Another user is admitted."""
    arguments = {"rows": [], "text": "x" * 400_000}
    for _ in range(3):
        client.tasks.submit("process_id", arguments, user="hoarder", delay_s=600)
    with pytest.raises(QueueFull, match="user_bytes_max"):
        client.tasks.submit("process_id", arguments, user="hoarder")
    assert client.tasks.submit("process_id", arguments, user="ann").result(timeout_s=WAIT_S)


@pytest.mark.behaviour
def test_waiting_and_running_tasks_count_until_they_end(client: ClusterClient) -> None:
    """They are more than the pool has slots, so some are running and the others wait."""
    submit = partial(client.tasks.submit, "occupy", {"text": "x" * 70_000}, user="occupier", priority="P6")
    tasks = [submit() for _ in range(15)]
    wait_until(lambda: tasks[0].get().attempts, "the first has started")
    with pytest.raises(QueueFull, match="user_bytes_max"):
        submit()
    for task in reversed(tasks):
        task.cancel()
        task.wait(WAIT_S)
    submit().cancel()


@pytest.mark.behaviour
def test_arguments_with_very_many_items_are_decoded_in_another_process(client: ClusterClient) -> None:
    """The move does not use up an attempt."""
    shared = client.tasks.submit("process_id", {"rows": []}, user="ann").result(timeout_s=WAIT_S)
    large = client.tasks.submit("process_id", {"rows": [1] * 600_000}, user="bob", attempts_max=1)
    assert large.result(timeout_s=WAIT_S) != shared


@pytest.mark.behaviour
def test_state_with_very_many_items_is_decoded_in_another_process(client: ClusterClient) -> None:
    """The move repeats neither a step nor output, and does not use up an attempt."""
    client.state.put("cat", "rows", b"[" + b"1," * 599_999 + b"1]")
    handle = client.tasks.submit("read_rows", user="cat", attempts_max=1)
    first, rows, last = handle.result(timeout_s=WAIT_S)
    assert (rows, list(handle.stream(WAIT_S))) == (600_000, [first])
    assert first != last


@pytest.mark.behaviour
def test_the_error_of_a_batch_reaches_only_the_user_who_caused_it(client: ClusterClient) -> None:
    """The other item succeeds in its only attempt."""
    bad = client.tasks.submit("parse", {"text": "secret"}, user="bob", attempts_max=1)
    good = client.tasks.submit("parse", {"text": "7"}, user="ann", attempts_max=1)
    assert good.result(timeout_s=WAIT_S) == 7
    with pytest.raises(TaskFailed, match="secret"):
        bad.result(timeout_s=WAIT_S)


@pytest.mark.behaviour
def test_a_schedule_that_would_exceed_the_user_s_rate_is_refused(client: ClusterClient, tmp_path: Path) -> None:
    """A client, a handler and an import get the same error, and change nothing."""
    for name in "abc":
        client.schedules.create(name, "process_id", {"rows": []}, user="busy", cron="* 0 0 1 1 *")
    client.schedules.create("slow", "process_id", {"rows": []}, user="busy", cron="@yearly")
    for name in ("slow", "new"):
        with pytest.raises(TooManySchedules, match="240 times a minute"):
            client.schedules.create(name, "process_id", {"rows": []}, user="busy", every_s=1)
    with pytest.raises(TaskFailed, match="240 times a minute"):
        client.tasks.submit("plan", {"name": "new"}, user="busy").result(timeout_s=WAIT_S)
    writer = ExportWriter(tmp_path / "export", "busy")
    definition = {"task": "process_id", "timing": {"everyMs": 1000}}
    writer.write({"type": "schedule", "name": name, "definition": definition} for name in "wxyz")
    writer.finish()
    with pytest.raises(TooManySchedules):
        client.users.import_("busy", tmp_path / "export", replace=True)
    assert [each.every_s for each in client.schedules.list(user="busy")] == [None] * 4


@pytest.mark.behaviour
@pytest.mark.parametrize("pipeline", ["serial_stage", "delayed_stage"])
def test_one_user_s_stuck_items_leave_a_later_stage_open(client: ClusterClient, pipeline: str) -> None:
    """They are more than the stage's buffer holds."""
    stuck = [submit_when_there_is_room(client, pipeline, "stuck") for _ in range(6)]
    wait_until(
        lambda: all(re.search("user|next attempt", each.get().waiting_reason) for each in stuck), "all are held back"
    )
    for _ in range(6):
        assert submit_when_there_is_room(client, pipeline, "ann").result(timeout_s=WAIT_S) == 1
    for each in stuck:
        each.cancel()


@pytest.mark.behaviour
def test_pipelines_whose_buffers_form_a_cycle_finish(client: ClusterClient) -> None:
    """Two cross the same pools in opposite directions, and one calls itself."""
    crossing = [submit_when_there_is_room(client, name, f"u{n}") for n in range(4) for name in ("there", "back")]
    recursive = [submit_when_there_is_room(client, "recursive", f"u{n}", 1) for n in range(4)]
    assert [each.result(timeout_s=WAIT_S) for each in crossing + recursive] == [4] * 8 + [1] * 4


@pytest.mark.behaviour
def test_a_queue_that_is_full_of_first_stages_admits_later_ones(client: ClusterClient) -> None:
    """Otherwise back pressure would stop the only stage that can drain it."""
    outcomes = client.tasks.submit_many(
        {"name": "wide", "arguments": {"number": 0}, "user": f"u{n}"} for n in range(30)
    )
    assert {each.result(timeout_s=WAIT_S) for each in outcomes if isinstance(each, TaskHandle)} == {2}


def test_open_journals_stop_growing_and_other_users_go_on(client: ClusterClient) -> None:
    """Each journal is within its own limit, and all have started before their user is over the limit."""
    tasks = [client.tasks.submit("record", {"steps": 45, "waits": True}, user="writer") for _ in range(8)]
    wait_until(lambda: all("signal" in each.get().waiting_reason for each in tasks), "all journals are open")
    for each in tasks:
        each.signal("go")

    def is_stopped() -> bool:
        return any("its user's unfinished tasks" in attempt.error for each in tasks for attempt in each.get().attempts)

    wait_until(is_stopped, "the user's writes are refused")
    others = [client.tasks.submit("record", {"steps": 1}, user=f"u{number}") for number in range(16)]
    assert [each.result(timeout_s=WAIT_S) for each in others] == [1] * 16
    assert not any("history_bytes_max" in attempt.error for each in others for attempt in each.get().attempts)
    for each in tasks:
        each.cancel()
    assert {each.wait(timeout_s=WAIT_S).state for each in tasks} <= {"cancelled", "failed"}
