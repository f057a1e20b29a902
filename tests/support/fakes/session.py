"""A `clusterctl` session whose clients are fakes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from coordinator.common.console.session import Session
from coordinator.common.rpc.connection import Connection
from coordinator.features.cron.client import CronClient


class FakeSession(Session):
    """Hands out `cluster`, which stands in for a `ClusterClient`, or its `cron` attribute."""

    def __init__(self, cluster: Any) -> None:
        super().__init__()
        self._cluster = cluster

    def client[Client](self, namespace: Callable[[Connection], Client]) -> Client:
        fake: Client = self._cluster.cron if namespace in {CronClient} else self._cluster
        return fake
