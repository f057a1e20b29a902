"""A client process that writes, reads and runs tasks, and exits at the first failed request. It adds no retries.

It also runs on the previous release, so it imports only the public client.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
import traceback
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count

from coordinator.client import ClusterClient, connect

PAUSE_S = 0.05
ONE_MACHINE = "--one-machine"
RESTART_S_MAX = 60.0


@contextmanager
def running_load(prefix: Sequence[str], *, is_one_machine: bool = False) -> Iterator[Callable[[], int]]:
    """Run the load under a command prefix. Yield a function that awaits progress and returns the round count.

    One machine cannot answer while it restarts. So its users' requests get a longer time limit, and there are none for
    its master, which would fail without waiting.
    """
    command = [*prefix, sys.executable, "-P", __file__]
    if is_one_machine:
        command.append(ONE_MACHINE)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:

        def wait_for_progress() -> int:
            assert process.stdin is not None
            assert process.stdout is not None
            assert process.poll() is None, "a request failed; see standard error"
            process.stdin.write(b"\n")
            line = process.stdout.readline()
            assert line, "a request failed; see standard error"
            return int(line)

        wait_for_progress()
        yield wait_for_progress
        wait_for_progress()
    assert process.returncode == 0, "a request failed, or a write was lost; see standard error"


def _write(client: ClusterClient, name: str, done: threading.Event) -> Iterator[None]:
    users: list[str] = []
    while not done.is_set():
        users.append(user := f"{name}-{len(users)}")
        client.state.put(user, "name", user.encode())
        assert _read(client, user, "name") == user
        yield
    assert [_read(client, user, "name") for user in users] == users


def _chat(client: ClusterClient, user: str, done: threading.Event) -> Iterator[None]:
    history: list[str] = []
    for message in map(str, count()):
        history += [message, client.tasks.submit("chat", {"message": message}, user=user).result()]
        yield
        if done.is_set():
            break
    assert [json.loads(each) for page in client.state.pages(user, "history") for each in page.values] == history


def _query_masters(client: ClusterClient, name: str, done: threading.Event) -> Iterator[None]:
    while not done.is_set():
        assert client.nodes.list().nodes
        yield


def _read(client: ClusterClient, user: str, key: str) -> str:
    entry = client.state.get(user, key)
    assert entry is not None, f"{user}/{key} was lost"
    return entry.value.decode()


def main() -> None:
    """Answer each line of standard input once every thread has made progress. At its end, verify all writes."""
    done = threading.Event()
    kinds: list[Callable[[ClusterClient, str, threading.Event], Iterator[None]]] = [_write, _write, _chat]
    if ONE_MACHINE in sys.argv:
        client = connect(timeout_s=RESTART_S_MAX)
    else:
        client = connect()
        kinds.append(_query_masters)
    rounds = [0] * len(kinds)

    def run(index: int) -> None:
        try:
            for _ in kinds[index](client, uuid.uuid4().hex, done):
                rounds[index] += 1
                done.wait(PAUSE_S)
        except Exception:
            traceback.print_exc()
            os._exit(1)

    with client:
        threads = [threading.Thread(target=run, args=[index]) for index in range(len(kinds))]
        for thread in threads:
            thread.start()
        for _ in sys.stdin:
            goals = [each + 2 for each in rounds]
            while any(map(int.__lt__, rounds, goals, strict=False)):
                time.sleep(PAUSE_S)
            os.write(1, b"%d\n" % sum(rounds))
        done.set()
        for thread in threads:
            thread.join()


if __name__ == "__main__":
    main()
