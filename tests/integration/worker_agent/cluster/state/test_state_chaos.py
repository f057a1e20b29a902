"""Real workers under kill -9, SIGSTOP, restarts, drains, joins and master changes, while clients write and read state.

`STATE_CHAOS_SECONDS` sets the length of each campaign (600 by default), and `CHAOS_SEED` the order of the faults:
`STATE_CHAOS_SECONDS=600 tools/test -m campaign tests/integration/worker_agent/cluster/state/test_state_chaos.py`.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.faults.state import Faults, Operator, small, wait_whole
from tests.support.faults.state_chaos import StateClients
from tests.support.waiting import WAIT_S

CAMPAIGN_S = float(os.environ.get("STATE_CHAOS_SECONDS", "600"))
SEED = int(os.environ.get("CHAOS_SEED", "1"))

log = logging.getLogger(__name__)
pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="SIGSTOP is POSIX's")


@asynccontextmanager
async def clients_at_work(
    directory: Path, seed: int, workers: int = 4
) -> AsyncIterator[tuple[LocalCluster, StateClients]]:
    """Run a cluster with clients that write and read continuously. On exit, wait for repair and check the history."""

    def change(config: ClusterConfig) -> ClusterConfig:
        config = small(config)
        return replace(config, placement=replace(config.placement, shards=4 * workers))

    with Cluster(directory, masters=3, workers=workers, change=change) as cluster:
        cluster.start()
        await asyncio.to_thread(cluster.wait_ready)
        addresses = [master.grpc_address for master in cluster.config.masters]
        clients = StateClients(addresses, cluster.credentials(), seed)
        until = asyncio.Event()
        working = asyncio.create_task(clients.run(until))
        try:
            yield cluster, clients
            began_s = time.monotonic()
            await asyncio.to_thread(wait_whole, cluster)
            log.info("whole after %.1f s", time.monotonic() - began_s)
            until.set()
            await working
            await clients.read_all()
        finally:
            until.set()
            await working
            await clients.close()
        cluster.raise_if_dead()
    log.info("%s", clients.history.stats())
    problem = clients.history.problem()
    assert not problem, f"seed {seed}: {problem}"


async def inject_faults(directory: Path, seconds: float) -> None:
    """Inject every kind of fault in turn for `seconds`."""
    async with clients_at_work(directory, SEED) as (cluster, _):
        faults = Faults(cluster, SEED)
        await faults.run(seconds)
    log.info("faults: %s", ", ".join(f"{count} {name}" for name, count in sorted(faults.done.items())))


async def change_everything(operator: Operator, clients: StateClients) -> None:
    """Perform each planned operation once, waiting for one to finish before starting the next."""
    for change in (
        operator.has_a_worker_join,
        operator.changes_a_weight,
        operator.drains_a_worker,
        operator.cuts_and_joins,
        operator.restarts_every_worker,
        operator.restarts_every_master,
        operator.has_a_worker_leave,
    ):
        began_s, clients.history.longest_s = time.monotonic(), 0.0
        await asyncio.to_thread(change)
        took_s = time.monotonic() - began_s
        log.info("%.1f s: %s; longest call %.2f s", took_s, change.__name__, clients.history.longest_s)


@pytest.mark.cpu_bound
@pytest.mark.full
async def test_planned_changes_fail_no_request(tmp_path: Path) -> None:
    """No request fails during a join, a leave, moves, a drain, splits, merges, or restarts of all daemons."""
    async with clients_at_work(tmp_path, SEED, workers=2) as (cluster, clients):
        await change_everything(Operator(cluster), clients)
    assert clients.history.errors == []


@pytest.mark.campaign
@pytest.mark.timeout(CAMPAIGN_S + 5 * WAIT_S)
async def test_state_campaign(tmp_path: Path) -> None:
    """Under faults, each user's history is linearizable, no write is lost, no rejected write shows, and shards heal."""
    await inject_faults(tmp_path, CAMPAIGN_S)


@pytest.mark.campaign
@pytest.mark.timeout(CAMPAIGN_S + 5 * WAIT_S)
async def test_planned_campaign(tmp_path: Path) -> None:
    """No request fails while the planned changes repeat for STATE_CHAOS_SECONDS."""
    end_s = time.monotonic() + CAMPAIGN_S
    async with clients_at_work(tmp_path, SEED) as (cluster, clients):
        operator = Operator(cluster)
        while time.monotonic() < end_s and not clients.history.errors:
            await change_everything(operator, clients)
            # Each client collects garbage when a worker has left. Visiting the history would stall all their calls.
            gc.freeze()
    assert clients.history.errors == []
