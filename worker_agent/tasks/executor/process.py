"""One handler process, as the executor sees it.

A process that leaks memory, blocks its event loop or has a stuck handler is *retired*: it gets no new attempts and
exits when its current ones end. It is killed only if it exceeds the memory limit or cannot even receive a cancellation.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import secrets
import sys
from collections.abc import Callable
from typing import Any, Protocol

import psutil

from coordinator.api.v1 import catalog_pb2
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import ConfigError, TaskCancelled
from coordinator.common.runtime.ticks import next_tick
from coordinator.features.tasks.model import LOG_CHARS_MAX
from worker_agent.process.child import RunProcess, describe_exit
from worker_agent.process.environment import without_secrets
from worker_agent.process.watchdog import Watchdog
from worker_agent.quotas.process_limits import limit_process
from worker_agent.sdk.resources import SdkSettings
from worker_agent.sdk.runtime import Invocation, R, Request, Response, RuntimeRequest
from worker_agent.tasks.executor.channel import ENDPOINT_VARIABLE, Channel, ChannelClosed, RequestDecoder
from worker_agent.tasks.executor.commands import Cancel, Close, CollectMetrics, Load, Ping, Run, RunResult, Start
from worker_agent.telemetry.recorded import RecordedMetrics

IMPORT_TIMEOUT_S = 120.0
CANCEL_GRACE_S = 2.0
"""How long a cancelled handler may take to stop."""
BLOCKED_S_MAX = 10.0
MONITOR_INTERVAL_S = 0.5
IDLE_MONITOR_INTERVAL_S = 1.0
METRICS_INTERVAL_S = 1.0
EXIT_GRACE_S = 1.0
"""Time for `atexit` functions, such as a trace exporter's flush."""
RETIRE_MEMORY_SHARE = 0.75
"""Retire a process once it has used this share of the room between its initial size and the limit."""
OUTPUT_PAUSE_S = 0.02
"""Pause after each read of the process's output, so that a flood cannot occupy the worker's event loop."""

_REQUESTS = RequestDecoder[RuntimeRequest](RuntimeRequest)
_log = logging.getLogger(__name__)


class RunningAttempt(Protocol):
    """The part of `Attempt` that its process and the supervisor use."""

    log: str
    awaited_children: int

    async def serve(self, request: RuntimeRequest) -> Response: ...


class HandlerProcess:
    """Starts a handler process, runs attempts in it, and removes its process tree at the end."""

    def __init__(
        self,
        settings: WorkerSettings,
        sdk: SdkSettings,
        recorded: RecordedMetrics,
        watchdog: Watchdog,
        on_change: Callable[[], None],
    ) -> None:
        """Start the process. `on_change` is called when it is retired and when it has exited."""
        self._settings = settings
        self._sdk = sdk
        self._recorded = recorded
        self._watchdog = watchdog
        self._on_change = on_change
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        self._token = secrets.token_hex(16)
        self._child: RunProcess | None = None
        self._channel: Channel | None = None
        self._connected = asyncio.Event()
        """Also set if the process ends without connecting."""
        self._ending = asyncio.Event()
        self._background: list[asyncio.Task[Any]] = []
        self._confinement: tuple[float | None, float | None] = (None, None)
        self._is_started = False
        self.attempts: dict[int, RunningAttempt] = {}
        self.retired = asyncio.Event()
        self.has_worked = False
        """Whether it has been given any attempt."""
        self.exit_reason = ""
        self.output = ""
        """The tail of what it wrote outside any attempt, such as the stack trace of a crash."""
        self.ended = asyncio.create_task(self._live())

    async def load(self) -> tuple[catalog_pb2.RegisterAppRequest, dict[str, tuple[int, int]]]:
        """Wait for the import. Return the definitions, and each pool's slots and processes. Raises ConfigError."""
        try:
            await asyncio.wait_for(self._connected.wait(), IMPORT_TIMEOUT_S)
        except TimeoutError:
            self.kill(f"the import took over {IMPORT_TIMEOUT_S:g} s; move slow work to @app.on_startup")
        definitions, pools = await self._set_up(Load(self._sdk))
        return catalog_pb2.RegisterAppRequest.FromString(bytes.fromhex(definitions)), pools

    async def start(self) -> None:
        """Wait for the import and run the startup hooks. Raises ConfigError."""
        await self.load()
        await self._set_up(Start())
        self._is_started = True
        self._background.append(asyncio.create_task(self._monitor()))
        self._background.append(asyncio.create_task(self._poll_metrics()))

    async def _set_up(self, command: Request[R]) -> R:
        try:
            return await self.call(command)
        except ChannelClosed:
            await asyncio.wait([self.ended])
            raise ConfigError([f"cannot start app {self._settings.app}: {self.exit_reason}"]) from None
        except ConfigError:
            self.retire()
            raise

    def call(self, command: Request[R]) -> asyncio.Future[R]:
        """Send a `Command` to handler_main.py. Raises ChannelClosed if the process is gone."""
        if self._channel is None:
            raise ChannelClosed
        return self._channel.call(command)

    async def run(self, attempt: RunningAttempt, invocation: Invocation) -> RunResult:
        """Return an attempt's result and its state changes. Cancellation stops the handler.

        Raises:
            ChannelClosed: The process died. See `exit_reason`.
        """
        number = next(self._numbers)
        reply = self.call(Run(number, invocation))
        self.attempts[number] = attempt
        self.has_worked = True
        try:
            return await asyncio.shield(reply)
        except asyncio.CancelledError:
            attempt.log = await self._cancel(number, reply, invocation.name)
            raise
        finally:
            del self.attempts[number]
            if not self.attempts and self.retired.is_set():
                self._ending.set()

    async def _cancel(self, number: int, reply: asyncio.Future[RunResult], name: str) -> str:
        """Stop a handler and return its log."""
        ack = self.call(Cancel(number))
        calls: list[asyncio.Future[Any]] = [reply, ack]
        await asyncio.wait(calls, timeout=CANCEL_GRACE_S)
        log = ack.result() if ack.done() and not ack.exception() else ""
        if reply.done():
            return log if reply.exception() else reply.result()[0].log
        if ack.done():
            self.retire(f"task {name} did not stop within {CANCEL_GRACE_S:g} s")
        else:
            self.kill("its event loop is blocked; use a plain function for blocking code")
        return log

    def retire(self, reason: str = "") -> None:
        """Take no more attempts, and exit gracefully after the current ones."""
        if not self.retired.is_set():
            if reason:
                _log.warning("replacing a handler process: %s", reason)
            self.retired.set()
            self._on_change()
        if not self.attempts:
            self._ending.set()

    def confine(self, cpu_cores: float | None, memory_gb: float | None) -> None:
        """Apply operating-system limits if they have changed."""
        if self._child is not None and not self._ending.is_set() and (cpu_cores, memory_gb) != self._confinement:
            self._confinement = cpu_cores, memory_gb
            limit_process(self._child, self._settings.id, cpu_cores, memory_gb)

    def kill(self, reason: str) -> None:
        """End the process without running its shutdown hooks."""
        self.exit_reason = self.exit_reason or f"the handler process was killed: {reason}"
        self._end()

    def _end(self, _: object = None) -> None:
        self.retire()
        self._ending.set()

    def feed(self, data: bytes) -> None:
        """Copy the process's output to the worker's log."""
        text = data[-LOG_CHARS_MAX:].decode(errors="replace")
        self.output = (self.output + text)[-LOG_CHARS_MAX:]
        if text.strip():
            _log.info("app: %s", text.strip())
        if self._child is not None:
            self._child.set_reading(False)
            self._loop.call_later(OUTPUT_PAUSE_S, self._child.set_reading, True)

    async def _live(self) -> None:
        run_id = f"handler-{secrets.token_hex(8)}"
        self._watchdog.begin(run_id)
        try:
            with contextlib.closing(await asyncio.start_server(self._accept, "127.0.0.1", 0)) as self._listener:
                endpoint = f"{self._listener.sockets[0].getsockname()[1]}:{self._token}"
                command = [sys.executable, "-P", "-u", "-m", f"{__package__}.handler_main", self._settings.app]
                self._child = await RunProcess.start(
                    command, {**without_secrets(), ENDPOINT_VARIABLE: endpoint}, run_id, self
                )
                exited = asyncio.create_task(self._child.wait())
                exited.add_done_callback(self._end)
                await self._ending.wait()
            await self._stop(self._child, exited)
        except OSError as error:
            self.exit_reason = f"cannot create a handler process: {error}"
        finally:
            self._watchdog.end(run_id)
            self._connected.set()
            self.retired.set()
            self._on_change()

    async def _stop(self, child: RunProcess, exited: asyncio.Task[int]) -> None:
        is_graceful = not self.exit_reason
        if is_graceful and self._is_started:
            with contextlib.suppress(ChannelClosed, TimeoutError):
                async with asyncio.timeout(self._settings.stop_grace_s):
                    await self._collect_metrics()
                    await self.call(Close())
        for task in self._background:
            task.cancel()
        await asyncio.wait([exited], timeout=EXIT_GRACE_S if is_graceful and self._channel else 0)
        status = await child.stop(0)
        await asyncio.wait([exited, *self._background])
        self.exit_reason = self.exit_reason or f"the handler process died: {describe_exit(status)}"
        if status and self._is_started:
            _log.warning("%s", self.exit_reason)

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        token = b""
        with contextlib.suppress(OSError, EOFError):
            token = await asyncio.wait_for(reader.readexactly(len(self._token)), BLOCKED_S_MAX)
        if not secrets.compare_digest(token, self._token.encode()) or self._ending.is_set():
            writer.close()
            return
        self._listener.close()
        self._channel = Channel(reader, writer, self._serve)
        self._background.append(reading := asyncio.create_task(self._channel.run()))
        reading.add_done_callback(self._end)
        self._connected.set()

    async def _serve(self, method: str, arguments: list[Any]) -> Response:
        number, *fields = arguments
        if number not in self.attempts:
            raise TaskCancelled("the attempt has ended")
        return await self.attempts[number].serve(_REQUESTS.decode(method, fields))

    async def _poll_metrics(self) -> None:
        try:
            with contextlib.suppress(ChannelClosed):
                while True:
                    await next_tick(METRICS_INTERVAL_S)
                    await self._collect_metrics()
        finally:
            self._recorded.set_gauges(self, [])

    async def _collect_metrics(self) -> None:
        events, gauges = await self.call(CollectMetrics())
        self._recorded.add(events)
        self._recorded.set_gauges(self, gauges)

    async def _monitor(self) -> None:
        assert self._child is not None
        bytes_max, initial_bytes = self._settings.handler_memory_bytes_max, 0
        ping: asyncio.Future[None] | None = None
        blocked_s = 0.0
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(self._child.process_id)
            while not self._ending.is_set():
                used_bytes = process.memory_info().rss
                initial_bytes = initial_bytes or used_bytes
                if used_bytes > bytes_max:
                    self.kill(f"it used {used_bytes} bytes, over worker.handler_memory_bytes_max = {bytes_max}")
                elif used_bytes - initial_bytes > RETIRE_MEMORY_SHARE * (bytes_max - initial_bytes):
                    self.retire(f"it uses {used_bytes} bytes, close to worker.handler_memory_bytes_max")
                elif ping is None or ping.done():
                    ping, blocked_s = self.call(Ping()) if self.attempts else None, 0.0
                elif (blocked_s := blocked_s + MONITOR_INTERVAL_S) >= BLOCKED_S_MAX:
                    self.retire(f"its event loop has been blocked for {blocked_s:g} s")
                await next_tick(MONITOR_INTERVAL_S if self.attempts else IDLE_MONITOR_INTERVAL_S)
