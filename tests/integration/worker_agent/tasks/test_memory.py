"""Tasks and programs that want more memory than their machine has. A cgroup (v1) stands in for a small machine."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordinator.local.daemons import Daemon
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.cluster import Cluster, unique_name
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

APP = "tests.support.apps.server:app"
MACHINE_MB = 900
APP_MB = 600
"""What that machine leaves to handlers and sandboxes."""


@contextmanager
def small_machine() -> Iterator[Path]:
    """Yield a cgroup that has MACHINE_MB of memory."""
    lines = Path("/proc/self/cgroup").read_text().splitlines() if os.path.exists("/proc/self/cgroup") else []
    own = [Path("/sys/fs/cgroup/memory" + line.partition(":memory:")[2]) for line in lines if ":memory:" in line]
    if not own or not os.access(own[0], os.W_OK):
        pytest.skip("needs root and cgroup v1")
    machine = own[0] / unique_name("machine")
    machine.mkdir()
    try:
        (machine / "memory.limit_in_bytes").write_text(f"{MACHINE_MB}M")
        yield machine
    finally:
        wait_until(lambda: not any(each.read_text() for each in machine.rglob("tasks")), "its processes have ended")
        for group, _, _ in os.walk(machine, topdown=False):
            os.rmdir(group)


@pytest.fixture(scope="module", params=["delegated", "read-only"])
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, bubblewrap: None
) -> Iterator[LocalCluster]:
    """A worker on a small machine. If its cgroup is read-only, as in most containers, it has to sample memory."""
    with small_machine() as machine, pytest.MonkeyPatch.context() as patch:
        script = [f"echo $$ > {machine}/cgroup.procs"]
        if request.param == "read-only":
            script.append("mount -o remount,bind,ro /sys/fs/cgroup/memory")
        script.append('exec "$@"')

        class SmallDaemon(Daemon):
            @property
            def command(self) -> list[str]:
                prefix = ["unshare", "--mount", "sh", "-ec", "\n".join(script), "sh"] if self.id == "w1" else []
                return [*prefix, *super().command]

        patch.setattr(Cluster, "daemon_class", SmallDaemon)
        with app_cluster(tmp_path_factory.mktemp("small"), APP, workers=1) as running:
            patch.undo()  # Other clusters of this module are not on the small machine.
            yield running


def test_one_users_files_in_memory_kill_no_program_of_another(cluster: LocalCluster) -> None:
    """No process owns those pages, so at the shared limit the kernel would pick the other user's program.

    This test comes first, because a handler process can keep the memory of an earlier task.
    """
    client = cluster.client()
    fill = "cat /dev/zero > /tmp/a; cat /dev/zero > /dev/shm/a; touch full; while test -e full; do sleep 0.1; done"
    filling = client.tasks.submit("shell", {"command": fill}, user="eve")
    pattern = "_apps/w1/tmp/*/workspaces-*/*/workspace/full"
    (mark,) = wait_until(lambda: list(cluster.data_directory.glob(pattern)), "the files are written")
    program = f"kept = bytes([1]) * ({APP_MB // 3} << 20)"
    other = client.tasks.submit("shell", {"command": f"exec python3 -c '{program}'"}, user="bob").result(WAIT_S)
    mark.unlink()
    assert other == "[0]"
    assert "No space left" in filling.result(WAIT_S)


def test_a_task_is_stopped_before_it_takes_the_daemons_memory(cluster: LocalCluster) -> None:
    """It would fit into the machine, but not beside the reserve."""
    task = cluster.client().tasks.submit("hog", {"size_mb": APP_MB + 20, "hold_s": 5}).wait(WAIT_S)
    assert (task.state, task.failures) == ("failed", 3)
    assert "out of memory" in task.error


def test_hungry_tasks_end_as_dead_letters_and_others_go_on(cluster: LocalCluster) -> None:
    client = cluster.client()
    hogs = [client.tasks.submit("hog", {"size_mb": 3000}) for _ in range(2)]
    modest = client.tasks.submit("hog", {"size_mb": 10, "hold_s": 1})
    assert modest.result(WAIT_S) == 10
    for task in (each.wait(WAIT_S) for each in hogs):
        assert (task.state, task.failures) == ("failed", 3)
        assert "out of memory" in task.error
        assert {attempt.outcome for attempt in task.attempts} == {"crashed"}
    assert cluster.exited() == []


def test_a_task_may_use_most_of_what_the_machine_leaves(cluster: LocalCluster) -> None:
    size_mb = APP_MB - 150
    assert cluster.client().tasks.submit("hog", {"size_mb": size_mb, "hold_s": 1.5}).result(WAIT_S) == size_mb


def test_a_program_is_limited_by_the_machine_too(cluster: LocalCluster) -> None:
    """Its own limit is 4 GiB."""
    program = f"import time; kept = bytes([1]) * ({APP_MB + 20} << 20); time.sleep(5)"
    task = cluster.client().tasks.submit("shell", {"command": f"exec python3 -c '{program}'"}, user="ann")
    assert task.result(WAIT_S) == "[-9]"


def test_a_task_near_the_limit_of_its_process_ends(tmp_path: Path) -> None:
    """The process is replaced because of it. So would every other be, if the task had to move."""
    with app_cluster(tmp_path, APP, workers=1, handler_memory_bytes_max=600 << 20) as cluster:
        task = cluster.client().tasks.submit("hog_before_step", {"size_mb": 450, "hold_s": 2})
        assert task.result(WAIT_S) == 450
        assert "close to worker.handler_memory_bytes_max" in cluster.process("w1").log.read_text()
