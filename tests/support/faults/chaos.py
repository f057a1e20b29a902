"""Clients that read and write registers on a real cluster during faults, and the history that they record.

A register is a worker's weight (written by SetNodeWeight, read on the leader by ListNodes) or a cron job's description
(written by ApplyJobs, read by ListJobs on any master behind its read barrier). Each value is written once, so a read
identifies the write it saw. New registers are used every `WINDOW_S`, which keeps each history short enough to check.

The history records acknowledged writes, writes with an unknown outcome, successful reads, and values rejected with a
definite error. No read may return a rejected value, not even a stale read. Times come from this process's clock.
"""

from __future__ import annotations

import asyncio
import datetime
import math
import random
import time
from collections.abc import Awaitable
from dataclasses import dataclass, field, replace
from typing import Any

from grpc import aio

from coordinator.api import records
from coordinator.api.conversion import to_proto
from coordinator.api.v1 import session_pb2, session_pb2_grpc, types_pb2
from coordinator.client import AsyncClusterClient
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import CoordinatorError, DefiniteError, Refused
from coordinator.common.rpc.channels import channel_options
from coordinator.common.tls.certificates import Identity, Role, issue
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.local.local_cluster import LocalCluster
from tests.sim.linearizability import Operation, find_violation
from tests.support.waiting import WAIT_S

WINDOW_S = 15.0
NODES_PER_WINDOW = 2
JOBS_PER_WINDOW = 3
PAUSE_S_MAX = 0.03
"""Maximum pause between a client's calls. The checker's work is quadratic in the length of a key's history."""
CALL_S = 3.0
HASTY_CALL_S = 0.15
"""Shorter than an election, so that some outcomes stay unknown. Other clients learn theirs by retrying."""
PINNED_CALL_S = 12.0
"""Longer than any pause, so that calls waiting on a paused master are answered when it resumes."""

Value = float | str | None


@dataclass
class History:
    """The operations that the clients observed."""

    operations: list[Operation] = field(default_factory=list)
    denied: dict[Value, str] = field(default_factory=dict)
    """Values that were definitely not written, with the error."""
    stale: list[tuple[str, Value, str]] = field(default_factory=list)
    """Stale reads: key, value, client."""
    failed_reads: int = 0

    def problem(self) -> str:
        """Describe the first violation, or return "" if there is none."""
        written = {operation.value for operation in self.operations if operation.is_write}
        reads = [(one.key, one.value, one.client) for one in self.operations if not one.is_write]
        for key, value, client in [*reads, *self.stale]:
            if value in self.denied:
                return f"{client} read {value} of {key}, which was definitely not written: {self.denied[value]}"
            if value is not None and value not in written and value != 1.0:
                return f"{client} read {value} of {key}, which nobody wrote"
        violation = find_violation(self._narrowed())
        return "" if violation is None else "not linearizable:\n" + "\n".join(str(one) for one in violation)

    def _narrowed(self) -> list[Operation]:
        """Return an equivalent history without open-ended writes, to reduce the checker's search.

        A write with an unknown outcome can be dropped if no read saw it. Otherwise it took effect before the first such
        read returned.
        """
        read_at: dict[object, float] = {}
        for one in self.operations:
            if not one.is_write:
                read_at[one.value] = min(one.returned, read_at.get(one.value, math.inf))
        narrowed = []
        for one in self.operations:
            if one.is_write and one.returned == math.inf:
                if one.value not in read_at:
                    continue
                one = replace(one, returned=max(one.called, read_at[one.value]))
            narrowed.append(one)
        # A worker is registered with weight 1. A job has no description until it is created.
        firsts = {one.key for one in narrowed if one.key.startswith("node")}
        first = min((one.called for one in narrowed), default=0.0) - 1.0
        return [*(Operation(key, True, 1.0, first, first) for key in firsts), *narrowed]

    def stats(self) -> str:
        """Summarize the operation counts."""
        writes = [one for one in self.operations if one.is_write]
        unknown = sum(one.returned == math.inf for one in writes)
        return (
            f"{len(writes) - unknown} writes acknowledged, {unknown} of unknown outcome, {len(self.denied)} denied; "
            f"{len(self.operations) - len(writes)} linearizable reads, {self.failed_reads} failed, "
            f"{len(self.stale)} stale reads"
        )


class Clients:
    """The clients of one cluster. Some may call any master, and one is pinned to each master."""

    def __init__(self, cluster: LocalCluster, seconds: float, seed: int, roaming: int = 4) -> None:
        self.history = History()
        self.addresses = [master.grpc_address for master in cluster.config.masters]
        self._cluster = cluster
        self._credentials = cluster.credentials()
        self._windows = max(1, math.ceil(seconds / WINDOW_S))
        self._began_s = time.monotonic()
        self._rng = random.Random(f"clients {seed}")
        self._last_number = 0
        self._clients = {f"c{number}": self._roaming(CALL_S) for number in range(roaming)}
        self._clients |= {f"hasty {number}": self._roaming(HASTY_CALL_S) for number in range(2)}
        self._pinned = {address: self.client([address], PINNED_CALL_S) for address in self.addresses}

    def client(self, addresses: list[str] | None = None, timeout_s: float = CALL_S) -> AsyncClusterClient:
        """Create a client for these masters (default: all). The caller must close it."""
        return AsyncClusterClient(addresses or self.addresses, timeout_s=timeout_s, credentials=self._credentials)

    def _roaming(self, timeout_s: float) -> AsyncClusterClient:
        return self.client(self._rng.sample(self.addresses, len(self.addresses)), timeout_s)

    async def register_nodes(self) -> None:
        """Register the workers whose weights serve as registers. Each opens one session and then goes silent."""
        for window in range(self._windows):
            for number in range(NODES_PER_WINDOW):
                await self._register(f"node-{window}-{number}")

    async def _register(self, node_id: str) -> None:
        node = types_pb2.Node(id=node_id, weight=1.0, incarnation="i1", grpc_address="127.0.0.1:1")
        name = self._cluster.config.name
        hello = session_pb2.Hello(node=node, cluster_name=name, protocol_version=1, cluster_version_max=CLUSTER_VERSION)
        identity = Identity(name, Role.WORKER, node_id)
        files = issue(self._cluster.certificates, identity, datetime.datetime.now(datetime.UTC))
        credentials = Credentials(identity, files)
        async with asyncio.timeout(WAIT_S):
            while True:
                for address in self.addresses:
                    async with open_channel(address, channel_options(), credentials) as channel:
                        stream = session_pb2_grpc.SessionServiceStub(channel).Open()
                        try:
                            await stream.write(session_pb2.OpenRequest(hello=hello))
                            answer: Any = await stream.read()
                        except aio.AioRpcError, asyncio.InvalidStateError:
                            continue
                        if answer is not aio.EOF and answer.HasField("welcome"):
                            return
                await asyncio.sleep(0.05)

    async def close(self) -> None:
        """Close all clients."""
        for client in [*self._clients.values(), *self._pinned.values()]:
            await client.close()

    def keys(self) -> list[str]:
        """Return the registers of the current window."""
        window = min(self._windows - 1, int((time.monotonic() - self._began_s) / WINDOW_S))
        nodes = [f"node-{window}-{number}" for number in range(NODES_PER_WINDOW)]
        return [*nodes, *(f"job-{window}-{number}" for number in range(JOBS_PER_WINDOW))]

    async def run(self, until: asyncio.Event) -> None:
        """Run all clients until the event is set, then wait for the calls in flight."""
        self._began_s = time.monotonic()
        named = [*self._clients.items(), *((f"at {address}", client) for address, client in self._pinned.items())]
        async with asyncio.TaskGroup() as group:
            for name, client in named:
                group.create_task(self._work(name, client, until))

    async def _work(self, name: str, client: AsyncClusterClient, until: asyncio.Event) -> None:
        rng = random.Random(f"{self._rng.random()} {name}")
        while not until.is_set():
            key, choice = rng.choice(self.keys()), rng.random()
            if choice < 0.45:
                await self.write(client, key, name)
            elif choice < 0.9:
                await self.read(client, key, name)
            else:
                await self.read_stale(client, key, name)
            await asyncio.sleep(rng.uniform(0.0, PAUSE_S_MAX))

    async def read_at(self, address: str) -> None:
        """Read all current registers concurrently from one master."""
        client = self._pinned[address]
        await asyncio.gather(*(self.read(client, key, f"probe of {address}") for key in self.keys()))

    async def write(self, client: AsyncClusterClient, key: str, name: str) -> bool:
        """Write a unique value and return whether it was acknowledged."""
        self._last_number += 1
        # Exactly representable as a float, and never a worker's initial weight.
        value: Value = 2.0 + self._last_number / 1024
        call: Awaitable[object]
        if key.startswith("node"):
            weight = 2.0 + self._last_number / 1024
            call = client.nodes.set_weight(key, weight)
        else:
            value = f"v{self._last_number}"
            call = client.cron.apply([job(key, value)])
        called = time.monotonic()
        returned = math.inf
        try:
            await call
            returned = time.monotonic()
        except DefiniteError as error:
            self.history.denied[value] = f"{type(error).__name__}: {error}"
            return False
        except CoordinatorError:
            pass
        self.history.operations.append(Operation(key, True, value, called, returned, name))
        return returned < math.inf

    async def read(self, client: AsyncClusterClient, key: str, name: str) -> None:
        """Perform and record a linearizable read."""
        called = time.monotonic()
        try:
            value = await _value(client, key, stale=False)
        except CoordinatorError:
            self.history.failed_reads += 1
            return
        self.history.operations.append(Operation(key, False, value, called, time.monotonic(), name))

    async def read_stale(self, client: AsyncClusterClient, key: str, name: str) -> None:
        """Perform and record a stale read. It may return any earlier value, but never a rejected one."""
        try:
            self.history.stale.append((key, await _value(client, key, stale=True), name))
        except CoordinatorError:
            self.history.failed_reads += 1


def job(job_id: str, description: str) -> records.CronJobSpec:
    """Build a job that is due only on January 1."""
    return records.CronJobSpec(
        id=job_id, schedule="0 0 1 1 *", time_zone="UTC", command=["true"], timeout_s=1.0, description=description
    )


async def _value(client: AsyncClusterClient, key: str, stale: bool) -> Value:
    try:
        if key.startswith("node"):
            nodes = (await client.nodes.list(node_id=key, stale=stale)).nodes
            return float(nodes[0].node.weight)
        jobs = (await client.cron.list(job_id=key, stale=stale)).jobs
        return str(jobs[0].job.spec.description)
    except Refused:
        return None


async def shown_by(address: str, credentials: Credentials | None) -> bytes:
    """Serialize one master's local view of the replicated state, for comparison with other masters."""
    async with AsyncClusterClient([address], timeout_s=5.0, credentials=credentials) as client:
        nodes = await client.nodes.list(stale=True)
        parts = [to_proto(view.node).SerializeToString(deterministic=True) for view in nodes.nodes]
        shards = await client.shards.list(stale=True)
        moves = await client.moves.list(include_ended=True, stale=True)
        jobs = await client.cron.list(stale=True)
        parts += [to_proto(view.job).SerializeToString(deterministic=True) for view in jobs.jobs]
        launches = await client.cron.history(latest=1_000, stale=True)
        parts += [to_proto(message).SerializeToString(deterministic=True) for message in (shards, moves, launches)]
        parts += [to_proto(event).SerializeToString() async for event in client.events(from_sequence=1)]
    return b"\n".join(parts)
