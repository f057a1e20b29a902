"""Find out whether the instances that hold attempts are dead, and pass their leases on to the next dispatcher.

    holder/ID    in the embedded store: a `HolderRecord`

A disconnected holder is dead if its address refuses connections. That counts only for an address that has accepted one
while the same process was attached, so a wrong or filtered address proves nothing. A firewall can still start to refuse
for a live holder. Its attempts then run twice, and their journals' fences let only one commit.

Storing every renewal would cost a commit per heartbeat. The last one is stored only while a holder is disconnected or
overdue, and is cleared before the next one is confirmed. Without it, a new dispatcher counts from its own start and
stores that, so further moves extend nothing.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from coordinator.api.v1.dispatch_pb2 import ExecutorHello, HolderRecord
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model import Clock
from coordinator.common.model.errors import InvalidRequest, TooFewReplicas
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from worker_agent.state.embedded import RecordStore
from worker_agent.tasks.dispatcher.decisions.machine import OVERDUE_LEASES, DispatchMachine, Instance
from worker_agent.tasks.dispatcher.records import scan_rows

HOLDER = "holder/"
CONNECT_TIMEOUT_S = 3.0
"""Windows takes 2 s to report a refusal."""


async def connect(address: str) -> str:
    """Open and close a TCP connection, and return the numeric address that accepted it. Raises OSError."""
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, *split_address(address))
    peer = transport.get_extra_info("peername")
    transport.close()
    if not peer:
        raise ConnectionResetError(address)
    return join_address(*peer[:2])


class _Holder(NamedTuple):
    """A `HolderRecord` on this process's monotonic clock."""

    incarnation: str
    address: str
    renewed_at_s: float | None


class Holders:
    """Follows a machine's instances. `post` applies a change in the next turn. Methods raise the store's errors."""

    def __init__(
        self,
        home: RecordStore,
        machine: DispatchMachine,
        clock: Clock,
        lease_s: float,
        tasks: BackgroundTasks,
        post: Callable[[Callable[[], None]], None],
    ) -> None:
        self.wake_at_s = math.inf
        """When `update` is due even if nothing happens."""
        self._home = home
        self._machine = machine
        self._clock = clock
        self._overdue_s = OVERDUE_LEASES * lease_s
        self._tasks = tasks
        self._post = post
        self._stored: dict[str, _Holder] = {}
        self._probing: set[str] = set()

    async def load(self) -> None:
        """Give the recovered instances what earlier dispatchers knew about them."""
        async for key, value in scan_rows(self._home, HOLDER):
            instance_id, record, renewed_at_s = key.removeprefix(HOLDER), HolderRecord.FromString(value), None
            if record.renewed_unix_ms:
                renewed_at_s = self._clock.monotonic() - max(0, self._clock.wall_ms() - record.renewed_unix_ms) / 1000
            self._stored[instance_id] = _Holder(record.incarnation, record.address, renewed_at_s)
            if (instance := self._machine.instances.get(instance_id)) and instance.incarnation == record.incarnation:
                instance.address = record.address
                instance.heard_at_s = math.inf if renewed_at_s is None else renewed_at_s

    async def verify(self, hello: ExecutorHello) -> None:
        """Tell the machine if the address of an instance that has just attached accepts connections."""
        with suppress(OSError, ValueError, InvalidRequest):
            address = await connect(hello.address)
            self._post(partial(self._machine.on_reached, hello.instance_id, hello.incarnation, address))

    async def update(self) -> None:
        """Probe the disconnected holders, and store what has changed. Call this before sending a turn's frames."""
        instances, now_s = self._machine.instances, self._clock.monotonic()
        changes: dict[str, _Holder | None] = dict.fromkeys(self._stored.keys() - instances.keys())
        self.wake_at_s = math.inf
        for instance in instances.values():
            renewed_at_s = None
            if instance.running:
                if instance.is_connected and now_s < (overdue_at_s := instance.heard_at_s + self._overdue_s):
                    self.wake_at_s = min(self.wake_at_s, overdue_at_s)
                else:
                    renewed_at_s = instance.heard_at_s
                if instance.may_be_dead and instance.id not in self._probing:
                    self._probing.add(instance.id)
                    self._tasks.spawn(self._probe(instance.id))
            elif instance.id not in self._stored:
                continue
            if (fields := (instance.incarnation, instance.address, renewed_at_s)) != self._stored.get(instance.id):
                changes[instance.id] = _Holder(*fields)
        if changes:
            with suppress(TooFewReplicas):  # Renewing leases matters more. The next turn tries again.
                await self._home.commit({HOLDER + key: each and self._encode(each) for key, each in changes.items()})
                self._stored = {key: each for key, each in (self._stored | changes).items() if each}

    def _encode(self, holder: _Holder) -> bytes:
        record = HolderRecord(incarnation=holder.incarnation, address=holder.address)
        if holder.renewed_at_s is not None:
            record.renewed_unix_ms = self._clock.wall_ms() - int(1000 * (self._clock.monotonic() - holder.renewed_at_s))
        return record.SerializeToString()

    async def _probe(self, instance_id: str) -> None:
        backoff = Backoff(0.02, 0.5)  # A dying process can close its stream before its listening socket.
        while (instance := self._machine.instances.get(instance_id, Instance(instance_id))).may_be_dead:
            on_refused = partial(self._machine.on_refused, instance_id, instance.incarnation)
            try:
                await connect(instance.address)
            except ConnectionRefusedError:
                self._post(on_refused)
            except OSError:
                pass
            await asyncio.sleep(backoff.next_s())
        self._probing.remove(instance_id)
