"""Users who talk to the example agent during `clusterctl dev --check`."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import zip_longest

from coordinator.client import ClusterClient
from coordinator.dev.errors import LocalError
from coordinator.dev.local_cluster import wait_until
from coordinator.dev.quickstart import READY_TIMEOUT_S

USERS = 12
BURST = 4
"""Messages sent without waiting for a reply, so that their order depends on the cluster."""


def converse_during(client: ClusterClient, fault: Callable[[], None]) -> int:
    """Hold conversations before, during and after `fault`, verify the histories, and return the number of messages."""
    transcripts: dict[str, list[str]] = {f"user-{number}": [] for number in range(USERS)}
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
        history = [json.loads(value) for page in client.state.pages(user, "history") for value in page.values]
        verify_history(user, history, transcript)
    return sum(map(len, transcripts.values())) // 2


def verify_history(user: str, history: Sequence[str], transcript: Sequence[str]) -> None:
    """Raise LocalError unless the stored history equals what the user sent and received."""
    for index, (stored, expected) in enumerate(zip_longest(history, transcript)):
        if stored != expected:
            raise LocalError(f"entry {index} in the history of {user} is {stored!r}; expected {expected!r}")


def _send_burst(client: ClusterClient, user: str, transcript: list[str]) -> None:
    """Send the user's next messages, then append each one and its reply to `transcript`."""
    tasks = {}
    for offset in range(BURST):
        message = f"message {len(transcript) // 2 + offset + 1} from {user}"
        submit = partial(client.tasks.submit, "chat", {"message": message}, user=user, idempotency_key=message)
        tasks[message] = wait_until(submit, READY_TIMEOUT_S, f"{message} is accepted")
    for message, task in tasks.items():
        transcript += [message, task.result(timeout_s=READY_TIMEOUT_S)]
