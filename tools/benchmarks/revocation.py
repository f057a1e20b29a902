"""Time from a revocation request until the holder's open streams have ended on every daemon."""

from __future__ import annotations

import asyncio
import datetime
import random
import statistics
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from coordinator.client import ClusterClient
from coordinator.common.rpc.channels import channel_options
from coordinator.common.tls.certificates import Identity, Role, issue
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.local.local_cluster import LocalCluster
from tools.benchmarks.result import OURS, Emit

ROUNDS = 8
SIZE = {"masters": 3, "workers": 2}


def run(emit: Emit) -> None:
    """Measure on a cluster of real processes."""
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        with LocalCluster(Path(directory), masters=SIZE["masters"], workers=SIZE["workers"]) as cluster:
            cluster.start()
            cluster.wait_ready(60)
            client = cluster.client()
            with asyncio.Runner() as runner:
                samples = [runner.run(_measure(cluster, client, f"app{number}")) for number in range(ROUNDS)]
    emit(OURS, "revocation_s", statistics.median(samples), "s", SIZE, samples)


async def _measure(cluster: LocalCluster, client: ClusterClient, name: str) -> float:
    identity = Identity(cluster.config.name, Role.SERVICE, name)
    holder = Credentials(identity, issue(cluster.certificates, identity, datetime.datetime.now(datetime.UTC)))
    servers = [(master.grpc_address, Role.MASTER) for master in cluster.config.masters]
    servers += [(view.node.grpc_address, Role.WORKER) for view in client.nodes.list().nodes]
    async with AsyncExitStack() as stack:
        streams = []
        for address, role in servers:
            channel: Any = await stack.enter_async_context(open_channel(address, channel_options(), holder, role))
            streams.append(channel.unary_stream("/grpc.health.v1.Health/Watch")(b"", timeout=60))
            await streams[-1].read()
        await asyncio.sleep(random.random())  # Avoid locking onto the daemons' polling period.
        started_s = time.monotonic()
        await asyncio.to_thread(client.access.revoke, Role.SERVICE.value, name)
        for stream in streams:
            assert "no longer accepted" in await stream.details()
        return time.monotonic() - started_s
