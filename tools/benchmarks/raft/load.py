"""The Raft benchmark's load generator, shared by all systems.

It runs on one event loop in this process, with one gRPC channel per member. During faults, writes are sent at a fixed
rate without waiting for earlier ones, so that a hanging write cannot hide a recovery.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

import grpc

from coordinator.common.config.addresses import split_address
from coordinator.local.daemons import Daemon

WRITE_TIMEOUT_S = 30.0
ATTEMPT_TIMEOUT_S = 5.0
ATTEMPT_EVERY_S = 0.01
FAILOVER_TIMEOUT_S = 30.0
READY_TIMEOUT_S = 60.0
POLL_S = 0.005
QUIET_AFTER_S = 0.5
"""How long to keep observing the successor after a stopped leader exits."""
WARM_UP_S = 1.0


class Writer(Protocol):
    """A client's connection to one member."""

    async def write(self, number: int, timeout_s: float) -> None:
        """Commit one small command, made distinct by `number`. Raises AioRpcError."""

    async def write_many(self, number: int, timeout_s: float) -> int:
        """Commit many commands in one call and return their count."""

    async def raft_position(self) -> tuple[bool, int]:
        """Return whether the member leads, and its applied index (0 if it knows no leader). Raises AioRpcError."""

    async def close(self) -> None:
        """Close the connection."""


class System(Protocol):
    """Three members that replicate a log."""

    name: str
    ids: list[str]
    addresses: dict[str, str]

    def process(self, member_id: str) -> Daemon: ...

    async def connect(self, member_id: str) -> Writer:
        """Open a new connection to a listening member."""

    async def prepare(self, writer: Writer) -> None:
        """Create the objects that the writes modify."""

    def close(self) -> None: ...


class Load:
    """The clients of one system. The system runs for the duration of this async context manager."""

    def __init__(self, system: System) -> None:
        self.system = system
        self._writers: dict[str, Writer] = {}
        self._number = 0

    async def __aenter__(self) -> Load:
        try:
            for member_id in self.system.ids:
                self.system.process(member_id).start()
            for member_id in self.system.ids:
                await self.reconnect(member_id)
            await self.system.prepare(self._writers[await self.leader()])
        except BaseException:
            self.system.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        for writer in self._writers.values():
            await writer.close()
        await asyncio.to_thread(self.system.close)

    # Members

    async def reconnect(self, member_id: str) -> None:
        """Wait until the member listens, then open a new connection, since the old one may be in backoff."""
        if member_id in self._writers:
            await self._writers.pop(member_id).close()
        host, port = split_address(self.system.addresses[member_id])
        give_up_at_s = time.monotonic() + READY_TIMEOUT_S
        while True:
            try:
                _, stream = await asyncio.open_connection(host, port)
                stream.close()
                break
            except OSError:
                process = self.system.process(member_id)
                if process.exit_status is not None or time.monotonic() > give_up_at_s:
                    raise RuntimeError(f"{member_id} does not answer: {process.last_log_line()}") from None
                await asyncio.sleep(POLL_S)
        self._writers[member_id] = await self.system.connect(member_id)

    async def leader(self) -> str:
        """Wait for a leader and return its ID."""
        give_up_at_s = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < give_up_at_s:
            for member_id, writer in list(self._writers.items()):
                try:
                    is_leader, index = await writer.raft_position()
                except grpc.aio.AioRpcError:
                    continue
                if is_leader and index:
                    return member_id
            await asyncio.sleep(POLL_S)
        raise RuntimeError(f"no member of {self.system.name} leads within {READY_TIMEOUT_S:g} s")

    async def applied_index(self, member_id: str) -> int:
        """Return the member's applied index, or 0 if it is unreachable or knows no leader."""
        try:
            return (await self._writers[member_id].raft_position())[1]
        except grpc.aio.AioRpcError:
            return 0

    async def wait_applied(self, member_id: str, index: int) -> None:
        """Wait until the member has applied the log up to `index`."""
        give_up_at_s = time.monotonic() + READY_TIMEOUT_S
        while await self.applied_index(member_id) < index:
            if time.monotonic() > give_up_at_s:
                raise RuntimeError(f"{member_id} did not reach index {index} within {READY_TIMEOUT_S:g} s")
            await asyncio.sleep(POLL_S)

    async def follower(self) -> str:
        """Return the ID of a follower."""
        leader = await self.leader()
        return next(member_id for member_id in self.system.ids if member_id != leader)

    async def bring_back(self, member_id: str) -> float:
        """Start a member and return the seconds it takes to reach the leader's applied index."""
        leader_index = await self.applied_index(await self.leader())
        begun_s = time.perf_counter()
        self.system.process(member_id).start()
        await self.reconnect(member_id)
        await self.wait_applied(member_id, leader_index)
        return time.perf_counter() - begun_s

    # Steady load

    def _next(self) -> int:
        self._number += 1
        return self._number

    async def latencies_ms(self, member_id: str, count: int) -> list[float]:
        """Measure the latencies of sequential writes through the member."""
        writer, taken = self._writers[member_id], []
        for turn in range(count + count // 10):
            begun_s = time.perf_counter()
            await writer.write(self._next(), WRITE_TIMEOUT_S)
            if turn >= count // 10:
                taken.append((time.perf_counter() - begun_s) * 1_000)
        return taken

    async def commits_per_s(self, member_id: str, clients: int, seconds: float, *, library: bool = False) -> float:
        """Measure throughput with `clients` concurrent writers through the member."""
        writer = self._writers[member_id]
        write = getattr(writer, "write_with_library", writer.write) if library else writer.write

        async def one() -> int:
            await write(self._next(), WRITE_TIMEOUT_S)
            return 1

        return await _rate(one, clients, seconds)

    async def batched_per_s(self, member_id: str, clients: int, seconds: float) -> float:
        """Measure commands per second, using the largest batches that the system accepts."""
        writer = self._writers[member_id]
        return await _rate(lambda: writer.write_many(self._next(), WRITE_TIMEOUT_S), clients, seconds)

    async def fill(self, member_id: str, clients: int, count: int) -> None:
        """Commit `count` commands."""
        writer, until = self._writers[member_id], self._number + count

        async def client() -> None:
            while self._number < until:
                await writer.write(self._next(), WRITE_TIMEOUT_S)

        await _all_of([client() for _ in range(clients)])

    # Faults

    async def failover_s(self) -> float:
        """Measure the time from kill -9 of the leader to the next acknowledged write, then restart the member."""
        leader = await self.leader()
        survivors = [member_id for member_id in self.system.ids if member_id != leader]
        begun_s = time.perf_counter()
        # kill() waits for the process to exit, so the old leader cannot acknowledge any later write.
        self.system.process(leader).kill()
        attempts = _Attempts(self, survivors)
        try:
            async with asyncio.timeout(FAILOVER_TIMEOUT_S):
                acknowledged_s = await attempts.first()
        finally:
            await attempts.stop()
        await self.bring_back(leader)
        return acknowledged_s - begun_s

    async def clean_stop_s(self) -> tuple[float, float]:
        """SIGTERM the leader. Return the longest gap between acknowledged writes and the time until it exits."""
        leader = await self.leader()
        process = self.system.process(leader)
        attempts = _Attempts(self, [member_id for member_id in self.system.ids if member_id != leader])
        try:
            await attempts.first()
            await asyncio.sleep(QUIET_AFTER_S)
            begun_s = time.perf_counter()
            process.request_stop()
            if not await asyncio.to_thread(process.wait):
                raise RuntimeError(f"{leader} of {self.system.name} had to be killed")
            ended_s = time.perf_counter()
            await asyncio.sleep(QUIET_AFTER_S)
            await attempts.first(since_s=time.perf_counter())
        finally:
            await attempts.stop()
        times = sorted(acknowledged_s for acknowledged_s in attempts.acknowledged if acknowledged_s >= begun_s - 0.1)
        gap_s = max(after - before for before, after in itertools.pairwise(times))
        await self.bring_back(leader)
        return gap_s, ended_s - begun_s

    async def attempt(self, member_id: str) -> bool:
        """Send one write and return whether it was acknowledged."""
        try:
            await self._writers[member_id].write(self._next(), ATTEMPT_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return False
        return True


class _Attempts:
    """Sends writes at a fixed rate, round-robin over the members, until stopped."""

    def __init__(self, load: Load, member_ids: Sequence[str]) -> None:
        self.acknowledged: list[float] = []
        """When writes were acknowledged."""
        self._load = load
        self._member_ids = member_ids
        self._news = asyncio.Event()
        self._running: set[asyncio.Task[None]] = set()
        self._sender = asyncio.create_task(self._send())

    async def _send(self) -> None:
        turn = 0
        while True:
            task = asyncio.create_task(self._attempt(self._member_ids[turn % len(self._member_ids)]))
            self._running.add(task)
            task.add_done_callback(self._running.discard)
            turn += 1
            await asyncio.sleep(ATTEMPT_EVERY_S)

    async def _attempt(self, member_id: str) -> None:
        if await self._load.attempt(member_id):
            self.acknowledged.append(time.perf_counter())
            self._news.set()

    async def first(self, since_s: float = 0.0) -> float:
        """Wait for the first write acknowledged after `since_s` and return the time of the ack."""
        while True:
            for acknowledged_s in self.acknowledged:
                if acknowledged_s >= since_s:
                    return acknowledged_s
            self._news.clear()
            await self._news.wait()

    async def stop(self) -> None:
        """Stop sending and cancel the writes in flight."""
        tasks = [self._sender, *self._running]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _rate(do: Callable[[], Awaitable[int]], clients: int, seconds: float) -> float:
    """Call `do` from concurrent clients and return the sum of its results per second, excluding the warm-up."""
    begin_s = time.perf_counter() + min(WARM_UP_S, seconds / 4)
    end_s = begin_s + seconds
    done = 0

    async def client() -> None:
        nonlocal done
        while time.perf_counter() < end_s:
            count = await do()
            if begin_s <= time.perf_counter() < end_s:
                done += count

    await _all_of([client() for _ in range(clients)])
    return done / seconds


async def _all_of(works: list[Awaitable[None]]) -> None:
    async with asyncio.TaskGroup() as group:
        for work in works:
            group.create_task(_await(work))


async def _await(work: Awaitable[None]) -> None:
    await work
