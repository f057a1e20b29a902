"""Watch the program of tests/support/apps/residents.py from outside: its replies, its files and its network traffic."""

from __future__ import annotations

import glob
import itertools
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from coordinator.client import ClusterClient
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until

APP = "tests.support.apps.residents:app"
CLUSTERS_VARIABLE = "TEST_CLUSTERS_DIRECTORY"
"""Names the directory that holds the directories of the tests' clusters. conftest.py sets it."""
DATA_DIRECTORIES = (
    "*/data",  # A cluster's configured workers.
    "*/data/_instances/*/*/data",  # The instances that it starts.
    "*/cluster/data",  # `clusterctl dev`.
    "*/cluster/machines/*/data",  # Network hosts.
)
"""Where the workers' data is in that directory. A recursive search would visit the files of all other tests."""


def tell(client: ClusterClient, user: str, **order: Any) -> dict[str, Any]:
    """Run a turn, and return its reply with the instance as "holder"."""
    task = client.tasks.submit("tell", {"order": order}, user=user)
    return {**task.result(WAIT_S), "holder": task.get().attempts[-1].instance_id}


def directory_of(run: str) -> Path | None:
    """Return the directory in which a run of the program works, while it exists."""
    for data_directory in DATA_DIRECTORIES:
        pattern = Path(os.environ[CLUSTERS_VARIABLE], data_directory, "_apps/*/tmp/*/workspaces-*/*/workspace/starts")
        # `Path.glob` would raise if a worker, also of another test, deleted a directory meanwhile.
        for path in map(Path, glob.glob(str(pattern), include_hidden=True)):
            with suppress(OSError):
                if path.read_text().split()[-1:] == [run]:
                    return path.parent
    return None


def work_between_turns(client: ClusterClient, user: str, **order: Any) -> dict[str, Any]:
    """Run a turn, and wait until the program has then written a file that no checkpoint has."""
    reply = tell(client, user, later="by itself", **order)
    directory = wait_until(lambda: directory_of(reply["run"]), "the program's directory")
    wait_until(lambda: (directory / "later").exists(), "the program writes a file")
    return reply


class Beacon:
    """Records which runs of each user's program reach the network."""

    def __init__(self, host: str) -> None:
        self.runs = runs = defaultdict[str, list[str]](list)

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                user, _, run = self.path[1:].partition("?run=")
                runs[user].append(run)
                with suppress(OSError):
                    self.send_response(200)
                    self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        self.server = ThreadingHTTPServer((host, 0), Handler)
        self.address = f"{host}:{self.server.server_port}"

    @classmethod
    @contextmanager
    def serving(cls, host: str = "127.0.0.1") -> Iterator[Beacon]:
        with (beacon := cls(host)).server as server:
            threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
            try:
                yield beacon
            finally:
                server.shutdown()

    def start(self, client: ClusterClient, user: str, **order: Any) -> dict[str, Any]:
        """Make a user's program call this server again and again, also after each restart."""
        reply = work_between_turns(client, user, beacon=f"http://{self.address}/{user}", **order)
        wait_until(lambda: self.runs[user], "the first signal")
        return reply

    def wait_for_another(self, user: str, run: str) -> None:
        wait_until(lambda: self.runs[user][-1] != run, "another copy reaches the network")

    def assert_one_at_a_time(self, user: str) -> None:
        periods = [run for run, _ in itertools.groupby(self.runs[user])]
        assert len(periods) == len(set(periods)), periods

    def assert_fenced(self, client: ClusterClient, user: str, first: Any, fault: AbstractContextManager[None]) -> None:
        """Check that another copy takes over during a fault of the holder, and that the first never comes back."""
        with fault:
            self.wait_for_another(user, first["run"])
            second = tell(client, user, say="during")
        wait_until(lambda: not directory_of(first["run"]), "the first copy is removed")
        third = tell(client, user)
        assert (third["run"], third["messages"]) == (second["run"], [*first["messages"], "during"])
        assert second["holder"] != first["holder"]
        self.assert_one_at_a_time(user)

    def assert_sleeps_first(self, client: ClusterClient, stop: Callable[[str], object]) -> None:
        """Check that a program keeps its work and its wake time if `stop` is called with its holder."""
        first = self.start(client, user := unique_name("ann"), sleep=time.time() + 1)
        stop(first["holder"])
        self.wait_for_another(user, first["run"])
        second = tell(client, user, sleep=True)
        assert (second["later"], len(second["starts"])) == (["by itself"], 2)
        assert [each.state for each in client.tasks.list(user=user, name="notes").tasks] == ["running", "succeeded"]
        self.assert_one_at_a_time(user)
        client.users.suspend(user)
