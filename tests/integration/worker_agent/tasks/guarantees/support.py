"""Drive the handlers of `tests.support.apps.guarantees`."""

import json
from pathlib import Path
from typing import Any, Unpack

from coordinator.client import ClusterClient, TaskHandle, TaskOptions
from tests.support.waiting import wait_until

APP = "tests.support.apps.guarantees:app"


class Gate:
    """Submits labelled tasks, sees in which order they start, and lets them finish."""

    def __init__(self, client: ClusterClient, path: str) -> None:
        self._client = client
        self.path = path
        Path(path).touch()

    def arguments(self, label: str) -> dict[str, Any]:
        return {"gate": self.path, "label": label}

    def submit(self, name: str, label: str, **options: Unpack[TaskOptions]) -> TaskHandle:
        return self._client.tasks.submit(name, self.arguments(label), **options)

    def start(self, name: str, label: str, **options: Unpack[TaskOptions]) -> TaskHandle:
        """Submit a task, and wait until its handler runs."""
        handle = self.submit(name, label, **options)
        self.wait_for(label)
        return handle

    def started(self) -> list[str]:
        return Path(self.path).read_text().split()

    def wait_for(self, *labels: str) -> None:
        wait_until(lambda: set(labels) <= set(self.started()), f"{labels} start")

    def wait_count(self, count: int) -> list[str]:
        wait_until(lambda: len(self.started()) >= count, f"{count} tasks start")
        return self.started()

    def open(self, *labels: str) -> None:
        for label in labels:
            Path(f"{self.path}.{label}").touch()

    def advance(self) -> str:
        """Finish the task that started last, and return the one that gets its slot."""
        before = self.started()
        self.open(before[-1])
        return self.wait_count(len(before) + 1)[len(before)]


def history(client: ClusterClient, user: str) -> list[Any]:
    """Return what the user's tasks have committed."""
    return [json.loads(each) for each in client.state.tail(user, "history", 1000)]


def wait_suspended(*handles: TaskHandle) -> None:
    """Wait until the tasks have left memory."""
    wait_until(
        lambda: all(task.state == "waiting" and task.wait for task in (each.get() for each in handles)),
        "the tasks are suspended",
    )
