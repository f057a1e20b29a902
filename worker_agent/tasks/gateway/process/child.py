"""The gateway inside its own process. It is a client of the cluster, and learns the rest from its worker."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn, assert_never

from coordinator.api.v1.token_pb2 import SyncTokensResponse
from coordinator.client import AsyncClusterClient
from coordinator.common.model import Clock, Monotonic, SystemClock, WallMs
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.runtime import logs
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.entry_point import new_event_loop
from coordinator.common.runtime.heap import collect_when_due, shorten_collections, trim_periodically
from coordinator.common.runtime.threads import in_thread
from coordinator.common.tls import credentials as tls
from coordinator.common.tls.certificates import CertificateFiles
from worker_agent.base.link.client import Links
from worker_agent.base.link.relay import Relays
from worker_agent.cluster.context import find_shard_workers
from worker_agent.common.protocol.channel import RuntimeChannel
from worker_agent.common.protocol.requests import Request, Response
from worker_agent.tasks.gateway.process.forwarding import forward_records
from worker_agent.tasks.gateway.process.protocol import (
    Close,
    GatewayCommand,
    GatewayReport,
    Leave,
    Listen,
    Update,
    WorkerView,
)
from worker_agent.tasks.gateway.server import Gateway
from worker_agent.tasks.load.unserved import Unserved
from worker_agent.tasks.rpc.authentication import Authentication

VIEW_AGE_S_MAX = 5.0
"""A worker that has been silent for longer counts as unhealthy. It sends its state every second."""
SHARD_MAP_INTERVAL_S = 2.0

_log = logging.getLogger(__name__)


def run(*, channel_descriptor: int, links_descriptor: int, listener_descriptors: list[int]) -> NoReturn:
    """Serve until the channel to the worker closes, and then exit."""
    shorten_collections()
    listeners = [socket.socket(fileno=each) for each in listener_descriptors]

    async def serve() -> None:
        child = _Child(socket.socket(fileno=links_descriptor), listeners)
        await asyncio.get_running_loop().connect_accepted_socket(
            lambda: child.channel, socket.socket(fileno=channel_descriptor)
        )
        forward_records(child.channel)
        await child.channel.run()

    new_event_loop().run_until_complete(serve())
    os._exit(0)  # Nothing is left to save, and the worker's next start needs the port.


class _Worker:
    """The worker as its gateway process sees it. Implements `WebhookHost`, and `Clock` with the cluster's time."""

    def __init__(self, channel: RuntimeChannel, view: WorkerView) -> None:
        self._channel = channel
        self._local: Clock = SystemClock()
        self.paths: list[str] = []
        self.update(view)

    def update(self, view: WorkerView) -> None:
        self.view = view
        self.paths[:] = view.webhook_paths  # The routes have this very list.
        self._updated_s = self.monotonic()

    @property
    def has_app(self) -> bool:
        return self.view.has_app

    async def call[R](self, command: Request[R]) -> R:
        return await self._channel.call(command, is_interruptible=True)

    def health(self) -> str:
        return self.view.health if self.monotonic() - self._updated_s < VIEW_AGE_S_MAX else "unhealthy"

    def monotonic(self) -> Monotonic:
        return self._local.monotonic()

    def wall_ms(self) -> WallMs:
        return WallMs(round(1000 * self.monotonic() + self.view.clock_offset_ms))


class _Child:
    """Carries out the worker's commands. `links_socket` takes the far end of each link to that worker."""

    def __init__(self, links_socket: socket.socket, listeners: list[socket.socket]) -> None:
        self.channel = RuntimeChannel(GatewayCommand, self._serve)
        self._links_socket = links_socket
        links_socket.setblocking(False)
        self._pause: asyncio.TimerHandle | None = None
        self._listeners = listeners
        self._unserved = Unserved()
        self._background = BackgroundTasks(lambda _, error: _log.error("background task failed", exc_info=error))

    async def _serve(self, _key: int, command: GatewayCommand) -> Response:
        match command:
            case Listen():
                await self._listen(command)
                return command.respond(None)
            case Update():
                self._update(command.view)
                self._accept_while_informed()
                unserved_ms = self._unserved.take_ms(asyncio.get_running_loop().time())
                return command.respond(GatewayReport(unserved_ms=unserved_ms, token_uses_ms=self._tokens.take_uses()))
            case Leave():
                await self._gateway.leave()
                return command.respond(None)
            case Close():
                await self._gateway.close()
                return command.respond(None)
            case _:
                assert_never(command)

    async def _listen(self, command: Listen) -> None:
        self._is_shared = command.is_shared
        self._certificate_generation = command.view.certificate_generation
        self._credentials = None
        if command.certificate_files:
            self._credentials = tls.load(CertificateFiles(*map(Path, command.certificate_files)))
            self._credentials.stop_polling()
        self._worker = _Worker(self.channel, command.view)
        self._client = self._connect(command)
        self._update(command.view)

        authentication = Authentication(command.sign_in, self._client, SystemClock())
        self._tokens = authentication.tokens
        self._tokens.load(SyncTokensResponse.FromString(command.tokens))
        authentication.start_polling()
        for work in (self._follow_catalog(), self._follow_shard_map(), collect_when_due(), trim_periodically()):
            self._background.spawn(work)
        self._gateway = Gateway(
            command.settings,
            self._client,
            self._tokens,
            self._worker,
            credentials=self._credentials,
            clock=self._worker,
            health=self._worker.health,
            sign_in=command.sign_in,
            unserved=self._unserved,
            cluster_version=lambda: self._worker.view.cluster_version,
        )
        await self._gateway.start(self._listeners)

    def _connect(self, command: Listen) -> AsyncClusterClient:
        client = AsyncClusterClient(command.view.masters, credentials=self._credentials)
        client.task_router.catalog.instance_id = command.settings.id
        links = Links(self._credentials, command.link_methods)
        links.slowdown = lambda: self._worker.view.link_slowdown
        links.set_parent(command.grpc_address, self._open_link)
        shard_workers = partial(find_shard_workers, client.state_calls, SHARD_MAP_INTERVAL_S)
        relays = Relays(links, shard_workers, client.worker_connections.retire)
        client.worker_connections.use_links(links.channel, relays.grpc_address)
        return client

    def _open_link(self) -> socket.socket:
        """Return a new connection to the worker. It needs no TLS, because nobody else can have it."""
        near, far = socket.socketpair()
        with far:
            socket.send_fds(self._links_socket, [b"L"], [far.fileno()])
        return near

    def _update(self, view: WorkerView) -> None:
        if view.certificate_generation != self._certificate_generation:
            self._background.spawn(self._reload_certificate(view.certificate_generation))
        self._worker.update(view)
        masters = self._client.master_connections
        masters.learn(view.masters)
        masters.digests.announce(view.digests, view.grant_due_s)
        logs.set_level(view.log_level)

    async def _reload_certificate(self, generation: int) -> None:
        assert self._credentials is not None
        with suppress(ConfigError):  # The worker reports unusable files, and its next update tries again.
            await in_thread(self._credentials.reload)
            self._certificate_generation = generation

    def _accept_while_informed(self) -> None:
        """Leave a shared port to the other workers once ours is silent. One failed health check counts for all."""
        if not self._is_shared:
            return
        if self._pause:
            self._pause.cancel()
        listener = self._gateway.listener
        listener.start_accepting()
        self._pause = asyncio.get_running_loop().call_later(VIEW_AGE_S_MAX, listener.stop_accepting)

    # These tables are fetched in advance, so that requests are served while the masters are down.

    async def _follow_catalog(self) -> None:
        catalog = self._client.task_router.catalog
        while True:
            await catalog.wait_for_change(catalog.current)

    async def _follow_shard_map(self) -> None:
        shard_map = self._client.state_calls.map
        while True:
            with suppress(CoordinatorError):
                await shard_map.poll_workers(SHARD_MAP_INTERVAL_S)
            await shard_map.wait_for_workers(SHARD_MAP_INTERVAL_S)
