"""The worker's side of a sandbox: start it, apply its limits, freeze it and end it.

The worker never reads what a program writes. Pipes and proxies are served by the handler process (client.py).

Order rules:
- No program starts before the limits apply. The launcher waits for the worker's first byte.
- Each sandbox has a thread of its own, which does all its blocking work in order. Linux kills the sandbox when that
  thread ends, and so also when the worker dies.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from coordinator.common.runtime.shielding import shield
from worker_agent.base.process.restrictions.paths import is_within
from worker_agent.common.sandbox.bubblewrap import WORKSPACE, Bubblewrap, StartError
from worker_agent.common.sandbox.cgroups import Cgroups, Group
from worker_agent.common.sandbox.disk import DiskLimit
from worker_agent.common.sandbox.processes import TASKS_MAX, Processes

if sys.platform == "linux":
    import resource


SAMPLE_INTERVAL_S = 0.1
IDLE_SAMPLE_INTERVAL_S = 1.0
IDLE_CORES = 0.05
"""CPU use, in cores, below which a sandbox counts as idle.

An idle resident is sampled less often, because a worker may have hundreds.
"""
NICENESS = 10
CONTROL_NAME = "control"
"""The Unix socket, beside the workspace, on which the handler waits for the launcher."""

_log = logging.getLogger(__name__)


class Payer(Protocol):
    """The account that a sandbox's CPU time and disk I/O are charged to, for its user's rate limits."""

    user: str

    def throttle(self, amounts: dict[str, float], pause_s: float) -> bool:
        """Charge `amounts`, keyed by resource name. Return whether the programs must pause for `pause_s`."""

    def log(self, text: str) -> None:
        """Add a line to the task's log."""


class _Usage(NamedTuple):
    """The totals since a sandbox started."""

    cpu_s: float = 0.0
    disk_mb: float = 0.0
    kills: int = 0
    """How often a program was killed for exceeding a limit."""


class Sandbox:
    """One sandbox. Call `start`, and then `stop` even if that has failed."""

    def __init__(
        self,
        bubblewrap: Bubblewrap,
        cgroups: Cgroups | None,
        *,
        memory_bytes_max: int,
        account: Payer,
        resident: str = "",
    ) -> None:
        """Configure the sandbox without starting it.

        `resident` names the resident that will run in it, if any. A resident does not share its limits with its user's
        other sandboxes.
        """
        self.memory_bytes = 0
        """Memory that the processes used at the last sample. Always 0 unless the sandbox runs a resident."""
        self.idle_s = 0.0
        """For how long its programs have used almost no CPU time."""
        self.is_out_of_space = False
        """Whether its programs were killed for taking disk space that the shards need."""
        self._resident = resident
        self._bubblewrap = bubblewrap
        self._cgroups = cgroups
        self._memory_bytes_max = memory_bytes_max
        self._account = account
        self._thread = ThreadPoolExecutor(1, "sandbox")
        self._process: subprocess.Popen[bytes] | None = None
        self._launcher_id = 0
        self._processes: Processes | None = None
        self._monitor: asyncio.Task[None] | None = None
        self._stopping: asyncio.Task[None] | None = None
        self._is_held = False
        """Whether `freeze` has asked for a pause."""
        self._is_throttled = False
        """Whether the programs must pause because the user has exceeded a CPU or disk I/O rate limit."""
        self._is_frozen = False
        """Whether the programs are currently paused, by `freeze` or by throttling."""
        self._charged = _Usage()
        self._disk_problem = ""
        self._has_lost_workspace = False

    async def start(self, workspace: str, parent: str, bytes_max: int, files_max: int) -> None:
        """Start the sandbox on the directory `workspace`, which must be beneath the real path `parent`.

        Raises StartError.
        """
        try:
            await self._in_thread(lambda: self._start(workspace, parent, bytes_max, files_max))
        except OSError as error:
            raise StartError(str(error)) from None
        if not self._stopping:
            self._monitor = asyncio.create_task(self._watch())

    async def freeze(self, is_frozen: bool) -> None:
        """Keep the programs from running, or let them continue."""
        self._is_held = is_frozen
        if not self._stopping:
            await self._in_thread(self._apply_freeze)

    def begin_stop(self) -> asyncio.Task[None]:
        """Kill all processes, without waiting for them."""
        self._stopping = self._stopping or asyncio.create_task(self._stop())
        return self._stopping

    async def stop(self) -> str:
        """Kill all processes and wait until they are gone. Return why they were killed earlier, or ""."""
        await shield(self.begin_stop())
        return self._disk_problem

    async def _stop(self) -> None:
        if self._monitor:
            self._monitor.cancel()
        try:
            usage = await self._in_thread(self._finish)
            self._charge(usage, pause_s=0)
        finally:
            self._thread.shutdown(wait=False)

    async def _watch(self) -> None:
        interval_s = SAMPLE_INTERVAL_S
        try:
            while not self._disk_problem and not self._has_lost_workspace and not self.is_out_of_space:
                await asyncio.sleep(interval_s)
                usage = await self._in_thread(self._sample)
                earlier_cpu_s = self._charged.cpu_s
                self._is_throttled = self._charge(usage, pause_s=SAMPLE_INTERVAL_S)
                used_cpu_s = self._charged.cpu_s - earlier_cpu_s
                is_idle = not self._is_throttled and used_cpu_s < IDLE_CORES * interval_s
                self.idle_s = self.idle_s + interval_s if is_idle else 0
                interval_s = IDLE_SAMPLE_INTERVAL_S if self._resident and is_idle else SAMPLE_INTERVAL_S
                # A pause is repeated while throttled, because without a cgroup a program can undo it.
                if self._is_throttled or self._is_frozen != self._is_held:
                    await self._in_thread(self._apply_freeze)
        except Exception:
            _log.exception("cannot watch a sandbox, so it is stopped")
        finally:  # Nothing may run unwatched.
            self.begin_stop()

    def _charge(self, usage: _Usage, pause_s: float) -> bool:
        """Charge what was used since the last call. Return whether the programs must pause."""
        charged = self._charged
        if usage.kills > charged.kills:
            option = f"the memory_mb of {self._resident}" if self._resident else "sandbox.memory_bytes_max"
            limits = f"{option} = {self._memory_bytes_max} bytes, or {TASKS_MAX} processes and threads"
            or_machine = ", or the machine's memory ran out" if self._cgroups else ""
            self._account.log(f"[a program was killed, because this user's programs exceeded {limits}{or_machine}]")
        # Without a cgroup, a total can fall when a process exits.
        cpu_s = max(0, usage.cpu_s - charged.cpu_s)
        disk_mb = max(0, usage.disk_mb - charged.disk_mb)
        self._charged = _Usage(charged.cpu_s + cpu_s, charged.disk_mb + disk_mb, usage.kills)
        return self._account.throttle({"program_cpu_s": cpu_s, "disk_mb": disk_mb}, pause_s)

    def _in_thread[T](self, function: Callable[[], T]) -> Awaitable[T]:
        return asyncio.get_running_loop().run_in_executor(self._thread, function)

    # These run in the sandbox's thread.

    def _start(self, workspace: str, parent: str, bytes_max: int, files_max: int) -> None:
        real_workspace = self._launch(workspace, parent)
        self._limit(self._launcher_id)
        if self._cgroups:
            owner = f"{self._account.user}\0{self._resident}"
            self._processes = Group(
                self._launcher_id,
                self._send_signal,
                cgroups=self._cgroups,
                user=owner,
                memory_bytes_max=self._memory_bytes_max,
            )
        else:
            self._processes = Processes(self._launcher_id, self._send_signal)
        self._disk = DiskLimit(real_workspace, bytes_max, files_max, processes=self._processes.directories)
        assert self._process
        assert self._process.stdin
        os.write(self._process.stdin.fileno(), b"\n")  # The limits apply, so programs may start.

    def _launch(self, workspace: str, parent: str) -> str:
        """Start the launcher, connected to the handler. Return the workspace's real path.

        A handler must not get the worker to mount its keys, so this checks what was opened, and what was mounted.
        """
        with ExitStack() as stack:
            directory = os.open(workspace, os.O_PATH | os.O_DIRECTORY)
            stack.callback(os.close, directory)
            real_workspace = os.readlink(f"/proc/self/fd/{directory}")
            if not is_within(real_workspace, parent):  # A handler could redirect `parent`, so it is not resolved.
                raise StartError(f"{real_workspace} is not a workspace")

            socket_file = os.open(f"../{CONTROL_NAME}", os.O_PATH, dir_fd=directory)
            stack.callback(os.close, socket_file)
            control = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            control.connect(f"/proc/self/fd/{socket_file}")  # The path of a socket can have only 107 bytes.

            started = self._bubblewrap.start(real_workspace, control.fileno())
            self._process = started.process
            self._launcher_id = started.launcher_id
            mounted = os.stat(f"/proc/{self._launcher_id}/root{WORKSPACE}")
            if not os.path.samestat(os.fstat(directory), mounted):
                raise StartError(f"{real_workspace} was replaced")
        return real_workspace

    def _limit(self, launcher_id: int) -> None:
        """Make the programs yield CPU time and memory to the worker. They inherit this from the launcher."""
        own_niceness = os.getpriority(os.PRIO_PROCESS, 0)
        os.setpriority(os.PRIO_PROCESS, launcher_id, max(NICENESS, own_niceness))
        Path(f"/proc/{launcher_id}/oom_score_adj").write_text("1000")
        resource.prlimit(launcher_id, resource.RLIMIT_CORE, (0, 0))
        if not self._cgroups:
            with suppress(OSError):  # The account's own limit is lower.
                resource.prlimit(launcher_id, resource.RLIMIT_NPROC, (TASKS_MAX, TASKS_MAX))

    def _send_signal(self, process_id: int, number: int) -> None:
        assert self._process
        assert self._process.stdin
        assert self._process.stdout
        with suppress(BrokenPipeError):
            os.write(self._process.stdin.fileno(), b"%d %d" % (process_id, number))
            self._process.stdout.readline()

    def _apply_freeze(self) -> None:
        if self._processes:
            self._is_frozen = self._is_held or self._is_throttled
            self._processes.freeze(self._is_frozen)
            if self._resident and not self._is_held:  # The report that follows a checkpoint should be current.
                self.memory_bytes = self._processes.memory_bytes()

    def _sample(self) -> _Usage:
        try:
            io_bytes = int(1e6 * self._charged.disk_mb)
            if self._disk.is_exceeded(lambda: self._stopping is not None) or self._disk.is_filling_disk(io_bytes):
                self._disk_problem = f"they wrote over {self._disk.bytes_max} bytes or {self._disk.files_max} files"
            else:
                self.is_out_of_space = self._disk.takes_shards_space
        except FileNotFoundError:  # That is no fault of the programs. The handler finds out when it saves.
            self._has_lost_workspace = True
        except OSError as error:
            self._disk_problem = f"its size cannot be measured: {error.strerror}"
        return self._measure()

    def _measure(self) -> _Usage:
        processes = self._processes
        if not processes:  # The start has failed.
            return self._charged
        self.memory_bytes = processes.memory_bytes() if self._resident else 0
        return _Usage(
            cpu_s=processes.cpu_s(),
            disk_mb=processes.disk_bytes() / 1e6,
            kills=processes.enforce(self._memory_bytes_max),
        )

    def _finish(self) -> _Usage:
        try:
            return self._measure()
        finally:
            if self._process:
                # Bubblewrap exits as soon as it has reaped the launcher, so until then the id cannot be reused.
                with suppress(ProcessLookupError):
                    if self._process.poll() is None:
                        os.kill(self._launcher_id, signal.SIGKILL)
                if self._processes and self._is_frozen:  # In cgroups v1, a frozen process does not die.
                    self._processes.freeze(False)
                self._process.communicate()
            if self._processes:
                self._processes.close()
