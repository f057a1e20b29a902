"""Load alone never causes an election among three real masters with default settings and continuous writes.

`STEADY_SECONDS` sets the length of the campaign (3,600 by default), and `STEADY_CLIENTS` the number of writers.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from pathlib import Path

import pytest

from coordinator.client import AsyncClusterClient
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S

SECONDS = float(os.environ.get("STEADY_SECONDS", "3600"))
CLIENTS = int(os.environ.get("STEADY_CLIENTS", "8"))


@pytest.mark.campaign
@pytest.mark.timeout(SECONDS + 5 * WAIT_S)
async def test_load_alone_causes_no_election(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Every write is acknowledged, and the leader and term are the same at the end."""
    waits_s: list[float] = []

    async def write(number: int, until_s: float) -> None:
        addresses = [master.grpc_address for master in cluster.config.masters]
        async with AsyncClusterClient(addresses, timeout_s=WAIT_S, credentials=cluster.credentials()) as client:
            while (began_s := time.monotonic()) < until_s:
                await client.change_settings(rebalance_paused=(number + len(waits_s)) % 2 == 0)
                waits_s.append(time.monotonic() - began_s)

    with Cluster(tmp_path, masters=3, workers=0, tests_elections=True) as cluster:
        cluster.start()
        cluster.wait_leader()
        before = cluster.client().status()
        until_s = time.monotonic() + SECONDS
        await asyncio.gather(*(write(number, until_s) for number in range(CLIENTS)))
        after = cluster.client().status()
    waits_s.sort()
    stats = f"{len(waits_s)} writes in {SECONDS:g} s, p99 {waits_s[len(waits_s) * 99 // 100] * 1e3:.1f} ms"
    with capsys.disabled():
        sys.stdout.write(f"{stats}, longest {waits_s[-1] * 1e3:.0f} ms; term {before.term}, then {after.term}\n")
    assert (after.leader_id, after.term) == (before.leader_id, before.term), stats
