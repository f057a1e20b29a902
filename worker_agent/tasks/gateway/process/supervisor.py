"""Start a worker's gateway process, keep it informed, and replace it if it dies or hangs.

Invariant: at most one process accepts from the sockets at a time, and none outlives `close`.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Any, assert_never, cast

import psutil

from coordinator.api.v1.session_pb2 import GatewayStatus
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.background import run_in_background
from coordinator.common.runtime.backoff import backoff_s
from coordinator.common.runtime.processes import start_process
from coordinator.common.runtime.sockets import accept_forever
from coordinator.common.runtime.ticks import until_tick_s
from worker_agent.base.process import tree
from worker_agent.base.process.child import describe_exit
from worker_agent.base.process.environment import without_secrets
from worker_agent.base.process.priority import GATEWAY_NICE, lower_session_priority
from worker_agent.cluster.load.loops import LoopUse, read_loop_times
from worker_agent.common.protocol.channel import ChannelClosed, RuntimeChannel
from worker_agent.common.protocol.commands import AdmitCall, AnswerWebhook, RouteWebhook, VerifyWebhook
from worker_agent.common.protocol.requests import Request, Response
from worker_agent.tasks.gateway.process.forwarding import write_line, write_record
from worker_agent.tasks.gateway.process.protocol import (
    Audit,
    Close,
    GatewayRequest,
    Leave,
    Listen,
    Log,
    Update,
    WorkerView,
)
from worker_agent.tasks.gateway.webhooks import WebhookHost
from worker_agent.tasks.load.unserved import Unserved

UPDATE_INTERVAL_S = 1.0
SILENT_S_MAX = 20
"""How long a process may leave a command unanswered, beyond the time that the command itself may take."""
START_S_MAX = 120
RESTART_PAUSE_S_MIN = 0.5
RESTART_PAUSE_S_MAX = 10.0
REFUSALS_PER_S = 1_000

_log = logging.getLogger(__name__)


class _Process(asyncio.SubprocessProtocol):
    """One gateway process, from its start to its end."""

    def __init__(self, channel: RuntimeChannel, accept_link: Callable[[socket.socket], None]) -> None:
        self.channel = channel
        self._accept_link = accept_link
        self._exited = asyncio.Event()
        self._stack = AsyncExitStack()
        self._kill_reason = ""

    async def start(self, listeners: list[socket.socket]) -> None:
        """Start the process. Call `stop` even if this raises OSError."""
        loop = asyncio.get_running_loop()
        channel_socket, far_channel = socket.socketpair()
        links_socket, far_links = socket.socketpair()
        self._stack.enter_context(links_socket)
        with far_channel, far_links:
            await loop.connect_accepted_socket(lambda: self.channel, channel_socket)
            self._stack.callback(self.channel.abort)
            descriptors = [each.fileno() for each in (far_channel, far_links, *listeners)]
            self._transport = await start_process(
                self,
                [sys.executable, "-P", "-m", __package__, *map(str, descriptors)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=None,
                env=without_secrets(),
                pass_fds=descriptors,
                start_new_session=True,  # Linux divides its time among sessions first.
            )
        self._stack.push_async_callback(self._kill)
        self.id = self._transport.get_pid()
        tree.add(self.id, may_have_children=False)
        run_in_background(self._stack, lower_session_priority(self.id, GATEWAY_NICE))
        loop.add_reader(links_socket, self._receive_link, links_socket)
        self._stack.callback(loop.remove_reader, links_socket)

    def _receive_link(self, links_socket: socket.socket) -> None:
        data, descriptors, _, _ = socket.recv_fds(links_socket, 1, 1)
        for descriptor in descriptors:
            connection = socket.socket(fileno=descriptor)
            connection.set_inheritable(False)
            self._accept_link(connection)
        if not data:  # The process has ended.
            asyncio.get_running_loop().remove_reader(links_socket)

    async def call[R](self, command: Request[R], timeout_s: float) -> R:
        """Run a command. Raises its own error, or ChannelClosed if the process has ended or is silent for too long."""
        reply = self.channel.call(command)
        # Count the waits, so that a pause of the whole machine is not blamed on the process.
        for _ in range(round(timeout_s)):
            await asyncio.wait([reply], timeout=1)
            if reply.done():
                return reply.result()
        self._kill_reason = f"it did not answer for {timeout_s:.0f} s"
        raise ChannelClosed

    def process_exited(self) -> None:
        self._exited.set()

    async def _kill(self) -> None:
        self._transport.close()
        await self._exited.wait()

    async def stop(self) -> str:
        """End the process if it still runs, and say why it has ended. Idempotent."""
        await self._stack.aclose()
        if not self._exited.is_set():
            return "it did not start"
        return self._kill_reason or describe_exit(self._transport.get_returncode() or 0)


class GatewaySupervisor:
    """Serves a port through a gateway process. Call `spawn` and `start` in order, and `close` in any case.

    Args:
        listeners: The port's bound sockets, which this object closes.
        is_shared: Other workers accept from those sockets too.
        accept_link: Serves a connection as a link from this worker itself.
        close_timeout_s: How long `Gateway.leave` and `Gateway.close` may each take.
    """

    def __init__(
        self,
        listeners: list[socket.socket],
        *,
        is_shared: bool,
        accept_link: Callable[[socket.socket], None],
        tokens: TokenVerifier,
        unserved: Unserved,
        close_timeout_s: float,
    ) -> None:
        self._listeners = listeners
        self._is_shared = is_shared
        self._accept_link = accept_link
        self._tokens = tokens
        self._unserved = unserved
        self._close_timeout_s = close_timeout_s
        self._process: _Process | None = None
        self._is_serving = False
        self._supervising: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self.status = GatewayStatus()
        self.loop_use: LoopUse | None = None
        """How busy the process's event loop is, while it serves."""

    async def spawn(self) -> None:
        """Start a process, which imports its modules until `start` gives it work. Raises OSError."""
        self._process = _Process(RuntimeChannel(GatewayRequest, self._serve), self._accept_link)
        await self._process.start(self._listeners)

    async def start(
        self, webhooks: WebhookHost, *, listen: Callable[[], Listen], view: Callable[[], WorkerView]
    ) -> None:
        """Begin to serve. Raises CoordinatorError.

        Args:
            listen: Returns the first command for a process.
            view: Returns the worker's state. It is sent every second, and after `note_change`.
        """
        self._webhooks = webhooks
        self._listen = listen
        self._view = view
        await self._begin_serving()
        self._supervising = asyncio.create_task(self._supervise())

    def note_change(self) -> None:
        """Send the worker's state to the process now."""
        self._changed.set()

    async def leave(self) -> None:
        """Fail the health check, and let proxies move away."""
        if self._process and self._is_serving:
            with suppress(ChannelClosed):
                await self._process.call(Leave(), self._close_timeout_s + SILENT_S_MAX)

    async def close(self) -> None:
        """Close the port, let open requests finish, and end the process. Idempotent."""
        if self._supervising:
            self._supervising.cancel()
            await asyncio.wait([self._supervising])
        for each in self._listeners:  # Otherwise connections would wait here once the process has closed its copies.
            each.close()
        if self._process and self._is_serving:
            self._is_serving = False
            with suppress(ChannelClosed):
                await self._process.call(Close(), self._close_timeout_s + SILENT_S_MAX)
        if self._process:
            await self._process.stop()

    async def _begin_serving(self) -> None:
        process = self._process
        assert process is not None
        try:
            await process.call(self._listen(), START_S_MAX)
        except ChannelClosed:
            raise CoordinatorError(
                f"the gateway process cannot start: {await process.stop()}; see the worker's standard error"
            ) from None
        self._is_serving = True
        self.status.process_id = process.id

    async def _supervise(self) -> None:
        while True:
            assert self._process is not None
            try:
                await self._keep_informed(self._process)
            except ChannelClosed:
                pass
            except Exception:  # Nobody else would replace a process that gets no more updates.
                _log.exception("cannot update the gateway process")
            down_since_s = asyncio.get_running_loop().time()
            self._is_serving = False
            self.loop_use = None
            reason = await self._process.stop()
            _log.error("the gateway process has ended (%s); starting another", reason)
            restarts = self.status.restarts + 1
            self.status = GatewayStatus(restarts=restarts, last_exit=reason, exited_unix_ms=time.time_ns() // 1_000_000)
            await self._restart()
            if not self._is_shared:
                self._unserved.note(down_since_s)

    async def _keep_informed(self, process: _Process) -> None:
        """Update and measure a process until it fails. Raises ChannelClosed."""
        loop = asyncio.get_running_loop()
        process.channel.on_closed = self.note_change
        while True:
            self._changed.clear()
            report = await process.call(Update(self._view()), SILENT_S_MAX)
            if report.unserved_ms:
                self._unserved.note(loop.time() - report.unserved_ms / 1000)
            self._tokens.note_uses(report.token_uses_ms)
            with suppress(OSError, psutil.Error):  # An overloaded worker may have no file descriptor left.
                self._measure(psutil.Process(process.id))
            with suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), until_tick_s(UPDATE_INTERVAL_S))

    def _measure(self, process: psutil.Process) -> None:
        times = read_loop_times(process)
        self.loop_use = self.loop_use or LoopUse(times, time.monotonic())
        self.loop_use.observe(times, time.monotonic())
        self.status.memory_bytes = process.memory_info().rss

    async def _restart(self) -> None:
        failures = 0
        while True:
            try:
                await self.spawn()
                await self._begin_serving()
            except (CoordinatorError, OSError) as error:
                _log.error("cannot restart the gateway process: %s", error)
            else:
                return
            assert self._process is not None
            await self._process.stop()
            failures += 1
            await self._refuse_connections(backoff_s(failures, RESTART_PAUSE_S_MIN, RESTART_PAUSE_S_MAX))

    async def _refuse_connections(self, duration_s: float) -> None:
        """Close the connections that nobody will serve, so that their callers try another gateway."""
        async with AsyncExitStack() as stack:
            for each in [] if self._is_shared else self._listeners:
                run_in_background(stack, accept_forever(each, lambda accepted, _: accepted.close(), REFUSALS_PER_S))
            await asyncio.sleep(duration_s)

    async def _serve(self, _key: int, request: GatewayRequest) -> Response:
        match request:
            case Audit():
                write_record(request)
                return request.respond(None)
            case Log():
                write_line(request)
                return request.respond(None)
            case VerifyWebhook() | RouteWebhook() | AnswerWebhook() | AdmitCall():
                return cast(Response, await self._webhooks.call(cast(Request[Any], request)))
            case _:
                assert_never(request)
