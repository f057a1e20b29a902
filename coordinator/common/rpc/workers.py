"""A pool with one connection per worker, used by clients and by workers that forward requests.

The pool connects before a request is sent. A connection failure is therefore definite: nothing was sent. Idle
connections are closed because workers come and go.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

import grpc
from grpc import aio

from coordinator.api.v1 import state_pb2, state_pb2_grpc
from coordinator.common.model.errors import Unreachable
from coordinator.common.rpc.channels import FAILED_IDLE_S, channel_options, is_connected, release_closed_channels
from coordinator.common.rpc.detours import Detours
from coordinator.common.rpc.forks import check_not_forked
from coordinator.common.rpc.state.pipeline import Pipeline
from coordinator.common.rpc.state.types import Message
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import Credentials, open_channel

if TYPE_CHECKING:
    from coordinator.api.v1.dispatch_pb2_grpc import DispatchServiceAsyncStub
    from coordinator.api.v1.launch_pb2_grpc import LaunchServiceAsyncStub
    from coordinator.api.v1.quota_pb2_grpc import QuotaServiceAsyncStub
    from coordinator.api.v1.schedule_pb2_grpc import ScheduleServiceAsyncStub
    from coordinator.api.v1.task_pb2_grpc import TaskServiceAsyncStub

CONNECT_TIMEOUT_S = 1.5
DOUBT_S = 0.25
"""How long connecting to a worker may take before the client looks for another worker to relay through."""
DETOUR_WAIT_S = 0.5
IDLE_S = 600.0
"""How long a connection may be unused before it is closed. Longer than any call except an open-ended stream."""
SHARD_METADATA = "coordinator-shard"
"""The metadata key for "ID:EPOCH": the target shard and the sender's latest known epoch."""


class InProcessWorker(NamedTuple):
    """The worker that runs in this process. State operations that it sends to itself bypass gRPC."""

    address: str
    ask: Callable[[state_pb2.Operation, float, int, int], asyncio.Future[Any]]
    """Submits `(operation, timeout_s, shard_id, epoch)` and returns a future for the response, like `Pipeline.ask`."""


def _stub(service: str, *, may_reroute: bool) -> cached_property[Any]:
    """Declare a stub that is imported on first use, so that a program loads only the services that it calls."""

    def create(link: WorkerLink) -> Any:
        module = import_module(f"coordinator.api.v1.{service.lower()}_pb2_grpc")
        return getattr(module, f"{service}ServiceStub")(link.direct if may_reroute else link.channel)

    return cached_property(create)


@dataclass(eq=False)
class WorkerLink:
    """The connection to one worker."""

    address: str
    channel: aio.Channel
    state: state_pb2_grpc.StateServiceAsyncStub
    pipeline: Pipeline
    """Carries state operations."""
    direct: aio.Channel
    """What carries the calls of tasks and quotas: the result of `WorkerLinks.reroute`."""
    used_at_s: float
    local: InProcessWorker | None = None
    answered_at_s: float = float("-inf")
    """When a routed call last succeeded, on the event loop's clock."""
    streams: int = 0
    """The number of open-ended streams, which keep the connection from being closed as idle."""
    is_bypassed: bool = False
    """Whether this connection stopped responding and was replaced by one relayed through another worker."""

    launches: ClassVar[cached_property[LaunchServiceAsyncStub]] = _stub("Launch", may_reroute=False)
    tasks: ClassVar[cached_property[TaskServiceAsyncStub]] = _stub("Task", may_reroute=True)
    dispatch: ClassVar[cached_property[DispatchServiceAsyncStub]] = _stub("Dispatch", may_reroute=True)
    quotas: ClassVar[cached_property[QuotaServiceAsyncStub]] = _stub("Quota", may_reroute=True)
    schedules: ClassVar[cached_property[ScheduleServiceAsyncStub]] = _stub("Schedule", may_reroute=False)

    def ask(self, request: Message, timeout_s: float, shard_id: int, epoch: int) -> Any:
        """Start one attempt and return a cancellable awaitable. `epoch` is the shard's latest known epoch.

        Fails with the errors of `Pipeline.ask` or with a gRPC error.
        """
        match request:
            case state_pb2.WriteRequest():
                operation = state_pb2.Operation(write=request)
            case state_pb2.ReadRequest():
                operation = state_pb2.Operation(read=request)
            case state_pb2.ScanRequest():
                operation = state_pb2.Operation(scan=request)
            case state_pb2.DescribeUserRequest():  # A separate RPC: it is rare, and open to more roles.
                metadata = ((SHARD_METADATA, f"{shard_id}:{epoch}"),)
                return self.state.DescribeUser(request, timeout=timeout_s, metadata=metadata)
        return (self.local or self.pipeline).ask(operation, timeout_s, shard_id, epoch)

    @property
    def has_failed(self) -> bool:
        """Whether the last connection attempt failed."""
        return self.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE

    def is_idle(self, now_s: float) -> bool:
        """Return whether the link has been unused for long enough to close it."""
        unused_s = now_s - self.used_at_s
        return not self.streams and (unused_s > IDLE_S or (unused_s > FAILED_IDLE_S and self.has_failed))

    async def close(self) -> None:
        """Close the pipeline and the channel."""
        try:
            await self.pipeline.close()
        finally:
            await self.channel.close()


class WorkerLinks:
    """A pool of connections to workers whose certificates have `role`. Bound to one event loop."""

    def __init__(self, credentials: Credentials | None, role: Role = Role.WORKER) -> None:
        self._credentials = credentials
        self._role = role
        self.local: InProcessWorker | None = None
        """The worker in this process, or None in a plain client. A worker sets it before its first call to itself."""
        self.reroute: Callable[[str, aio.Channel], aio.Channel] = lambda _, channel: channel
        """Hook that maps a worker's address and gRPC channel to the channel for task, dispatch and quota RPCs.

        The default returns the gRPC channel unchanged. A worker replaces the hook (`use_links`) to send most of these
        RPCs over its worker-to-worker connections (worker_agent/base/link).
        """
        self.dial_address: Callable[[str], str] = lambda address: address
        """Hook that maps a worker's address to the one to connect to, which is a loopback port if it is relayed.

        Call `retire` when the result for an address changes.
        """
        self._detours: Detours | None = None
        self._unreachable: set[str] = set()
        self._links: dict[str, WorkerLink] = {}
        self._generation = 0
        self._retired: list[WorkerLink] = []
        """Connections with an earlier certificate. They stay open for the calls in progress."""
        self._closing = BackgroundTasks()
        self._sweep: asyncio.TimerHandle | None = None

    def use_detours(self, workers: Callable[[], Awaitable[Collection[str]]]) -> None:
        """Reach a worker that does not answer through one of the others. `workers` returns their addresses."""
        self._detours = Detours(self._credentials, workers, self._on_rerouted)
        self.dial_address = self._detours.dial_address

    def use_links(self, reroute: Callable[[str, aio.Channel], aio.Channel], dial_address: Callable[[str], str]) -> None:
        """Install a worker's `reroute` and `dial_address` hooks, and turn off the client's own search for relays."""
        self._detours = None
        self.reroute = reroute
        self.dial_address = dial_address

    def on_silent(self, address: str) -> None:
        """Look for a relay to a worker that has left calls unanswered, in case only the direct route is down."""
        if self._detours:
            self._detours.search(address)

    def _on_rerouted(self, address: str) -> None:
        if address in self._links and self.dial_address(address) != address:
            self._links[address].is_bypassed = True
        self.retire(address)

    async def close(self) -> None:
        """Close all connections."""
        if self._sweep is not None:
            self._sweep.cancel()
        links, self._retired = [*self._links.values(), *self._retired], []
        self._links.clear()
        await asyncio.gather(*(link.close() for link in links), *self._closing)
        if self._detours:
            await self._detours.close()

    def retire(self, address: str) -> None:
        """Make later calls to a worker use a new connection."""
        if link := self._links.pop(address, None):
            self._retired.append(link)

    def is_open(self, address: str) -> bool:
        """Return whether the connection to a worker is ready."""
        link = self._links.get(address)
        return link is not None and link.channel.get_state() is grpc.ChannelConnectivity.READY

    def expect(self, address: str) -> None:
        """Open the stream to a worker in advance, so that the first operation does not wait for it."""
        self._link(address).pipeline.open()

    async def connect(self, address: str, timeout_s: float) -> WorkerLink:
        """Connect to a worker. Raise Unreachable if that fails or exceeds CONNECT_TIMEOUT_S."""
        link = self._link(address)
        if link.channel.get_state() is grpc.ChannelConnectivity.READY:
            return link
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        doubt = loop.call_later(DOUBT_S, self.on_silent, address)
        try:
            await _until_connected(link, timeout_s)
        except Unreachable:
            await self._await_detour(address, deadline_s - loop.time())
            if self._links.get(address, link) is link and not link.is_bypassed:
                raise
            link = self._link(address)
            await _until_connected(link, deadline_s - loop.time())
        finally:
            doubt.cancel()
        self._unreachable.discard(address)
        return link

    async def _await_detour(self, address: str, timeout_s: float) -> None:
        """Search for a detour. Only the first caller waits for it, so that a dead worker delays no failover."""
        if self._detours is None:
            return
        is_decided = self._detours.search(address)
        if address not in self._unreachable:
            self._unreachable.add(address)
            with suppress(TimeoutError):
                async with asyncio.timeout(min(DETOUR_WAIT_S, timeout_s)):
                    await is_decided.wait()

    def _link(self, address: str) -> WorkerLink:
        check_not_forked()
        now_s = asyncio.get_running_loop().time()
        if self._credentials and (generation := self._credentials.generation()) != self._generation:
            self._retired += self._links.values()
            self._links, self._generation = {}, generation
        link = self._links.get(address)
        if link is None:
            channel = open_channel(self.dial_address(address), channel_options(), self._credentials, self._role)
            stub = state_pb2_grpc.StateServiceStub(channel)
            local = self.local if self.local and self.local.address == address else None
            direct = self.reroute(address, channel)
            link = self._links[address] = WorkerLink(
                address, channel, stub, Pipeline(address, stub.Pipeline), direct=direct, used_at_s=now_s, local=local
            )
            self._close_idle(now_s)
            self._schedule_sweep()
        link.used_at_s = now_s
        return link

    def _schedule_sweep(self) -> None:
        if self._sweep is None:
            self._sweep = asyncio.get_running_loop().call_later(FAILED_IDLE_S, self._close_failed)

    def _close_failed(self) -> None:
        self._sweep = None
        self._close_idle(asyncio.get_running_loop().time())
        if self._links:  # Any call on a working link can be the one that starts the redialling.
            self._schedule_sweep()

    def _close_idle(self, now_s: float) -> None:
        idle = [link for link in (*self._links.values(), *self._retired) if link.is_idle(now_s)]
        self._links = {address: link for address, link in self._links.items() if link not in idle}
        self._retired = [link for link in self._retired if link not in idle]
        self._unreachable &= self._links.keys()
        if idle:
            self._closing.spawn(_close(idle), "close idle worker connections")


async def _until_connected(link: WorkerLink, timeout_s: float) -> None:
    try:
        async with asyncio.timeout(min(CONNECT_TIMEOUT_S, max(timeout_s, 0.001))):
            if not await is_connected(link.channel):
                raise Unreachable(f"cannot connect to worker at {link.address}")
    except TimeoutError:
        raise Unreachable(f"timed out connecting to worker at {link.address}") from None


async def _close(links: list[WorkerLink]) -> None:
    have_failed = any(link.has_failed for link in links)
    await asyncio.gather(*(link.close() for link in links))
    if have_failed:
        release_closed_channels()
