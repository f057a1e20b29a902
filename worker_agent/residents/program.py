"""One run of a resident program, from its last checkpoint until it sleeps or is killed.

The run is an attempt of the resident's task, whose journal is never replayed. Turns are other tasks of this process.

Invariant: a checkpoint is taken only with the lock, and a turn keeps the lock until its result is durable. After a turn
that has not got that far, the run ends without another checkpoint. Otherwise the program would remember a message that
the cluster sends again.

Invariant: the files are never opened by an older version of the program than the one that last wrote them, because
programs migrate their data one way. That version is part of the checkpoint, where the program cannot change it.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from weakref import WeakValueDictionary

from coordinator.apps.secrets.model import check_name
from coordinator.common.model.errors import ConfigError, CoordinatorError, QuotaTooSmall, TaskCancelled
from coordinator.common.model.extras import requires_extra
from coordinator.common.model.hosts import HostRule
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.features.blobs.reference import RESIDENT_PREFIX
from coordinator.fleet.tasks.model import RESIDENT_FULL
from worker_agent.common.protocol.requests import (
    EVICT,
    LEAVE,
    Append,
    Checkpoint,
    CheckpointSize,
    DropSignals,
    Now,
    ReadSecret,
    ReadState,
    ReportResident,
    ResidentState,
    Wait,
)
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.common.sandbox.client import Child, SandboxEnded
from worker_agent.errors import (
    NeedsResident,
    Outage,
    Released,
    ResidentError,
    Throttled,
    UserFacingError,
    WorkspaceTooLarge,
)
from worker_agent.residents.connections import LeaseGate, ProgramLog, http_client
from worker_agent.runtime.llm.proxy.server import Proxy
from worker_agent.runtime.llm.proxy.upstream import QUOTA_WAIT_S
from worker_agent.runtime.workspace.blocks import borrow
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals
from worker_agent.sdk.workspace import Workspace

CHECKPOINT_S = 60.0
"""What the program does between turns is stored this often. A program that refuses to sleep is asked again as often."""
READY_POLL_S_MIN, READY_POLL_S_MAX = 0.05, 1.0
READY_LOG_S = 10.0
EXIT_NOTICE_S = 0.1
"""A broken connection is noticed just before the exit that explains it."""
READY_TIMEOUT_S = 2.0
"""Some servers never answer a request that arrives just as they begin to listen."""
HOOK_TIMEOUT_S = 10.0
REFUSAL_S_MAX = {EVICT: 600.0, LEAVE: 20.0}
"""How long a program may refuse to sleep when its memory is needed, and when its worker stops. It then sleeps anyway,
and is woken again at once."""
LEAVE_POLL_S = 1.0
COMMAND_S_MAX = 600.0
"""How long an operator's command may run. The user's turns wait meanwhile."""
COMMAND_OUTPUT_BYTES_MAX = 32 << 10
"""Both streams must fit into a result that is stored inline, even if JSON takes six characters for each byte."""
VERSION_PLACEHOLDER = "{version}"

_log = logging.getLogger("task")


@dataclass(frozen=True)
class Declaration:
    """What an app has declared about a resident. See `App.resident`."""

    name: str
    command: Sequence[str]
    version: str
    port: int
    ready: str
    idle_s: float
    start_timeout_s: float
    hosts: list[HostRule] | None
    hooks: dict[str, Callable[..., Awaitable[Any]]] = field(default_factory=dict)


def newest(*versions: str) -> str:
    """Return the newest of some versions of a program. "" is older than any other."""
    return max(versions, key=lambda version: [int(number) for number in version.split(".") if number])


class Running:
    """The programs of one handler process that take turns."""

    def __init__(self, _: SdkSettings) -> None:
        self.programs: dict[tuple[str, str], Program] = {}
        """By user and name."""
        self.locks: WeakValueDictionary[tuple[str, int], asyncio.Lock] = WeakValueDictionary()
        """By task id and attempt, the lock that its current turn holds."""

    async def close(self) -> None:
        """See `Resource`."""


class ResidentSetup:
    """What the `configure` hook of a resident gets."""

    def __init__(self, ctx: Context, workspace: Workspace, model: Proxy | ConfigError, version: str) -> None:
        self.user = ctx.user
        self.version = version
        """The version that is about to start: the app's, or a newer one that has written this user's files."""
        self.state = ctx.state
        """The user's state, for reading."""
        self.workspace = workspace
        """The resident's own directory and sandbox. Write a file that must not be stored to /tmp, with `run`."""
        self._model = model
        self._runtime = Internals(ctx).runtime

    @property
    def model(self) -> Proxy:
        """The endpoint that charges model calls to the user. Raises ConfigError if the worker has no model."""
        if isinstance(self._model, ConfigError):
            raise self._model
        return self._model

    async def secret(self, name: str) -> str | None:
        """Return one of the user's secrets, or None.

        Args:
            name: The secret's name.
        """
        check_name(name)
        return await self._runtime.call(ReadSecret(name))


class Program:
    """Call `run` in the handler of the resident's task. Turns use the other methods."""

    def __init__(self, resident: Declaration, ctx: Context) -> None:
        self._resident = resident
        self._ctx = ctx
        self._runtime = Internals(ctx).runtime
        self._resources = Internals(ctx).resources
        self._running = self._resources.get(Running).programs
        self._key = (ctx.user, resident.name)
        self._lock = asyncio.Lock()
        self._proxy: Proxy | None = None
        self._state = "starting"
        self._is_stopping = self._is_killed = False
        self._failed_turn = asyncio.get_running_loop().create_future()
        self._used_ms, self._crash = 0, ""
        self._refusals: dict[str, tuple[int, int]] = {}
        """By cause, the times of the first and the last of the current series of refusals to sleep."""

    async def run(self) -> int:
        """Start the program, and return once it sleeps: the Unix time in ms to wake it, or 0. Raises ResidentError."""
        resident = self._resident
        with requires_extra("residents", f"resident {resident.name}"):
            self._httpx: Any = await asyncio.to_thread(__import__, "httpx")
        async with AsyncExitStack() as stack:
            await self._restore_files(stack)
            self._files.program_version = self._newest_version
            self.http = await stack.enter_async_context(http_client(self._files.programs, resident.port))
            stack.push_async_callback((tasks := BackgroundTasks()).close)
            child = await self._start(stack)
            self._log = ProgramLog(child, tasks)
            stack.push_async_callback(self._kill)
            exited, self._serving = tasks.spawn(self._watch(child)), tasks.spawn(self._serve())
            await asyncio.wait([exited, self._serving, self._failed_turn], return_when=asyncio.FIRST_COMPLETED)
            if self._serving.done():
                return self._serving.result()
            if self._failed_turn.done() or self._state == "busy":  # The turn's own attempts bound these restarts.
                await asyncio.wait([exited], timeout=EXIT_NOTICE_S)
                cause = self._crash or "a turn did not commit"
                raise Released(f"{cause}, so the program starts again from its last checkpoint")
            raise ResidentError(self._crash + await self._log.tail())

    async def run_command(self, command: Sequence[str]) -> dict[str, Any]:
        """Run a command in place of the program, store the files, and return the fields of a ResidentCommandResult.

        The `configure` hook is not called, because it may be what fails on these files.
        """
        async with AsyncExitStack() as stack:
            await self._restore_files(stack)
            # Only a command that names the version runs the program. After any other, a rollback is still safe.
            if any(VERSION_PLACEHOLDER in each for each in command):
                self._files.program_version = self._newest_version
            result = await Workspace(self._files.programs).run(
                self._with_version(command), timeout_s=COMMAND_S_MAX, output_bytes_max=COMMAND_OUTPUT_BYTES_MAX
            )
            await self._files.programs.close()  # It may have left processes that still write.
            await self._save()
        return {
            "exit_status": result.exit_status,
            "stdout": result.stdout,
            "stderr": result.stderr,
            "is_timed_out": result.is_timed_out,
        }

    async def _restore_files(self, stack: AsyncExitStack) -> None:
        """Restore the last checkpoint in a directory that lasts as long as `stack`."""
        resident = self._resident
        if not self._resources.settings.sandbox.enabled:
            raise ConfigError([f"resident {resident.name} needs a network of its own; set sandbox.enabled = true"])
        root = await self._runtime.call(ReadState(RESIDENT_PREFIX + resident.name, is_fresh=True)) or ""
        files = borrow(self._runtime, self._resources, self._ctx.user, root, hosts=resident.hosts, is_kept=False)
        self._files = await stack.enter_async_context(files)
        stack.push_async_callback(self._files.programs.close)
        self._files.programs.gate = LeaseGate(self._runtime)

    @property
    def _newest_version(self) -> str:
        """The app's version, or a newer one that has written the files."""
        return newest(self._resident.version, self._files.base.program_version)

    @property
    def _version(self) -> str:
        """The version to run. An app that names none runs its command as it is."""
        return self._newest_version if self._resident.version else ""

    def _with_version(self, command: Sequence[str]) -> list[str]:
        if not self._version:
            return list(command)
        return [each.replace(VERSION_PLACEHOLDER, self._version) for each in command]

    def _describe(self) -> str:
        """Name the program in an error."""
        program = self._with_version(self._resident.command)[0]
        if self._version == self._resident.version:
            return program
        return f"{program} (version {self._version} has written this user's files, so every worker needs it)"

    async def _watch(self, child: Child) -> None:
        """Return when the program has ended, and note why unless this run has killed it."""
        try:
            ending = f"exited with status {await child.wait()}"
        except SandboxEnded:
            ending = "was killed with its sandbox, as for filling its directory"
        if not self._is_killed:
            self._crash = f"{self._describe()} {ending}"

    async def _kill(self) -> None:
        self._is_stopping = self._is_killed = True
        self._serving.cancel()
        if self._running.get(self._key) is self:
            del self._running[self._key]
        with suppress(CoordinatorError):  # Until the owner knows, it sends turns here again and again.
            await self._report("stopping")
        await self._files.programs.close()
        if self._proxy:
            self._proxy.upstream.outage = None  # It would be raised in place of the run's own outcome.

    async def _start(self, stack: AsyncExitStack) -> Child:
        workspace, model = Workspace(self._files.programs), None
        environment = {"PYTHONUNBUFFERED": "1"}  # Otherwise what a Python program prints would not reach the log.
        proxy = self._ctx.llm.proxy(workspace)
        # Stopping the program for a short wait would cost more than the wait.
        proxy.upstream.quota_wait_s = QUOTA_WAIT_S
        await self._files.programs.client()  # This one's ConfigError is fatal.
        try:
            self._proxy = await stack.enter_async_context(proxy)
            environment |= proxy.environment
        except ConfigError as error:
            _log.info("the program gets no model: %s", model := error)
        if configure := self._resident.hooks.get("configure"):
            added = await configure(ResidentSetup(self._ctx, workspace, model or proxy, self._version)) or {}
            environment |= {name: str(value) for name, value in added.items() if value is not None}
        if self._version:
            _log.info("starting version %s", self._version)
        return await self._files.programs.start(self._with_version(self._resident.command), environment, ".")

    async def _serve(self) -> int:
        """Wait until the program is ready, and then checkpoint it periodically until it sleeps."""
        await self._wait_until_ready()
        self._running[self._key] = self
        await self._report("idle")
        idle_ms, checkpoint_ms = round(1000 * self._resident.idle_s), round(1000 * CHECKPOINT_S)
        saved_ms, asked_ms = self._used_ms, 0
        while True:
            sleep_ms = max(self._used_ms + idle_ms, asked_ms + checkpoint_ms)
            wakeup = await self._runtime.call(Wait("held", min(sleep_ms, saved_ms + checkpoint_ms), [EVICT, LEAVE], []))
            causes, now_ms = {each.name for each in wakeup.signals}, wakeup.now_unix_ms
            await self._runtime.call(DropSignals([each.id for each in wakeup.signals]))
            if LEAVE in causes:
                await self._report("stopping")
            async with self._lock:
                if self._failed_turn.done():
                    await asyncio.Event().wait()  # `run` is about to cancel this.
                if causes or now_ms >= max(sleep_ms, self._used_ms + idle_ms):
                    asked_ms = now_ms
                    if (wake_ms := await self._ask_to_sleep(max(causes, default=""))) is not None:
                        await self._report("stopping")
                        await self._save()
                        return wake_ms
                    if causes:
                        await self._runtime.call(ReportResident("idle"))
                if now_ms >= saved_ms + checkpoint_ms:
                    saved_ms = now_ms
                    await self._save()

    async def _wait_until_ready(self) -> None:
        resident, problem, target = self._resident, "no answer", f"{self._resident.ready} on port {self._resident.port}"
        started_s = logged_s = time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(resident.start_timeout_s):
                while True:
                    try:
                        # Its body may be endless.
                        async with self.http.stream("GET", resident.ready, timeout=READY_TIMEOUT_S) as response:
                            if response.status_code < 400:
                                return
                        problem = f"HTTP {response.status_code}"
                    except self._httpx.TimeoutException:
                        problem = f"no answer within {READY_TIMEOUT_S:g} s"
                    except self._httpx.TransportError:
                        problem = "no connection"
                    if (now_s := time.monotonic()) >= logged_s + READY_LOG_S:
                        logged_s = now_s
                        _log.info("not ready yet: %s for %s", problem, target)
                    await asyncio.sleep(min(max((now_s - started_s) / 100, READY_POLL_S_MIN), READY_POLL_S_MAX))
        raise ResidentError(
            f"{self._describe()} was not ready after {resident.start_timeout_s:g} s ({problem} for {target}); "
            f"check `port` and `ready`, or raise start_timeout_s{await self._log.tail()}"
        )

    async def _ask_to_sleep(self, cause: str) -> int | None:
        """Return the time to wake the program, 0 for none, or None if it stays awake."""
        while (answer := await self._call_sleep_hook()) is False:
            now_ms = await self._runtime.call(Now())
            first_ms, last_ms = self._refusals.get(cause, (0, 0))
            first_ms = first_ms if now_ms < last_ms + 1000 * CHECKPOINT_S else now_ms
            self._refusals[cause] = first_ms, now_ms
            if now_ms >= first_ms + 1000 * REFUSAL_S_MAX.get(cause, math.inf):
                return now_ms
            if cause != LEAVE:
                return None
            await asyncio.sleep(LEAVE_POLL_S)
        return 0 if answer is True else max(1, round(1000 * answer.timestamp()))

    async def _call_sleep_hook(self) -> datetime | bool:
        if (hook := self._resident.hooks.get("before_sleep")) is None:
            return True
        try:
            async with asyncio.timeout(HOOK_TIMEOUT_S):
                answer = await hook(self.http)
            if isinstance(answer, bool) or (isinstance(answer, datetime) and answer.tzinfo):
                return answer
            _log.error("before_sleep returned %.100r; return True, False or a datetime with a time zone", answer)
        except Exception:
            _log.exception("before_sleep failed, which counts as a refusal to sleep")
        return False

    async def _report(self, state: ResidentState) -> None:
        self._is_stopping |= state == "stopping"
        self._state, self._used_ms = state, await self._runtime.call(ReportResident(state))

    async def _save(self) -> None:
        try:
            checkpoint = await self.checkpoint()
        except WorkspaceTooLarge as error:
            raise UserFacingError(str(error), code=RESIDENT_FULL) from None
        await self._runtime.call(Append([], checkpoint=checkpoint))

    async def checkpoint(self) -> Checkpoint:
        """Upload the program's files, and return what stores them. Hold the lock until that is durable."""
        try:
            stored = await self._files.checkpoint()
        except OSError:
            if self._is_killed:  # The run has ended, and deleted its directory.
                raise TaskCancelled("the resident has ended") from None
            raise
        if self._is_killed:  # Its directory may have been half deleted.
            raise ResidentError(f"resident {self._resident.name} ended before its files were stored")
        limits = self._resources.settings.workspace
        size = CheckpointSize(
            bytes=stored.size_bytes, bytes_max=limits.bytes_max, files=len(stored.entries), files_max=limits.files_max
        )
        key = RESIDENT_PREFIX + self._resident.name
        return Checkpoint(key=key, root=stored.root, task_id=self._ctx.task_id, attempt=self._ctx.attempt, size=size)

    @asynccontextmanager
    async def turn(self) -> AsyncIterator[None]:
        """Enclose a turn, until its result is durable. Raises NeedsResident if this run is ending."""
        async with self._lock:
            if self._is_stopping:
                raise NeedsResident(self._resident.name)
            try:
                with self.explaining_errors():
                    await self._report("busy")
                yield
            except BaseException:
                self._is_stopping = True
                self._failed_turn.set_result(None)
                raise
            with suppress(CoordinatorError):  # The run has ended since.
                await self._report("idle")

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Replace what a turn makes of a refused model call or a dead program with the cause."""
        proxy = self._proxy
        try:
            yield
        except Exception as error:
            self._check_quota()
            if isinstance(error, TaskCancelled) and self._crash:  # The turn may be the cause, so it uses an attempt.
                raise ResidentError(f"resident {self._resident.name} crashed in this turn: {self._crash}") from None
            if isinstance(error, TaskCancelled):  # The lease has ended, which is no fault of the turn.
                raise NeedsResident(self._resident.name) from None
            if proxy and proxy.upstream.outage:
                outage = Outage(str(proxy.upstream.outage), proxy.upstream.outage.delay_s)
                outage.fault = proxy.upstream.outage.fault
                raise outage from error
            if isinstance(error, self._httpx.TransportError):  # It must not be taken for a provider's outage.
                raise ResidentError(
                    f"the connection to resident {self._resident.name} broke ({error!r}); "
                    f"{self._describe()} may have crashed or exceeded its memory_mb; "
                    f"see the log of task {self._ctx.task_id}"
                ) from None
            raise
        self._check_quota()

    def _check_quota(self) -> None:
        if isinstance(failure := self._proxy and self._proxy.failure, Throttled):
            throttled = Throttled(failure.delay_s, str(failure))
            throttled.budget_renews_unix_ms = failure.budget_renews_unix_ms
            raise throttled
        if isinstance(failure, QuotaTooSmall):
            raise QuotaTooSmall(str(failure))
