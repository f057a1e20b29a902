"""Using a file of `workspace_path` never releases a lock that the handler has on it."""

import os
import signal
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from worker_agent.base.process.restrictions import kernel
from worker_agent.runtime.workspace import beneath, descriptors

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has leases")


@pytest.fixture
def path(tmp_path):
    if not descriptors.supports_leases(str(tmp_path)):
        pytest.skip("this file system has no leases")
    (tmp_path / "file").touch()
    return tmp_path / "file"


def use(path, flags=os.O_RDONLY, *, has_leases=True):
    """Use a file, and return the descriptor that was used."""
    with (
        closing(beneath.open_root(str(path.parent))) as directory,
        descriptors.shared_file(directory, path.name, flags, has_leases=has_leases) as descriptor,
    ):
        return descriptor


def test_no_thread_can_open_a_file_between_the_check_and_the_closing(path, monkeypatch):
    """One that did could lock it in time to lose the lock. It waits instead, unless it asks not to."""
    close = os.close
    checked = []

    def try_to_open_and_close(descriptor):
        if os.path.samestat(os.fstat(descriptor), path.stat()):
            with pytest.raises(BlockingIOError):
                os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            checked.append(descriptor)
        close(descriptor)

    with monkeypatch.context() as patch:
        patch.setattr(os, "close", try_to_open_and_close)
        descriptor = use(path)
    assert checked == [descriptor]
    os.close(os.open(path, os.O_RDWR | os.O_NONBLOCK))


def test_a_descriptor_is_kept_while_another_process_has_the_file_open(path):
    """That is when a lost lock does harm, and no lease protects the closing."""
    with path.open() as file:
        child = subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[file.fileno()])
    with child:
        idle = use(path)
        descriptors.close_unshared()
        assert idle in descriptors._idle
    descriptors.close_unshared()
    assert idle not in descriptors._idle


@pytest.mark.parametrize("has_leases", [False, True])
def test_a_locked_file_is_read_and_written_with_two_descriptors(path, has_leases):
    """Each would keep the other from getting a lease, but both are closed after the handler's."""
    with path.open("w") as file:
        os.lockf(file.fileno(), os.F_LOCK, 0)
        used = {use(path, flags, has_leases=has_leases) for flags in 2 * [os.O_RDONLY, os.O_RDWR]}
        descriptors.close_unshared()
        assert len(used) == 2
        assert kernel.is_locked(file.fileno())
    descriptors.close_unshared()
    assert used.isdisjoint(descriptors._idle)


def test_without_leases_a_lock_that_is_taken_while_descriptors_are_listed_is_kept(path, monkeypatch):
    """The descriptor that was set aside stays open until the file is unlocked."""
    idle = use(path, has_leases=False)
    with path.open("w") as file, monkeypatch.context() as patch:
        os.lockf(file.fileno(), os.F_LOCK, 0)
        patch.setattr(os, "listdir", lambda _: [])
        descriptors.close_unshared()
        assert kernel.is_locked(idle)
    descriptors.close_unshared()
    assert idle not in descriptors._idle


def test_an_opening_waits_for_a_lease_that_a_copy_of_the_descriptor_keeps_alive(path, monkeypatch):
    """A child process has such a copy until it executes its program."""
    descriptor = os.open(path, os.O_RDONLY)
    copies = [os.dup(descriptor)]
    assert kernel.close_under_lease(descriptor)
    monkeypatch.setattr(beneath, "time", SimpleNamespace(monotonic=int, sleep=lambda _: os.close(copies.pop())))
    use(path)
    assert not copies


@pytest.mark.filterwarnings("ignore:.*multi-threaded:DeprecationWarning")
def test_a_forked_process_does_not_keep_a_lease_alive(path):
    """Otherwise the next opening of the file would wait for 45 s."""
    with (
        closing(beneath.open_root(str(path.parent))) as directory,
        descriptors.shared_file(directory, path.name, os.O_RDONLY, has_leases=True),
    ):
        child_id = os.fork()
        if not child_id:
            signal.raise_signal(signal.SIGSTOP)
            os._exit(0)
        os.waitpid(child_id, os.WUNTRACED)
    try:
        os.close(os.open(path, os.O_RDWR | os.O_NONBLOCK))
    finally:
        os.kill(child_id, signal.SIGKILL)
        os.waitpid(child_id, 0)
