"""The simulated users of the demo. They never send a message again, so every failure is counted."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from coordinator.apps.dev.conversations import read_log
from coordinator.client import ClusterClient
from coordinator.common.model.errors import CoordinatorError

USER_NAMES = [f"user-{number}" for number in range(100)]
CALM_TURNS_PER_S = 5
REPLY_TIMEOUT_S = 60.0
OPEN_TURNS_MAX = 200


class Users:
    """Sends messages at `turns_per_s`, whether or not the earlier ones have been answered."""

    def __init__(self, client: ClusterClient) -> None:
        self.turns_per_s = CALM_TURNS_PER_S
        self.slow_worker_pid: int | None = None
        self.sent = 0
        self.answered: list[str] = []
        self.failures: list[str] = []
        self._client = client

    @contextmanager
    def chatting(self) -> Iterator[None]:
        """Send messages during the block, and then wait for their replies."""
        done = threading.Event()
        with ThreadPoolExecutor(OPEN_TURNS_MAX) as threads:
            sender = threads.submit(self._send_until, done, threads)
            try:
                yield
            finally:
                done.set()
                sender.result()

    def count_stored_once(self) -> int:
        """Return how many of the answered messages are in the users' histories exactly once."""
        stored = Counter(message for user in USER_NAMES for message in read_log(self._client, user, "history"))
        return sum(stored[message] == 1 for message in self.answered)

    def _send_until(self, done: threading.Event, threads: ThreadPoolExecutor) -> None:
        while not done.wait(1 / self.turns_per_s):
            self.sent += 1
            threads.submit(self._take_turn, USER_NAMES[self.sent % len(USER_NAMES)], f"message {self.sent}")

    def _take_turn(self, user: str, message: str) -> None:
        arguments = {"message": message, "slow_worker_pid": self.slow_worker_pid}
        try:
            self._client.tasks.submit("chat", arguments, user=user, idempotency_key=message).result(REPLY_TIMEOUT_S)
        except CoordinatorError as error:
            self.failures.append(f"{message}: {error}")
        else:
            self.answered.append(message)
