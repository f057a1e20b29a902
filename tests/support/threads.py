"""A cluster for the tests of threads and of the chat protocols."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest
import requests

from coordinator.client import ClusterClient, mint_user_token, records
from coordinator.local.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.cluster import unique_name
from tests.support.faults.freezing import frozen
from tests.support.gateway import gateway_address, gateway_process
from tests.support.servers.scripted_model import ScriptedModel, scripted_model
from tests.support.waiting import WAIT_S


@dataclass
class Chats:
    """Two workers with a copy of every shard, each with a gateway and the app, and their model."""

    cluster: LocalCluster
    model: ScriptedModel
    service_token: str

    @cached_property
    def client(self) -> ClusterClient:
        """One client for all polling, because each has a thread and connections until the cluster ends."""
        return self.cluster.client()

    def url(self, worker_id: str = "w1") -> str:
        """Return the address of a gateway."""
        return f"http://{gateway_address(self.cluster, worker_id)}"

    def user(self, tasks: list[str] | None = None) -> User:
        """Return a new user."""
        name = unique_name("ann")
        return User(self, name, mint_user_token(self.service_token, name, tasks=tasks))

    @contextmanager
    def killed(self, worker_id: str) -> Iterator[None]:
        """Kill a worker for the block, and wait afterwards until the cluster is whole again."""
        self.cluster.kill(worker_id)
        try:
            yield
        finally:
            self.cluster.start([worker_id])
            self.cluster.wait_ready()
            wait_for_instances(self.cluster)

    @contextmanager
    def frozen(self, worker_id: str) -> Iterator[None]:
        """Freeze a worker and its gateway for the block, and wait afterwards until the cluster is whole again."""
        process_id = self.cluster.process(worker_id).process_id
        assert process_id
        with frozen(process_id), frozen(gateway_process(self.cluster, worker_id).pid):
            yield
        self.cluster.wait_ready()
        wait_for_instances(self.cluster)


@dataclass
class User:
    """A user with a token."""

    chats: Chats
    name: str
    token: str

    def request(self, method: str, path: str, worker_id: str = "w1", **options: Any) -> requests.Response:
        """Call a gateway."""
        headers = {"Authorization": f"Bearer {self.token}", "Connection": "close", **options.pop("headers", {})}
        return requests.request(method, self.chats.url(worker_id) + path, headers=headers, timeout=WAIT_S, **options)

    def events(self, thread: str) -> list[records.ThreadEvent]:
        """Return a thread's transcript."""
        return list(self.chats.client.threads.read(thread, user=self.name, limit=1_000).events)

    def runner_of(self, turn: str) -> str:
        """Return the worker that runs a turn."""
        return self.chats.client.tasks.handle(turn).get().attempts[-1].instance_id


@contextmanager
def chat_cluster(
    directory: Path, app: str = "tests.support.apps.threads:app", **worker_settings: Any
) -> Iterator[Chats]:
    """Start the model and the cluster. Share them among the tests of a module."""
    with scripted_model() as model, pytest.MonkeyPatch.context() as patch:
        for name, value in model.environment.items():
            patch.setenv(name, value)
        with app_cluster(directory, app, **worker_settings) as cluster:
            yield Chats(cluster, model, cluster.client().tokens.create(unique_name("site")))
