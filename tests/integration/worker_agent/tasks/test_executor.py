"""Handlers on real workers: their effects, and what happens when they block, leak or crash."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from opentelemetry.sdk.trace import TracerProvider

from coordinator.client import ClusterClient
from coordinator.common.model.errors import InvalidArguments
from coordinator.common.runtime.processes import is_alive
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.cluster import Cluster
from tests.support.faults.freezing import freeze
from tests.support.handles import first_output, outcomes
from tests.support.owners import owner_of
from tests.support.waiting import WAIT_S, wait_until
from worker_agent.tasks.executor.processes.monitor import BLOCKED_S_MAX

pytestmark = pytest.mark.behaviour

MEMORY_BYTES_MAX = 400 << 20
"""A process briefly needs over 200 MiB to encode and refuse the result that is too large."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("cluster")
    (directory / "both.py").write_text(
        "from worker_agent.examples import agent\nfrom tests.support.apps.sdk import app\n"
        "app.handlers['chat'] = agent.app.handlers['chat']"
    )
    with app_cluster(directory, "both:app", workers=1, handler_memory_bytes_max=MEMORY_BYTES_MAX) as running:
        yield running
        assert not running.stop()
        assert "Z ERROR " not in running.process("w1").log.read_text()


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


def log_of(handle: TaskHandle, attempt: int = 1) -> str:
    handle.wait(WAIT_S)
    return "".join(f"{line.text}\n" for line in handle.logs() if line.attempt == attempt)


def wait_gone(*processes: psutil.Process) -> None:
    wait_until(lambda: not any(map(is_alive, processes)), "the processes exit")


def test_the_example_agent(client: ClusterClient) -> None:
    """The agent streams, stores only its history, and has its arguments checked at submission."""
    task = client.tasks.submit("chat", {"message": "x"}, user="ann")
    assert list(task.stream(WAIT_S)) == ["Message 1: you said 'x'."]
    assert [entry.key for entry in client.state.scan("ann")] == ["history"]
    assert list(map(json.loads, client.state.tail("ann", "history", 9))) == ["x", task.result(WAIT_S)]
    with pytest.raises(InvalidArguments):
        client.tasks.submit("chat", {"message": 1}, user="ann")


def test_a_failed_attempt_keeps_its_log_and_changes_nothing(client: ClusterClient) -> None:
    """The retry sees the original state."""
    handle = client.tasks.submit("increment", {"fail_first": True}, user="retried")
    assert handle.result(WAIT_S) == 1
    failed = handle.get().attempts[0]
    assert failed.error == "RetryAfter: not yet"
    assert re.match(r"INFO task: counted to 1\nTraceback.*sdk.py", log_of(handle), re.DOTALL)


def test_concurrent_writers_lose_no_update_and_no_attempt(client: ClusterClient) -> None:
    """A write conflict runs the task again at no cost."""
    handles: list[Any] = client.tasks.submit_many([{"name": "increment", "user": "busy", "attempts_max": 1}] * 8)
    assert sorted(handle.result(WAIT_S) for handle in handles) == list(range(1, 9))


def test_concurrent_transactions_lose_no_update(client: ClusterClient) -> None:
    """Each reads a value, a log and a list of keys, and only its function runs again."""
    handles: list[Any] = client.tasks.submit_many([{"name": "number", "user": "numbered"}] * 8)
    assert sorted(handle.result(WAIT_S) for handle in handles) == [[each] * 3 for each in range(8)]
    assert all(len(handle.get().attempts) == 1 for handle in handles)


@pytest.mark.full
def test_transactions_lose_no_update_when_their_owner_is_killed(tmp_path: Path) -> None:
    """The replica takes over while most of them are still under way."""
    with app_cluster(tmp_path, "tests.support.apps.sdk:app", workers=3) as cluster:
        client = cluster.client()
        owner = owner_of(client, "ann")
        handles: list[Any] = client.tasks.submit_many([{"name": "number", "user": "ann"}] * 100)
        wait_until(lambda: client.state.get("ann", "next"), "a transaction is stored")
        cluster.kill(owner)
        assert sorted(handle.result(WAIT_S) for handle in handles) == [[each] * 3 for each in range(100)]
        assert any(len(handle.get().attempts) > 1 for handle in handles)


def test_a_finished_step_does_not_overwrite_a_newer_value(client: ClusterClient) -> None:
    """The step cannot run again with the new value, so its task fails."""
    handle = client.tasks.submit("add_in_a_step", user="overtaken")
    handle.wait(WAIT_S)
    assert "StaleRead" in handle.get().error
    assert "ctx.transaction" in handle.get().error
    assert client.tasks.submit("increment", user="overtaken").result(WAIT_S) == 2


@pytest.mark.parametrize("line_chars", [1, 2 << 20], ids=["small", "blob"])
def test_a_plain_objects_step_does_not_overwrite_a_newer_value(client: ClusterClient, line_chars: int) -> None:
    """The step has followed the read, so the task fails."""
    user = f"notes-{line_chars}"
    handle = client.tasks.submit("add_line_in_a_step", {"line_chars": line_chars}, user=user)
    handle.wait(WAIT_S)
    assert re.search("StaleRead.*'notes'.*ctx.transaction", handle.get().error)
    entry = client.state.get(user, "notes")
    assert entry
    assert json.loads(entry.value) == "from the other task"


def test_permanent_errors_are_not_retried(client: ClusterClient) -> None:
    """Bad results and bad child tasks fail at once, without committing state.

    Only the log links to an error's explanation, because callers may show the error to users.
    """
    for how, error in {
        "large": "PayloadTooLarge: the result has",
        "object": "cannot encode the result as JSON",
        "permanent": "PermanentError: no such city",
        "missing": "UnknownTask",
        "reject": "WaitCycle: reject (",
    }.items():
        handle = client.tasks.submit("reject", {"how": how}, user="rejected")
        assert outcomes(handle) == ["rejected"]
        assert error in handle.get().error
        assert "errors.md" not in handle.get().error
        if how == "large":
            assert log_of(handle).endswith(" (see tools/docs/reference/errors.md#payloadtoolarge)\n")
    assert client.state.get("rejected", "count") is None


def name_task(path: Path, handle: TaskHandle) -> None:
    path.with_suffix(".new").write_text(handle.id)
    path.with_suffix(".new").rename(path)


def test_a_cycle_of_several_users_tasks_fails(client: ClusterClient, tmp_path: Path) -> None:
    """Each member's error names all of them."""
    paths = [tmp_path / str(index) for index in range(3)]
    handles = [client.tasks.submit("await_named", {"path": str(path)}, user=path.name) for path in paths]
    for index, path in enumerate(paths):
        name_task(path, handles[index - 1])
    for handle in handles:
        assert outcomes(handle) == ["rejected"]
        assert all(each.id in handle.get().error for each in handles)


def test_a_wait_that_was_given_up_is_not_part_of_a_cycle(client: ClusterClient, tmp_path: Path) -> None:
    """Two tasks wait for each other, but not at the same time."""
    first = client.tasks.submit("await_named", {"path": str(tmp_path / "a"), "give_up_s": 0.1})
    second = client.tasks.submit("await_named", {"path": str(tmp_path / "b")})
    name_task(tmp_path / "a", second)
    first_output(first)
    name_task(tmp_path / "b", first)
    wait_until(lambda: first.id in second.get().waiting_reason, "the second task waits")
    assert not first.get().waiting_reason
    (tmp_path / "a").unlink()
    assert second.result(WAIT_S) == "alone"


def test_every_line_arrives_before_the_result(client: ClusterClient) -> None:
    """This holds after a flood, and for threads that the handler starts itself."""
    log = log_of(client.tasks.submit("chatter", {"flood": 5_000}))
    assert log.endswith("4998\n4999\nINFO task: async\npool\nthread ?\nbytes\nunfinished\n")


@pytest.mark.parametrize("how", ["exit", pytest.param("kill", marks=pytest.mark.full)])
def test_the_last_line_survives_the_process(client: ClusterClient, how: str) -> None:
    """The process gets no chance to flush anything."""
    handle = client.tasks.submit("die", {"how": how})
    assert outcomes(handle) == ["crashed"]
    assert log_of(handle) == "last words\n"


def test_nothing_that_a_handler_raises_ends_another_task(client: ClusterClient, tmp_path: Path) -> None:
    """A task in the same process finishes in its first attempt."""
    other = client.tasks.submit("wait_for", {"path": str(tmp_path / "go")})
    first_output(other)
    for kind in ("interrupt", "exit", "generator"):
        for place in ("handler", "step", "thread"):
            handle = client.tasks.submit("raise_in", {"kind": kind, "place": place})
            assert outcomes(handle) == ["failed"], (kind, place)
    for outcome, cases in {
        "succeeded": ["close", "cancel call"],
        "failed": ["unprintable", "huge", "nan delay", "huge delay", "text delay"],
        "rejected": ["surrogate", "type", "nan", "nan tokens"],
    }.items():
        for how in cases:
            assert outcomes(client.tasks.submit("misbehave", {"how": how})) == [outcome], how
    (tmp_path / "go").touch()
    assert outcomes(other) == ["succeeded"]


@pytest.mark.full
@pytest.mark.parametrize("how", ["cancel all", "stop", "exit in task"])
def test_a_handler_that_ends_the_event_loop_makes_the_others_retry(
    client: ClusterClient, tmp_path: Path, how: str
) -> None:
    """What another task returns after it has swallowed the cancellation does not count."""
    other = client.tasks.submit("swallow_cancellation", {"path": str(tmp_path / "go")})
    first_output(other)
    assert outcomes(client.tasks.submit("misbehave", {"how": how})) == ["crashed"] * 2  # Once it is alone.
    (tmp_path / "go").touch()
    assert (other.result(WAIT_S), outcomes(other)) == ("complete", ["crashed", "succeeded"])


def test_blocking_calls_do_not_queue_for_a_few_threads(client: ClusterClient) -> None:
    """All of them must run at once to pass a barrier."""
    assert outcomes(client.tasks.submit("meet_in_threads", {"count": 100})) == ["succeeded"]


def test_children_pipelines_and_batches_work_together(client: ClusterClient) -> None:
    """Recursive tasks share one slot without a deadlock, and their results meet in one batch."""
    handles = [client.tasks.submit("factorial_share", {"n": n}) for n in (2, 2, 3)]
    assert [handle.result(WAIT_S) for handle in handles] == [0.2, 0.2, 0.6]


def test_the_callers_trace_reaches_handlers_and_their_children(client: ClusterClient) -> None:
    """The child task sees the trace id of the span around the submission."""
    with TracerProvider().get_tracer("test").start_as_current_span("request") as span:
        assert client.tasks.submit("trace_id", {"nested": True}).result(WAIT_S) == span.get_span_context().trace_id


def test_cancellation_and_timeout_keep_the_process(client: ClusterClient, tmp_path: Path) -> None:
    """A handler that yields is stopped in place."""
    arguments = {"path": str(tmp_path / "never")}
    handle = client.tasks.submit("wait_for", arguments)
    process_id = first_output(handle)
    handle.cancel()
    assert outcomes(handle) == ["cancelled"]
    assert "Traceback" not in log_of(handle)
    # This one has no step, because a timeout inside a step is not retried.
    assert outcomes(client.tasks.submit("await_named", arguments, timeout_s=0.05)) == ["timed_out"] * 3
    assert client.tasks.submit("process_id").result(WAIT_S) == process_id


@pytest.mark.full
def test_a_task_that_always_crashes_is_dead_lettered_and_others_finish(client: ClusterClient, tmp_path: Path) -> None:
    """Each death is recorded with its reason. A task in the same process is interrupted only once."""
    other = client.tasks.submit("wait_for", {"path": str(tmp_path / "go")})
    first_output(other)
    poison = client.tasks.submit("segfault")
    assert outcomes(poison) == ["crashed"] * 4  # The first crash may have been the other task's.
    assert poison.get().state == "failed"
    for attempt in poison.get().attempts:
        assert "SIGSEGV" in attempt.error
        assert re.match("last words\n.*in segfault", log_of(poison, attempt.number), re.DOTALL)
    (tmp_path / "go").touch()
    assert outcomes(other) == ["crashed", "succeeded"]
    assert other.result() == 1


@pytest.mark.full
@pytest.mark.parametrize("in_thread", [False, True])
def test_a_blocked_handler_is_removed_with_its_children(client: ClusterClient, tmp_path: Path, in_thread: bool) -> None:
    """The shards keep serving meanwhile. A blocked thread does not interrupt other tasks."""
    other = client.tasks.submit("wait_for", {"path": str(tmp_path / "go")})
    first_output(other)
    blocked = client.tasks.submit("block", {"in_thread": in_thread})
    processes = [psutil.Process(each) for each in first_output(blocked)]
    client.state.put("served", "key", b"value")
    blocked.cancel()
    assert outcomes(blocked) == ["cancelled"]
    assert log_of(blocked).startswith("about to block\n")
    (tmp_path / "go").touch()
    if in_thread:
        assert outcomes(other) == ["succeeded"]
    else:  # It is released if the process has said in time which task is blocking it.
        assert outcomes(other) in (["crashed", "succeeded"], ["released", "succeeded"])
    wait_gone(*processes)


@pytest.mark.full
def test_a_frozen_process_gives_up_its_task(client: ClusterClient, tmp_path: Path) -> None:
    """The task does not wait for its timeout."""
    handle = client.tasks.submit("wait_for", {"path": str(tmp_path / "go")})
    (process := psutil.Process(first_output(handle))).suspend()
    wait_gone(process)
    (tmp_path / "go").touch()
    assert outcomes(handle) == ["crashed", "succeeded"]


@pytest.mark.full
def test_a_frozen_idle_process_is_replaced(client: ClusterClient) -> None:
    """No task has to run into it first."""
    freeze((process := psutil.Process(client.tasks.submit("process_id").result(WAIT_S))).pid)
    wait_gone(process)
    assert outcomes(client.tasks.submit("process_id")) == ["succeeded"]


@pytest.mark.full
@pytest.mark.cpu_bound
@pytest.mark.skipif(sys.platform != "linux", reason="needs CPU affinity")
def test_a_process_that_waits_for_a_cpu_is_kept(client: ClusterClient) -> None:
    """Its loop answers nothing for longer than the limit, but a new process would be no faster."""
    handle = client.tasks.submit("starve", {"seconds": BLOCKED_S_MAX + 2})
    assert outcomes(handle) == ["succeeded"]
    assert client.tasks.submit("process_id").result(WAIT_S) == handle.result()
    (process := psutil.Process(handle.result())).kill()  # It cannot get its priority back.
    wait_gone(process)
    client.tasks.submit("process_id").result(WAIT_S)


@pytest.mark.full
def test_a_leaking_process_is_replaced(cluster: LocalCluster, client: ClusterClient) -> None:
    """Near the limit it stops gracefully; above the limit it is killed."""
    process = psutil.Process(client.tasks.submit("process_id").result(WAIT_S))
    client.tasks.submit("leak", {"size": int(0.9 * MEMORY_BYTES_MAX) - process.memory_info().rss}).result(WAIT_S)
    wait_gone(process)
    assert f"shutdown hook of {process.pid}" in cluster.process("w1").log.read_text()
    task = client.tasks.submit("leak", {"size": MEMORY_BYTES_MAX, "wait_s": 100}).wait(WAIT_S)
    assert "worker.handler_memory_bytes_max" in task.error


@pytest.mark.full
def test_a_stateless_worker_with_a_broken_app_names_the_file_and_line(tmp_path: Path) -> None:
    """It exits with one line, and finds the module in its working directory."""
    (tmp_path / "broken.py").write_text("import os\nos.environ['NO_SUCH_KEY']\n")
    with Cluster(tmp_path, masters=1, workers=1) as cluster:
        command = [*cluster.process("w1").command, "--app", "broken:app", "--stateless"]
        ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S)
    reason = f"cannot load app broken:app: {tmp_path / 'broken.py'}:2: KeyError: 'NO_SUCH_KEY'"
    assert (ended.returncode, ended.stderr.splitlines()[-1]) == (1, f"worker-agent: {reason}")


@pytest.mark.full
def test_a_failed_startup_hook_is_retried_and_a_killed_worker_leaves_no_process(tmp_path: Path) -> None:
    """It serves only the selected pools, one in its own process. Even a blocked handler dies with it."""
    (tmp_path / "flaky.py").write_text(
        "from tests.support.apps.sdk import *\n"
        "app.task(process_id, name='own', pool='own')\n"
        "app.pool('own', processes=1)\n"
        "@app.on_startup\n"
        "def fail_once():\n"
        "    if not (flag := Path(__file__).resolve().with_name('failed')).exists():\n"
        "        raise OSError(flag.touch())\n"
    )
    with app_cluster(tmp_path, "flaky:app", workers=1, pools=("default", "own")) as cluster:
        tasks = cluster.client().tasks
        assert "flaky.py:7: OSError" in cluster.process("w1").log.read_text()
        assert set(tasks.catalog().instances["w1"].slots) == {"default", "own"}
        assert tasks.submit("own").result(WAIT_S) != tasks.submit("process_id").result(WAIT_S)
        processes = [psutil.Process(each) for each in first_output(tasks.submit("block"))]
        cluster.kill("w1")
        wait_gone(*processes)


@pytest.mark.full
def test_a_process_that_does_not_exit_is_not_said_to_have_died(tmp_path: Path) -> None:
    """The worker itself ends it, because Python waits for the app's thread."""
    (tmp_path / "lingering.py").write_text(
        "import threading\n"
        "from tests.support.apps.sdk import app\n"
        "@app.on_startup\n"
        "def start_thread():\n"
        "    threading.Thread(target=threading.Event().wait, daemon=False).start()\n"
    )
    with app_cluster(tmp_path, "lingering:app", workers=1) as cluster:
        assert not cluster.stop()
        log = cluster.process("w1").log.read_text()
    assert "the handler process died" not in log
    assert "it did not exit within 3 s" in log
