"""Serve one Attach stream, which carries everything between an instance and this worker's dispatcher and owners."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from functools import partial

from coordinator.api.v1.dispatch_pb2 import DispatcherFrame, InstanceFrame, InstanceHello
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.model.errors import InvalidRequest, OutcomeUnknown
from coordinator.fleet.tasks.catalog_cache import CatalogCache
from worker_agent.base.link.calls import Call
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.jobs import connect
from worker_agent.tasks.rpc.constraints import confine_frame

UNSENT_BYTES_MAX = 32 << 20
"""The worker stops reading an instance's frames while this many bytes wait to be sent to it."""


class InstanceStream:
    """The shard worker's end of one instance's Attach stream.

    `instance_weight` returns the balancing weight that the masters have for an instance. When the instance attaches
    again, the new stream replaces `AttachedInstance.wake`, which tells the old stream to end.
    """

    def __init__(
        self,
        owners: Owners,
        catalog: CatalogCache,
        constraints: WorkerConstraints | None,
        instance_weight: Callable[[str], float],
    ) -> None:
        self._owners = owners
        self._catalog = catalog
        self._constraints = constraints
        self._instance_weight = instance_weight
        self._has_frame = asyncio.Event()
        self._is_drained = asyncio.Event()
        self._wake = self._has_frame.set

    async def serve(
        self,
        first: InstanceFrame,
        frames: AsyncIterator[InstanceFrame],
        write: Callable[[DispatcherFrame], Awaitable[None]],
    ) -> None:
        """Run until the instance ends or replaces the stream, or the worker stops. `first` has the hello."""
        driver = self._owners.driver
        node = self._owners.node
        is_stateless = self._constraints is not None and not self._constraints.holds_shards
        instance = driver.apply(node.connect, first.hello, is_stateless, self._wake)
        reading = asyncio.create_task(self._read(instance, first, frames))
        stopping = asyncio.create_task(self._owners.closed.wait())
        verifying = asyncio.create_task(_verify_address(instance, first.hello))
        reading.add_done_callback(lambda _: self._has_frame.set())
        stopping.add_done_callback(lambda _: self._has_frame.set())
        try:
            while instance.wake is self._wake and not reading.done() and not stopping.done():
                self._has_frame.clear()
                frame = instance.take_frame()
                if frame is None:
                    self._is_drained.set()
                    await self._has_frame.wait()
                else:
                    await write(frame)
            if reading.done():
                reading.result()  # Raise its error, if any.
            raise OutcomeUnknown(f"worker {self._owners.worker_id} has ended the stream")
        finally:
            for task in (reading, stopping, verifying):
                task.cancel()
            if instance.wake is self._wake:
                driver.apply(node.disconnect, instance)

    async def _read(self, instance: AttachedInstance, first: InstanceFrame, rest: AsyncIterator[InstanceFrame]) -> None:
        frame: InstanceFrame | None = first
        while frame is not None:
            await self._until_ready(instance, frame)
            if instance.wake is not self._wake:
                return
            self._apply(instance, frame)
            if isinstance(rest, Call):  # Most frames need no waiting, and so no pass through the loop.
                frame = await rest.deliver_until_declined(partial(self._apply_if_ready, instance))
            else:
                frame = await anext(rest, None)

    async def _until_ready(self, instance: AttachedInstance, frame: InstanceFrame) -> None:
        while instance.unsent_bytes > UNSENT_BYTES_MAX:
            self._is_drained.clear()
            await self._is_drained.wait()
        if instance.is_stateless and frame.offers:  # The instance may have registered their pools just now.
            offered_pools = {offer.pool for offer in frame.offers}
            await self._catalog.get(lambda catalog: offered_pools <= set(catalog.pools))

    def _apply_if_ready(self, instance: AttachedInstance, frame: InstanceFrame) -> bool:
        may_wait = instance.unsent_bytes > UNSENT_BYTES_MAX or (instance.is_stateless and frame.offers)
        if may_wait or instance.wake is not self._wake:
            return False
        self._apply(instance, frame)
        return True

    def _apply(self, instance: AttachedInstance, frame: InstanceFrame) -> None:
        node = self._owners.node
        if instance.is_stateless:
            weight = self._instance_weight(instance.id)
            confine_frame(frame, instance.id, self._constraints, weight, node.context.catalog)
        self._owners.driver.apply(node.on_frame, instance, frame)


async def _verify_address(instance: AttachedInstance, hello: InstanceHello) -> None:
    """Store an instance's address if it accepts a connection. Only then does a later refusal show that it is dead."""
    if not hello.address:
        return
    with suppress(OSError, ValueError, InvalidRequest):
        address = await connect(hello.address)
        if address and instance.incarnation == hello.incarnation:
            instance.address = address
