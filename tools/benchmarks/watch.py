"""Time from a change until each of 100 watchers has it: our shard map, and a key of the same size in etcd.

A commit cannot be seen from outside, so both clocks start before it, and include the replication. For etcd that is just
before the put is sent. Our map changes only in a later step of a move, which the leader proposes itself, so that clock
starts at the timestamp of the leader's log entry. It is rounded down to the millisecond, and lacks the caller's hop.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from grpc import aio

from coordinator.api.v1 import cluster_pb2, cluster_pb2_grpc
from coordinator.client import ClusterClient
from coordinator.common.rpc.channels import channel_options
from coordinator.common.tls.credentials import Credentials, open_channel
from coordinator.local.local_cluster import LocalCluster, wait_until
from tools.benchmarks.raft import etcd
from tools.benchmarks.raft.load import READY_TIMEOUT_S, Load
from tools.benchmarks.result import OURS, Emit, emit_quantiles
from tools.dev.debian_package import PackageError

WATCHERS = 100
ROUNDS = 40
PAUSE_S = 0.2
"""Between rounds, so that one change has arrived before the next is made."""
KEY = b"shards"


@dataclass(slots=True)
class Watcher:
    """One stream on a connection of its own. Messages are examined after the run, to keep this process idle."""

    arrivals: list[tuple[float, Any]] = field(default_factory=list)
    """(Unix time in seconds, message)."""

    async def read(self, call: Any) -> None:
        """Record messages until cancelled."""
        async for message in call:
            self.arrivals.append((time.time(), message))


def run(emit: Emit, rounds: int = ROUNDS) -> None:
    """Measure both systems, one after the other (under a minute)."""
    params = {"watchers": WATCHERS}
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        with LocalCluster(Path(directory), masters=3, workers=2) as cluster:
            cluster.start()
            cluster.wait_ready(READY_TIMEOUT_S)
            delays_ms, map_bytes = asyncio.run(_measure_ours(cluster, cluster.client(), cluster.credentials(), rounds))
    emit_quantiles(emit, OURS, "delivery_ms", "ms", params, delays_ms)
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        try:
            peer = etcd.EtcdCluster(Path(directory))
        except PackageError as error:
            print(f"tools/bench: etcd is left out: {error}", file=sys.stderr)
            return
        delays_ms = asyncio.run(_measure_etcd(peer, rounds, map_bytes))
    emit_quantiles(emit, peer.name, "delivery_ms", "ms", params, delays_ms)


def run_quick(emit: Emit) -> None:
    """Make too few changes for a meaningful p99."""
    run(emit, rounds=3)


@asynccontextmanager
async def _watching(
    addresses: Sequence[str], credentials: Credentials | None, open_stream: Callable[[aio.Channel], Any]
) -> AsyncIterator[list[Watcher]]:
    """Spread the watchers over the members, and wait until each has its first message."""
    # Without a pool of its own, a channel shares its connection with the others.
    options = [*channel_options(), ("grpc.use_local_subchannel_pool", 1)]
    watchers = [Watcher() for _ in range(WATCHERS)]
    async with AsyncExitStack() as channels, asyncio.TaskGroup() as group:
        readers = []
        for number, watcher in enumerate(watchers):
            channel = open_channel(addresses[number % len(addresses)], options, credentials)
            await channels.enter_async_context(channel)
            readers.append(group.create_task(watcher.read(open_stream(channel))))
        await asyncio.to_thread(
            wait_until, lambda: all(each.arrivals for each in watchers), READY_TIMEOUT_S, "all watchers are connected"
        )
        yield watchers
        await asyncio.sleep(1.0)  # For the last change.
        for reader in readers:
            reader.cancel()


def _delays_ms(
    watchers: Sequence[Watcher], started_s: dict[int, float], version_of: Callable[[Any], int]
) -> list[float]:
    """Return, for each change and watcher, the time until the first message with that version or a later one."""
    delays_ms = []
    for watcher in watchers:
        versions = [(at_s, version_of(message)) for at_s, message in watcher.arrivals]
        for wanted, start_s in started_s.items():
            arrived_s = next((at_s for at_s, version in versions if version >= wanted), None)
            if arrived_s is None:
                raise RuntimeError(f"a watcher never received change {wanted}")
            delays_ms.append((arrived_s - start_s) * 1_000)
    return delays_ms


async def _measure_ours(
    cluster: LocalCluster, client: ClusterClient, credentials: Credentials | None, rounds: int
) -> tuple[list[float], int]:
    """Return the delays, and the size of a map in bytes."""

    def open_stream(channel: aio.Channel) -> Any:
        return cluster_pb2_grpc.ClusterServiceStub(channel).WatchShards(cluster_pb2.WatchShardsRequest())

    addresses = [master.grpc_address for master in cluster.config.masters]
    async with _watching(addresses, credentials, open_stream) as watchers:
        before = await asyncio.to_thread(client.shards.list)
        for number in range(rounds):
            await asyncio.to_thread(_hand_off, client, before.shards[number % len(before.shards)].id)
            await asyncio.sleep(PAUSE_S)
        events = await asyncio.to_thread(lambda: list(client.events(from_sequence=1)))
    maps = [message for watcher in watchers for _, message in watcher.arrivals if message.shards]
    # A shard's generation is the index of the entry that changed it, and that entry's event has its timestamp.
    changes = {shard.generation for each in maps for shard in each.shards if shard.generation > before.generation}
    started_s = {event.index: event.at_unix_ms / 1_000 for event in events if event.index in changes}
    return _delays_ms(watchers, started_s, lambda message: message.generation), maps[0].ByteSize()


def _hand_off(client: ClusterClient, shard_id: int) -> None:
    """Make a shard's other replica its primary, and wait until no move is left."""
    (shard,) = client.shards.list(shard_ids=[shard_id]).shards
    client.shards.move(shard_id, next(node_id for node_id in shard.in_sync if node_id != shard.primary))
    wait_until(lambda: not client.moves.list().moves, READY_TIMEOUT_S, f"the handoff of shard {shard_id} ends")


async def _measure_etcd(peer: etcd.EtcdCluster, rounds: int, value_bytes: int) -> list[float]:
    async with Load(peer) as load:
        leader = await peer.connect(await load.leader())
        started_s = {}
        async with _watching(list(peer.addresses.values()), None, lambda channel: etcd.watch(channel, KEY)) as watchers:
            for _ in range(rounds):
                sent_s = time.time()
                revision = await leader.put(KEY, bytes(value_bytes), READY_TIMEOUT_S)
                started_s[revision] = sent_s
                await asyncio.sleep(PAUSE_S)
        await leader.close()
    return _delays_ms(watchers, started_s, lambda message: message.header.revision)
