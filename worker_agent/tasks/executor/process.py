"""One handler process, as the executor sees it.

A process that leaks memory, blocks its event loop or has a stuck handler is *retired*: it gets no new attempts and
exits when its current ones end. It is killed only if it exceeds the memory limit, has been stopped by a signal, or
cannot even receive a cancellation.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import os
import secrets
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import msgspec
import psutil

from coordinator.api.v1 import catalog_pb2
from coordinator.common.config.settings import WorkerSettings
from coordinator.common.model.errors import ConfigError, InvalidRequest, TaskCancelled
from coordinator.common.runtime.files import TEMPORARY_VARIABLES, remove_tree
from coordinator.common.runtime.threads import in_thread
from coordinator.common.runtime.ticks import Activity
from worker_agent.handler.commands import (
    SPARE_ARGUMENT,
    Cancel,
    Close,
    CodeSnapshot,
    CollectLatencies,
    CollectMetrics,
    ListWebhooks,
    Load,
    OutOfTime,
    Ping,
    RunAttempt,
    RunResult,
    Start,
    TakeSnapshot,
)
from worker_agent.handler.log_pipe import LogReader
from worker_agent.process.child import RunProcess, describe_exit
from worker_agent.process.confinement.plan import Confinement
from worker_agent.process.environment import without_secrets
from worker_agent.process.temporary import create_directory
from worker_agent.process.watchdog import Watchdog
from worker_agent.quotas.process_limits import limit_process
from worker_agent.runtime.channel import ENDPOINT_VARIABLE, ChannelClosed, RuntimeChannel
from worker_agent.runtime.requests import (
    CheckSubmission,
    Commit,
    Invocation,
    R,
    ReportUsage,
    Request,
    ReserveTokens,
    Response,
    RuntimeRequest,
    SettleTokens,
    Submit,
)
from worker_agent.runtime.resources import SdkSettings
from worker_agent.telemetry.recorded import RecordedMetrics

IMPORT_TIMEOUT_S = 120.0
CANCEL_GRACE_S = 2.0
"""How long a cancelled handler may take to stop."""
BLOCKED_S_MAX = 10.0
"""A process is retired after its event loop has been blocked for this long. Time spent waiting for a CPU or the disk
does not count, because on a busy machine a new process would be no faster."""
STOPPED_S_MAX = 2.0
MONITOR_INTERVAL_S = 0.5
METRICS_INTERVAL_S = 1.0
EXIT_GRACE_S = 1.0
"""Time for `atexit` functions, such as a trace exporter's flush."""
RETIRE_MEMORY_SHARE = 0.75
"""Retire a process once it has used this share of the room between its initial size and the limit."""
OUTPUT_BYTES_PER_S = 1 << 20
"""The process's output is read no faster than this, so that a flood cannot occupy the worker's event loop."""
OUTPUT_PAUSE_S = 0.02
"""The shortest pause after output that goes to the worker's log."""
OUTPUT_CHARS_MAX = 8_192
"""How much of the output that belongs to no attempt is logged per read, and kept to explain a crash."""
LOG_END_S_MAX = 5.0
"""How long to wait for the end of an attempt's log, which is missing only if the app has corrupted the pipe."""

_WITH_FLOATS = (Submit, CheckSubmission, Commit, ReserveTokens, ReportUsage, SettleTokens)
_log = logging.getLogger(__name__)


def _prefer_to_kill(process_id: int) -> None:
    """Under memory pressure, Linux should kill a handler process before the worker."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{process_id}/oom_score_adj").write_text("1000")


class LoadedApp(NamedTuple):
    """One version of an app, and what it defines."""

    code: CodeSnapshot
    definitions: catalog_pb2.RegisterAppRequest
    pools: dict[str, tuple[int, int]]
    """Each pool's slots and processes."""
    webhook_paths: list[str]


class RunningAttempt(Protocol):
    """The part of `ExecutorAttempt` that its process and the supervisor use."""

    user: str

    @property
    def is_waiting(self) -> bool: ...

    async def serve(self, request: RuntimeRequest) -> Response: ...

    def serve_at_once(self, request: RuntimeRequest) -> asyncio.Future[Any] | None:
        """Start to serve a request that needs no asyncio task, or return None."""

    def leave(self) -> None:
        """Start no new step, and release the task once those in flight are recorded."""

    def note_start(self, started_s: float, *, is_running: bool) -> None:
        """Record when the handler was called. `started_s` is on the host's monotonic clock."""

    def write_log(self, unix_ms: int, text: str) -> None:
        """Add one line to the handler's log. It is valid Unicode of limited length, without the newline."""


class HandlerProcess:
    """Starts a handler process, runs attempts in it, and removes its process tree at the end."""

    def __init__(
        self,
        settings: WorkerSettings,
        sdk: SdkSettings,
        recorded: RecordedMetrics,
        watchdog: Watchdog,
        on_change: Callable[[], None],
        confinement: Confinement,
        is_spare: bool,
    ) -> None:
        """Start the process. `on_change` is called when it is retired and when it has exited."""
        self._settings = settings
        self._sdk = sdk
        self._is_spare = is_spare
        self._recorded = recorded
        self._watchdog = watchdog
        self._on_change = on_change
        self._confinement = confinement
        self._loop = asyncio.get_running_loop()
        self._numbers = itertools.count()
        self._token = secrets.token_hex(16)
        self._child: RunProcess | None = None
        self._channel: RuntimeChannel | None = None
        self._connected = asyncio.Event()
        """Also set if the process ends without connecting."""
        self._ending = asyncio.Event()
        self._background: list[asyncio.Task[Any]] = []
        self._limits: tuple[float | None, float | None] = (None, None)
        self._is_started = False
        self._log_reader = LogReader()
        self._log_ends: dict[int, asyncio.Future[None]] = {}
        self._output = ""
        """The tail of what it wrote outside any attempt, such as the stack trace of a crash."""
        self._output_chars = 0
        self.attempts: dict[int, RunningAttempt] = {}
        self.retired = asyncio.Event()
        self.has_worked = False
        """Whether it has been given any attempt or webhook."""
        self.activity = Activity()
        self.temporary = ""
        """Its TMPDIR, which holds its copies of workspaces, and is removed with it."""
        self.exit_reason = ""
        self.app_version = ""
        """Empty until it has imported the app."""
        self.ended = asyncio.create_task(self._live())

    async def load(self, code: CodeSnapshot | None) -> LoadedApp:
        """Import the app from a snapshot, or for None from the disk. Call it once. Raises ConfigError."""
        reason = f"the import took over {IMPORT_TIMEOUT_S:g} s; move slow work to @app.on_startup"
        timer = self._loop.call_later(IMPORT_TIMEOUT_S, self.kill, reason)
        try:
            await self._connected.wait()
            if self._channel is not None:
                content = code.content.encode() if code else b""
                self._channel.write(len(content).to_bytes(4) + content)
            encoded, pools = await self._set_up(Load(self._sdk))
            paths = await self._set_up(ListWebhooks())
            if code is None:
                taken: CodeSnapshot = await self._set_up(TakeSnapshot())
                code = taken
        finally:
            timer.cancel()
        self.app_version = code.version
        return LoadedApp(code, catalog_pb2.RegisterAppRequest.FromString(bytes.fromhex(encoded)), pools, paths)

    async def start(self) -> None:
        """Run the loaded app's startup hooks, unless that is done. Raises ConfigError."""
        if self._is_started:
            return
        await self._set_up(Start())
        self._is_started = True
        self.activity.note()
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
        """Send a `Command` to handler/main.py. Raises ChannelClosed if the process is gone."""
        if self._channel is None:
            raise ChannelClosed
        return self._channel.call(command)

    @property
    def is_disconnected(self) -> bool:
        """Whether its channel has closed. That is the first sign of its death."""
        return self._channel is not None and self._channel.is_closed

    async def run(self, attempt: RunningAttempt, invocation: Invocation) -> RunResult:
        """Return an attempt's result and its state changes. Cancellation stops the handler.

        However this ends, the attempt has been given all of its log.

        Raises:
            ChannelClosed: The process died. See `exit_reason`.
        """
        number, output_start = next(self._numbers), self._output_chars
        reply = self.call(RunAttempt(number, invocation))
        self.attempts[number], self._log_ends[number] = attempt, self._loop.create_future()
        self.activity.note()
        self.has_worked = True
        try:
            await asyncio.wait([reply])
            await self._finish_log(number, reply, output_start)
            return reply.result()[0]
        except asyncio.CancelledError:
            await self._cancel(number, reply, invocation.name)
            await self._finish_log(number, reply, output_start)
            raise
        finally:
            if reply.done() and not reply.exception() and (started_s := reply.result()[0][0].started_s):
                attempt.note_start(started_s, is_running=False)
            del self.attempts[number], self._log_ends[number]
            if not self.attempts and self.retired.is_set():
                self._ending.set()

    async def out_of_time(self, attempt: RunningAttempt) -> tuple[float, str]:
        """Return the result of `Replay.out_of_time` for an attempt, or (0, "") if the process does not answer."""
        for number, each in self.attempts.items():
            if each is attempt:
                with contextlib.suppress(ChannelClosed, TimeoutError):
                    return await asyncio.wait_for(self.call(OutOfTime(number)), CANCEL_GRACE_S)
                break
        return 0, ""

    async def _cancel(self, number: int, reply: asyncio.Future[Any], name: str) -> None:
        ack = self.call(Cancel(number))
        await asyncio.wait([reply, ack], timeout=CANCEL_GRACE_S)
        is_acked = ack.done() and not ack.exception()
        if reply.done():
            return
        if is_acked:
            self.retire(f"task {name} did not stop within {CANCEL_GRACE_S:g} s")
        else:
            self.kill("its event loop is blocked; use a plain function for blocking code")

    async def _finish_log(self, number: int, reply: asyncio.Future[tuple[RunResult, bool]], output_start: int) -> None:
        """Wait for the lines that are still in the pipe. If the process has died, add its output during the attempt."""
        if isinstance(reply.exception(), ChannelClosed) if reply.done() else self._ending.is_set():
            await asyncio.wait([self.ended])
            chars = self._output_chars - output_start
            lines = self._output[-chars:].splitlines() if chars else []
            if chars > len(self._output):
                lines.insert(0, f"[{chars - len(self._output)} characters of the process's output dropped]")
            for line in lines:
                self.attempts[number].write_log(time.time_ns() // 1_000_000, line)
        elif reply.done() and (reply.exception() or reply.result()[1]) and not self._log_ends[number].done():
            if reply.exception():  # The attempt may not have marked the end of its log. `Cancel` makes it do so.
                self.call(Cancel(number)).cancel()
            ends: list[asyncio.Future[None]] = [self._log_ends[number], self.ended]
            await asyncio.wait(ends, timeout=LOG_END_S_MAX, return_when=asyncio.FIRST_COMPLETED)

    def retire(self, reason: str = "") -> None:
        """Take no more attempts, and exit gracefully after the current ones."""
        if not self.retired.is_set():
            if reason:
                _log.warning("replacing a handler process: %s", reason)
            self.retired.set()
            self._on_change()
            for attempt in self.attempts.values():
                attempt.leave()
        if not self.attempts:
            self._ending.set()

    def confine(self, cpu_cores: float | None, memory_gb: float | None) -> None:
        """Apply operating-system limits if they have changed."""
        if self._child is not None and not self._ending.is_set() and (cpu_cores, memory_gb) != self._limits:
            self._limits = cpu_cores, memory_gb
            limit_process(self._child, self._settings.id, cpu_cores, memory_gb)

    def kill(self, reason: str) -> None:
        """End the process without running its shutdown hooks."""
        self.exit_reason = self.exit_reason or f"the handler process was killed: {reason}"
        self._end()

    def _end(self, _: object = None) -> None:
        self.retire()
        self._ending.set()

    def feed(self, data: bytes) -> None:
        """Pass log lines to their attempts, and copy the process's other output to the worker's log."""
        records, other = self._log_reader.feed(data)
        late = []
        for number, unix_ms, line in records:
            if line is None:
                if (end := self._log_ends.get(number)) and not end.done():
                    end.set_result(None)
            elif attempt := self.attempts.get(number):
                attempt.write_log(unix_ms, line)
            else:
                late.append(line)
        text = other.decode(errors="replace")
        self._output, self._output_chars = (self._output + text)[-OUTPUT_CHARS_MAX:], self._output_chars + len(text)
        if unowned := "\n".join([*late, text])[-OUTPUT_CHARS_MAX:].strip():
            _log.info("app: %s", unowned)
        if self._child is not None:
            self._child.set_reading(False)
            pause_s = max(len(data) / OUTPUT_BYTES_PER_S, OUTPUT_PAUSE_S if late or text else 0)
            self._loop.call_later(pause_s, self._child.set_reading, True)

    async def _live(self) -> None:
        run_id = f"handler-{secrets.token_hex(8)}"
        temporary = ""
        try:
            temporary = self.temporary = await in_thread(create_directory, self._confinement.temporary_prefix)
            self._watchdog.begin(run_id, temporary)
            with contextlib.closing(await asyncio.start_server(self._accept, "127.0.0.1", 0)) as self._listener:
                endpoint = f"{self._listener.sockets[0].getsockname()[1]}:{self._token}"
                command = [sys.executable, "-P", "-u", "-m", "worker_agent.handler.main", self._settings.app]
                command += [SPARE_ARGUMENT] * self._is_spare
                environment = {**without_secrets(), **dict(self._confinement.variables), ENDPOINT_VARIABLE: endpoint}
                environment |= dict.fromkeys(TEMPORARY_VARIABLES, temporary)
                environment["PYTHONHASHSEED"] = str(self._sdk.hash_seed)
                self._child = await RunProcess.start(self._confinement.wrap(command), environment, run_id, self)
                _prefer_to_kill(self._child.process_id)
                exited = asyncio.create_task(self._child.wait())
                exited.add_done_callback(self._end)
                await self._ending.wait()
            await self._stop(self._child, exited)
        except OSError as error:
            self.exit_reason = f"cannot create a handler process: {error}"
        finally:
            if temporary:  # Nothing waits for it, so that the tasks of a dead process are retried at once.
                self._loop.run_in_executor(None, remove_tree, temporary)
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
        self._channel = RuntimeChannel(RuntimeRequest, self._serve, self._serve_at_once, is_strict=True)
        writer.transport.set_protocol(self._channel)  # The process sends nothing more until it is called.
        self._channel.connection_made(writer.transport)
        self._writer = writer  # It would close the connection when it is collected.
        self._background.append(reading := asyncio.create_task(self._channel.run()))
        reading.add_done_callback(self._end)
        self._connected.set()

    def _serve_at_once(self, number: int, request: RuntimeRequest) -> asyncio.Future[Any] | None:
        return attempt.serve_at_once(request) if (attempt := self.attempts.get(number)) else None

    async def _serve(self, number: int, request: RuntimeRequest) -> Response:
        if number not in self.attempts:
            raise TaskCancelled("the attempt has ended")
        if isinstance(request, _WITH_FLOATS):  # NaN must not get into values that other tasks share, such as quotas.
            try:
                json.dumps(msgspec.to_builtins(request), allow_nan=False)
            except ValueError as error:
                raise InvalidRequest(f"invalid argument in a ctx call: {error}") from None
        return await self.attempts[number].serve(request)

    async def _poll_metrics(self) -> None:
        try:
            with contextlib.suppress(ChannelClosed):
                while True:
                    await self.activity.next_tick(METRICS_INTERVAL_S)
                    await self._collect_metrics()
        finally:
            self._recorded.set_gauges(self, [])

    async def _collect_metrics(self) -> None:
        (events, gauges, notes), (latencies, starts) = await asyncio.gather(
            self.call(CollectMetrics()), self.call(CollectLatencies())
        )
        self._recorded.add_latencies(latencies)
        for number, started_s in starts:
            if attempt := self.attempts.get(number):
                attempt.note_start(started_s, is_running=True)
        self._recorded.add(events)
        self._recorded.set_gauges(self, gauges)
        self._recorded.add_notes(notes)

    async def _monitor(self) -> None:
        assert self._child is not None
        bytes_max, initial_bytes = self._settings.handler_memory_bytes_max, 0
        ping: asyncio.Future[None] | None = None
        blocked_s = cpu_s = 0.0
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
                    ping, blocked_s, cpu_s = self.call(Ping()), 0.0, sum(process.cpu_times()[:2])
                else:
                    status, old_cpu_s, cpu_s = process.status(), cpu_s, sum(process.cpu_times()[:2])
                    is_busy = status in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP) and os.name == "posix"
                    blocked_s += min(cpu_s - old_cpu_s, MONITOR_INTERVAL_S) if is_busy else MONITOR_INTERVAL_S
                    if status == psutil.STATUS_STOPPED and blocked_s >= STOPPED_S_MAX:
                        self.kill(f"it has been stopped by a signal for {blocked_s:g} s")
                    elif blocked_s >= BLOCKED_S_MAX:
                        self.retire(f"its event loop has been blocked for {blocked_s:.0f} s")
                if self.attempts or blocked_s:
                    self.activity.note()
                await self.activity.next_tick(MONITOR_INTERVAL_S)
