"""Run a provisioner's blocking calls without ever waiting for them on the Raft event loop."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import dataclass

from coordinator.common.model.errors import CoordinatorError

THREADS_MAX = 16
ERROR_LENGTH_MAX = 300

_log = logging.getLogger(__name__)


@dataclass
class ProvisionerCall[T]:
    """One blocking call to a provisioner. `result` and `error` are valid once `is_done` is set."""

    function: Callable[[], T]
    started_s: float | None = None
    is_done: bool = False
    result: T | None = None
    error: str = ""

    def run(self) -> None:
        """Make the call and store its outcome."""
        try:
            self.result = self.function()
        except (CoordinatorError, OSError) as error:
            self.error = " ".join(str(error).split())[:ERROR_LENGTH_MAX] or type(error).__name__
        except Exception as error:
            # Every role can read the error, and a library's message may quote credentials.
            _log.exception("provisioner call failed")
            self.error = f"{type(error).__name__}; see the leader's log"
        self.is_done = True


class Calls[T]:
    """Runs provisioner calls in the background, at most one per key, such as an instance id.

    Each call has a daemon thread. With an executor, a hung call would prevent the master from exiting. Calls only
    begin in `launch`, so those that are still queued when a term ends never run.
    """

    def __init__(self) -> None:
        self.pending: dict[str, ProvisionerCall[T]] = {}

    def add(self, key: str, function: Callable[[], T]) -> None:
        """Queue a call unless one with this key is pending."""
        self.pending.setdefault(key, ProvisionerCall(function))

    def cancel(self, key: str) -> None:
        """Drop a pending call unless it has begun."""
        if self.pending[key].started_s is None:
            del self.pending[key]

    def launch(self, now_s: float) -> None:
        """Begin as many queued calls as the thread limit allows."""
        for call in list(self.pending.values())[:THREADS_MAX]:
            if call.started_s is None:
                call.started_s = now_s
                threading.Thread(target=call.run, name="provisioner", daemon=True).start()

    def collect(self) -> dict[str, ProvisionerCall[T]]:
        """Remove and return the finished calls."""
        return {key: self.pending.pop(key) for key, call in list(self.pending.items()) if call.is_done}

    def longest_s(self, now_s: float) -> float:
        """Return how long the oldest call has been running."""
        return max((now_s - call.started_s for call in self.pending.values() if call.started_s is not None), default=0)
