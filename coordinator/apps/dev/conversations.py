"""Simulated users who talk to the example agent during `clusterctl dev check`."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import zip_longest

from coordinator.apps.dev.quickstart import READY_TIMEOUT_S
from coordinator.client import ClusterClient
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.local.errors import LocalError
from coordinator.local.local_cluster import wait_until

USERS = 12
BURST = 4
"""Messages sent without waiting for a reply, so that their order depends on the cluster."""
USER_NAMES = [f"user-{number}" for number in range(USERS)]


class Questions:
    """One task for each user that waits for approval."""

    def __init__(self, client: ClusterClient) -> None:
        self._client = client
        self._tasks: dict[str, TaskHandle] = {}
        self._asked_s = 0.0

    def ask(self) -> None:
        """Start the tasks, and return when all of them wait."""
        for user in USER_NAMES:
            self._tasks[user] = self._client.tasks.submit("confirm", {"question": f"May I, {user}?"}, user=user)
        self._wait_until_waiting()
        self._asked_s = time.monotonic()

    def answer(self) -> float:
        """Approve every second one, verify the results and the state, and return how many seconds they waited."""
        self._wait_until_waiting()
        waited_s = time.monotonic() - self._asked_s
        for number, (user, task) in enumerate(self._tasks.items()):
            task.signal("approval", is_approved := number % 2 == 0)
            if (result := task.result(timeout_s=READY_TIMEOUT_S)) != is_approved:
                raise LocalError(f"task {task.id} returned {result!r} after the signal {is_approved!r}")
            verify_history(user, read_log(self._client, user, "confirmations"), [f"May I, {user}?", is_approved])
        return waited_s

    def _wait_until_waiting(self) -> None:
        tasks = self._tasks.values()
        wait_until(lambda: all(task.get().wait.signals for task in tasks), READY_TIMEOUT_S, "every task waits")


def converse_during(client: ClusterClient, fault: Callable[[], None]) -> int:
    """Hold conversations before, during and after `fault`, verify the histories, and return the number of messages."""
    transcripts: dict[str, list[str]] = {user: [] for user in USER_NAMES}
    done = threading.Event()

    def converse(user: str) -> None:
        while not done.is_set():
            _send_burst(client, user, transcripts[user])

    with ThreadPoolExecutor(USERS) as pool:
        conversations = [pool.submit(converse, user) for user in transcripts]

        def wait_for_two_bursts() -> None:
            goals = {user: len(transcript) + 2 * 2 * BURST for user, transcript in transcripts.items()}

            def reached() -> bool:
                has_failed = any(each.done() for each in conversations)
                return has_failed or all(len(transcripts[user]) >= goal for user, goal in goals.items())

            wait_until(reached, READY_TIMEOUT_S, "every user gets replies")

        try:
            wait_for_two_bursts()
            fault()
            wait_for_two_bursts()
        finally:
            done.set()
    for conversation, (user, transcript) in zip(conversations, transcripts.items(), strict=True):
        conversation.result()
        verify_history(user, read_log(client, user, "history"), transcript)
    return sum(map(len, transcripts.values())) // 2


def verify_history(user: str, history: Sequence[object], transcript: Sequence[object]) -> None:
    """Raise LocalError unless the stored history equals what the user sent and received."""
    for index, (stored, expected) in enumerate(zip_longest(history, transcript)):
        if stored != expected:
            raise LocalError(f"entry {index} in the history of {user} is {stored!r}; expected {expected!r}")


def read_log(client: ClusterClient, user: str, key: str) -> list[object]:
    return [json.loads(value) for page in client.state.pages(user, key) for value in page.values]


def _send_burst(client: ClusterClient, user: str, transcript: list[str]) -> None:
    """Send the user's next messages, then append each one and its reply to `transcript`."""
    tasks = {}
    for offset in range(BURST):
        message = f"message {len(transcript) // 2 + offset + 1} from {user}"
        submit = partial(client.tasks.submit, "chat", {"message": message}, user=user, idempotency_key=message)
        tasks[message] = wait_until(submit, READY_TIMEOUT_S, f"{message} is accepted")
    for message, task in tasks.items():
        transcript += [message, task.result(timeout_s=READY_TIMEOUT_S)]
