"""A real cluster that runs the agents of `tests.support.apps.whole_agents`."""

import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.client import TaskHandle
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster
from tests.support.apps.whole_agents import RECEIPT
from tests.support.cluster import unique_name
from tests.support.providers import openai_environment
from tests.support.waiting import wait_until
from worker_agent.testing import HttpError, ModelReply, ModelRequest, StandInModel, ToolCall


class Shop:
    """A cluster, a model that asks for one refund of each order, and a bank that counts the refunds."""

    cluster: LocalCluster

    def __init__(self, bank: socket.socket) -> None:
        self.model = StandInModel(default=self._answer)
        self.faults: dict[str, HttpError | ModelReply] = {}
        """By order: what the model answers once it has been refunded."""
        self.asked_after_refund = Counter[str]()
        self._bank = bank
        self._refunds = Counter[str]()

    def _answer(self, request: ModelRequest) -> HttpError | ModelReply | ToolCall | str:
        prompt = " ".join(part.text for part in request.parts)
        order = next(word for word in prompt.split() if word.startswith("order-"))
        if RECEIPT not in prompt:
            return ToolCall("refund", {"order": order})
        self.asked_after_refund[order] += 1
        answer = ToolCall("final_answer", {"answer": "Done."}) if "final_answer" in request.tools else "Done."
        return self.faults.get(order, answer)

    def order(self, fault: HttpError | ModelReply) -> str:
        order = f"order-{unique_name('n')}"
        self.faults[order] = fault
        return order

    def refunds(self, order: str) -> int:
        with suppress(BlockingIOError):
            while True:
                self._refunds[self._bank.recv(1_000).decode()] += 1
        return self._refunds[order]


@contextmanager
def open_shop(directory: Path, *, has_all_providers: bool = False) -> Iterator[Shop]:
    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(config, monitoring=replace(config.monitoring, interval_s=0.5))

    with socket.socket(type=socket.SOCK_DGRAM) as bank, pytest.MonkeyPatch.context() as patch:
        bank.bind(("127.0.0.1", 0))
        bank.setblocking(False)
        shop = Shop(bank)
        with shop.model:
            providers = shop.model.environment if has_all_providers else openai_environment(shop.model)
            for name, value in {**providers, "TEST_BANK_PORT": str(bank.getsockname()[1])}.items():
                patch.setenv(name, value)
            app = "tests.support.apps.whole_agents:app"
            with app_cluster(directory, app, workers=1, change=configure, step_grace_s=600.0) as shop.cluster:
                yield shop


def await_waiting(task: TaskHandle[str], reason: str = "waits for a provider") -> None:
    wait_until(lambda: reason in task.get().waiting_reason, f"the task {reason}")
