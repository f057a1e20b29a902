"""The Redis backend, for a single server or Redis Cluster.

The keys of a partition share a hash tag, so they are in one slot and a script can change them atomically:

    fleet:{CLUSTER:PARTITION}:records        hash: the rows, the writer's fence and its commit count
    fleet:{CLUSTER:PARTITION}:index          sorted set: the row keys, for ordered scans
    fleet:{CLUSTER:PARTITION}:QUEUE:TOKEN    list: batches of runnable task ids

Redis can lose acknowledged writes in a restart or a failover, and redis-py reconnects silently. The commit count
reveals such a rollback, so that the dispatcher reloads instead of building on rows that no longer exist.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from redis.asyncio import Redis
from redis.asyncio.cluster import ClusterNode, RedisCluster
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff
from redis.exceptions import ResponseError

from coordinator.common.model.errors import BackendUnavailable, NotPrimary
from coordinator.features.tasks.model import Priority
from worker_agent.tasks.backends.endpoint import Endpoint
from worker_agent.tasks.backends.interface import TIMEOUT_S

DEFAULT_PORT = 6379
POP_WAIT_S = 5
"""A blocking pop returns after this long, which distinguishes an idle server from an unreachable one."""
ABANDONED_LIST_TTL_S = 3_600
SAFE_SETTINGS = {
    "appendonly": ("yes", "a restart loses the tasks since the last snapshot"),
    "appendfsync": ("always", "a power failure loses the latest tasks"),
    "maxmemory-policy": ("noeviction", "it may evict tasks when its memory is full"),
}
"""The required value of each setting, and the risk of any other."""

# ARGV: fence. The empty member keeps the index from disappearing: during a slot migration, Redis Cluster refuses a
# script unless all of its keys exist.
_OPEN = """
if tonumber(redis.call('HGET', KEYS[1], '#fence') or 0) > tonumber(ARGV[1]) then return 0 end
redis.call('HSET', KEYS[1], '#fence', ARGV[1], '#commits', 0)
redis.call('ZADD', KEYS[2], 0, '')
return 1
"""

# ARGV: fence, commit count, number of deleted keys, the deleted keys, then key and value pairs.
# Lua unpacks at most 8,000 values at a time.
_COMMIT = """
local writer = redis.call('HMGET', KEYS[1], '#fence', '#commits')
if writer[1] ~= ARGV[1] or writer[2] ~= ARGV[2] then return 0 end
redis.call('HINCRBY', KEYS[1], '#commits', 1)
local last_deleted = 3 + ARGV[3]
for first = 4, last_deleted, 1000 do
    local last = math.min(first + 999, last_deleted)
    redis.call('HDEL', KEYS[1], unpack(ARGV, first, last))
    redis.call('ZREM', KEYS[2], unpack(ARGV, first, last))
end
for first = last_deleted + 1, #ARGV, 1000 do
    local last = math.min(first + 999, #ARGV)
    if redis.call('HSET', KEYS[1], unpack(ARGV, first, last)) > 0 then
        local members = {}
        for i = first, last, 2 do
            members[#members + 1] = '0'
            members[#members + 1] = ARGV[i]
        end
        redis.call('ZADD', KEYS[2], unpack(members))
    end
end
return 1
"""

# ARGV: lower bound, upper bound, limit.
_SCAN = """
local rows = {}
for i, key in ipairs(redis.call('ZRANGEBYLEX', KEYS[2], ARGV[1], ARGV[2], 'LIMIT', 0, ARGV[3])) do
    rows[i] = {key, redis.call('HGET', KEYS[1], key)}
end
return rows
"""

# ARGV: batch, time to live.
_PUSH = """
redis.call('RPUSH', KEYS[1], ARGV[1])
redis.call('EXPIRE', KEYS[1], ARGV[2])
"""


class _Connection:
    """A redis-py client that connects on first use and does not retry."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.endpoint = Endpoint("Redis", url)
        self._client: Any = None
        self._is_closed = False

    async def call(self, *command: str | bytes | int, timeout_s: float = TIMEOUT_S) -> Any:
        """Run one command. Raises BackendUnavailable."""
        if self._is_closed:
            raise self.endpoint.unavailable("connection closed")
        async with self.endpoint.request(timeout_s):
            if self._client is None:
                self._client = self._make_client()
            return await self._client.execute_command(*command)

    async def check_settings(self) -> list[str]:
        """Return the warnings for every server, including replicas. Raises BackendUnavailable."""
        async with self.endpoint.request():
            client = self._client = self._make_client()
            if not isinstance(client, RedisCluster):
                return await self._check_server(self.endpoint.address)
            await client.initialize()
            checks = [self._check_server(node.name, target_nodes=node) for node in client.get_nodes()]
            return sorted(warning for warnings in await asyncio.gather(*checks) for warning in warnings)

    async def _check_server(self, address: str, **target: ClusterNode) -> list[str]:
        found: dict[str, str] = {}
        try:
            for name in SAFE_SETTINGS:  # Before Redis 7, CONFIG GET takes one name.
                found |= await self._client.config_get(name, **target)
        except ResponseError as error:
            wanted = ", ".join(f"{name} {value}" for name, (value, _) in SAFE_SETTINGS.items())
            reason = self.endpoint.redact(str(error))
            return [f"Redis at {address} denies CONFIG GET ({reason}); check yourself that it has {wanted}"]
        return [
            f"Redis at {address} has {name} {found.get(name, 'unset')}, so {risk}; set it to {value}"
            for name, (value, risk) in SAFE_SETTINGS.items()
            if found.get(name) != value
        ]

    def _make_client(self) -> Redis | RedisCluster:
        options: dict[str, Any] = {
            "protocol": 2,
            "retry": Retry(NoBackoff(), 0),
            "socket_timeout": None,
            "max_connections": 10_000,  # The library fails, rather than queues, a read beyond this limit.
        }
        url = urlsplit(self._url)
        if not url.scheme.endswith("+cluster"):
            return Redis.from_url(self._url, **options)
        addresses = [urlsplit(f"//{address}") for address in self.endpoint.address.split(",")]
        seeds = [ClusterNode(address.hostname or "", address.port or DEFAULT_PORT) for address in addresses]
        credentials = url.netloc.removesuffix(self.endpoint.address)
        without_hosts = f"{url.scheme.removesuffix('+cluster')}://{credentials}{url.path}?{url.query}"
        return RedisCluster.from_url(without_hosts, startup_nodes=seeds, require_full_coverage=False, **options)

    async def close(self) -> None:
        self._is_closed = True
        if self._client is not None:
            with contextlib.suppress(BackendUnavailable):
                async with self.endpoint.request():
                    await self._client.aclose()
                    if isinstance(self._client, RedisCluster):  # After a node failure, aclose() does nothing.
                        for node in (*self._client.get_nodes(), *self._client.nodes_manager.startup_nodes.values()):
                            await node.disconnect()


async def check_settings(url: str) -> list[str]:
    """Return a warning for each setting that can lose tasks, or for settings that cannot be read."""
    connection = _Connection(url)
    try:
        return await connection.check_settings()
    except BackendUnavailable as error:
        return [f"settings not checked: {error}"]
    finally:
        await connection.close()


def _key(cluster: str, partition: str, name: str) -> str:
    return f"fleet:{{{cluster}:{partition}}}:{name}"


class RedisStore:
    """A RecordStore in Redis. Row keys must not start with "#"."""

    def __init__(self, url: str, cluster: str, partition: str) -> None:
        self._connection = _Connection(url)
        self._records = _key(cluster, partition, "records")
        self._index = _key(cluster, partition, "index")
        self._fence = 0
        self._commits = 0

    async def open(self, fence: int) -> None:
        self._fence = fence
        if not await self._run(_OPEN, fence):
            raise NotPrimary(f"a newer dispatcher has opened {self._records} in Redis")

    async def commit(self, rows: Mapping[str, bytes | None]) -> None:
        deleted = [key for key, value in rows.items() if value is None]
        written: list[str | bytes] = []
        for key, value in rows.items():
            if value is not None:
                written += (key, value)
        if not await self._run(_COMMIT, self._fence, self._commits, len(deleted), *deleted, *written):
            raise self._fenced()
        self._commits += 1

    async def read(self, keys: Sequence[str]) -> list[bytes | None]:
        commits_min = self._commits
        fence, commits, *values = await self._connection.call("HMGET", self._records, "#fence", "#commits", *keys)
        if fence is None or int(fence) != self._fence or int(commits) < commits_min:
            raise self._fenced()
        return list(values)

    async def scan(self, prefix: str, after: str, limit: int) -> list[tuple[str, bytes]]:
        lower = f"({after}" if after >= prefix else f"[{prefix}"
        rows = await self._run(_SCAN, lower, f"({prefix}".encode() + b"\xff", limit)
        return [(key.decode(), value) for key, value in rows if value is not None]

    async def close(self) -> None:
        await self._connection.close()

    async def _run(self, script: str, *arguments: str | bytes | int) -> Any:
        # EVALSHA would save under 1 KiB per batch, but needs the script reloaded after each failover and slot move.
        return await self._connection.call("EVAL", script, 2, self._records, self._index, *arguments)

    def _fenced(self) -> NotPrimary:
        return NotPrimary(f"another dispatcher has opened {self._records}, or Redis has lost writes to it")


class RedisBacklog:
    """A Backlog in a Redis list. Each object has its own list, so a deposed dispatcher cannot pop from it."""

    def __init__(self, url: str, cluster: str, partition: str, queue: str) -> None:
        self._connection = _Connection(url)
        self._list = _key(cluster, partition, f"{queue}:{secrets.token_hex(8)}")

    async def open(self) -> None:
        await self._connection.call("LLEN", self._list)

    async def publish(self, tasks: Sequence[tuple[str, Priority]]) -> None:
        if tasks:
            batch = " ".join(task_id for task_id, _ in tasks)
            await self._connection.call("EVAL", _PUSH, 1, self._list, batch, ABANDONED_LIST_TTL_S)

    async def receive(self) -> list[str]:
        while True:
            if popped := await self._connection.call("BLPOP", self._list, POP_WAIT_S, timeout_s=POP_WAIT_S + TIMEOUT_S):
                return str(popped[1], "ascii").split()

    async def ack(self, task_ids: Sequence[str]) -> None:
        """Do nothing: `receive` has already removed the ids."""

    async def close(self) -> None:
        await self._connection.close()
