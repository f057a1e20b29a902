"""Clusters of real processes for the integration tests.

A test that destroys nothing uses the `shared_cluster` fixture, and names what it creates with `unique_name`. If it
needs other settings or an app, it shares a module-scoped fixture with its neighbours. Only a test that kills,
corrupts or reconfigures something starts a cluster of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import uuid4

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig, RaftSettings
from coordinator.fleet.tasks.model import DEFAULT_SLOTS
from coordinator.local.local_cluster import LocalCluster
from tests.support.forking import ForkedDaemon
from tests.support.waiting import SLOWDOWN, WAIT_S

RELAXED_RAFT = RaftSettings(election_timeout_s_min=1.0 * SLOWDOWN, election_timeout_s_max=2.0 * SLOWDOWN)
"""Other tests can keep a leader off the CPU for the default 0.3 s."""


def with_relaxed_elections(config: ClusterConfig) -> ClusterConfig:
    """Use RELAXED_RAFT, unless there is only one master, which nothing can depose."""
    return replace(config, raft=RELAXED_RAFT) if len(config.masters) > 1 else config


def with_ten_slots(config: ClusterConfig) -> ClusterConfig:
    """Give every worker so few slots that a test can fill them."""
    workers = tuple(replace(worker, slots=DEFAULT_SLOTS) for worker in config.workers)
    return replace(config, worker=replace(config.worker, slots=DEFAULT_SLOTS), workers=workers)


def unique_name(prefix: str) -> str:
    """Return a name that no other test uses."""
    return f"{prefix}-{uuid4().hex[:8]}"


class Cluster(LocalCluster):
    """A `LocalCluster` with the tests' time limits, whose daemons are forked."""

    daemon_class = ForkedDaemon

    def __init__(
        self,
        directory: Path,
        *,
        change: Callable[[ClusterConfig], ClusterConfig] = lambda config: config,
        tests_elections: bool = False,
        **options: Any,
    ) -> None:
        """Configure a cluster. Its election timeouts are relaxed, unless it `tests_elections`.

        Its pools have ten slots, so that a test can fill them. For the default, set the workers' `slots` to 0.
        """

        def configure(config: ClusterConfig) -> ClusterConfig:
            config = with_ten_slots(config)
            return change(config if tests_elections else with_relaxed_elections(config))

        super().__init__(directory, change=configure, **options)

    def client(self, master_ids: Sequence[str] | None = None, timeout_s: float = WAIT_S / 2) -> ClusterClient:
        """Create a client. Its calls time out early enough for a wait around them to report their error."""
        return super().client(master_ids, timeout_s)

    def wait_leader(self, timeout_s: float = WAIT_S, other_than: str = "") -> str:
        return super().wait_leader(timeout_s, other_than)

    def wait_ready(self, timeout_s: float = WAIT_S) -> records.GetStatusResponse:
        return super().wait_ready(timeout_s)

    def wait_rejoined(self, master_id: str, timeout_s: float = WAIT_S) -> None:
        super().wait_rejoined(master_id, timeout_s)


def restart_with(cluster: LocalCluster, daemon_id: str, *arguments: str) -> None:
    """Restart a daemon with extra arguments, which also apply to later starts."""
    daemon = cluster.process(daemon_id)
    daemon.stop()
    daemon.arguments = arguments
    daemon.start()
