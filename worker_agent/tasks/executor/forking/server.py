"""One fork server, as the executor sees it.

The server runs libraries, so it is trusted no more than a handler. The executor watches, limits and kills the forked
processes itself. If the server dies, they are retired, because they have left the worker's tree of processes.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import msgspec
import psutil

from coordinator.common.runtime.files import TEMPORARY_VARIABLES, remove_tree
from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process import tree
from worker_agent.base.process.child import RunProcess, describe_exit
from worker_agent.base.process.priority import set_session_nice
from worker_agent.base.process.temporary import create_directory
from worker_agent.base.process.watchdog import Watchdog
from worker_agent.common.protocol.forking import PACKET_BYTES_MAX, SERVER_MODULE, Answer, Fork, Prepare, Reap
from worker_agent.tasks.executor.forking.inherited import InheritedConfinement
from worker_agent.tasks.executor.forking.launch import Handler, Launch, new_run_id

FORK_TIMEOUT_S = 20.0
"""How long a fork server may take to answer a fork request before it is killed. A fork takes tens of milliseconds."""
EXIT_GRACE_S = 1.0
"""How long a stopping fork server gets to reap its last child and exit. A container may have no other reaper."""
OUTPUT_PAUSE_S = 0.1
"""The pause after each read of the server's output, so that a flood cannot occupy the worker's event loop."""

_log = logging.getLogger(__name__)


class NotForked(Exception):
    """The server is gone, or cannot fork this process."""


@dataclass
class _ForkedProcess:
    """An `Unreaped` child of a server. Linux shows its exit status until the server reaps it."""

    process_id: int
    output: IO[bytes]
    server_process_id: int
    on_reaped: Callable[[int], None]

    def read_wait_status(self) -> int:
        """Return the process's wait status from /proc. Raises ChildProcessError unless it is the server's child."""
        with suppress(OSError):
            fields = Path(f"/proc/{self.process_id}/stat").read_bytes().rpartition(b")")[2].split()
            parent_id = int(fields[1])
            if parent_id == self.server_process_id:
                return int(fields[49])  # `exit_code` in proc(5).
        raise ChildProcessError(f"process {self.process_id} is not a child of the fork server")

    def has_exited(self) -> bool:
        self.read_wait_status()
        return True  # Its pidfd has said so.

    def reap(self) -> int:
        try:
            return os.waitstatus_to_exitcode(self.read_wait_status())
        except ChildProcessError:  # The status was lost with the server. `subprocess` also reports that as 0.
            return 0
        finally:
            self.on_reaped(self.process_id)


class ForkServer:
    """Starts a fork server. It ends once it is released and its last process has ended."""

    def __init__(
        self,
        launch: Launch,
        watchdog: Watchdog,
        *,
        release_root: str,
        imports_app_libraries: bool,
        session_nice: int = 0,
    ) -> None:
        self.id = new_run_id()
        self.launch = launch
        self.prepared = asyncio.Event()
        """Set when it has imported the libraries, or has failed to."""
        self._watchdog = watchdog
        self._session_nice = session_nice
        self._loop = asyncio.get_running_loop()
        self._child: RunProcess | None = None
        self._failure = ""
        """Why the server can fork no more processes; empty while it can."""
        self._handlers: dict[int, Handler] = {}
        """The handler processes that the server has forked and not yet reaped, by pid."""
        self._asking = asyncio.Lock()
        self._is_released = False
        self._ending = asyncio.Event()
        self._control, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._control.setblocking(False)
        request = Prepare(
            sdk=launch.sdk,
            release_root=release_root,
            imports_app_libraries=imports_app_libraries,
            is_confined=bool(launch.confinement.options),
        )
        self.ended = asyncio.create_task(self._live(theirs, request))

    async def renew_confinement(self) -> None:
        """Confine a prepared server as a new process would be confined now. Raises NotForked."""
        server_id = self._running_id()
        if not await in_thread(self._confinement.renew, server_id):
            raise NotForked("the working directory or a protected file has been replaced")

    async def fork(self, handler: Handler, request: Fork) -> RunProcess:
        """Fork a process from a prepared server. Raises NotForked or OSError. Do not cancel it."""
        try:
            async with self._asking:
                return await self._fork(handler, request)
        finally:
            self._end_if_unused()

    def release(self) -> None:
        """Fork no more processes."""
        self._is_released = True
        self._failure = self._failure or "the fork server has been replaced"
        self._end_if_unused()

    def measure_saved_bytes(self) -> int:
        """Return by how much the resident sizes of its processes overstate what they and the server use together.

        This ignores the pages that they have copied since, which only a slow walk through the page tables shows.
        """
        try:
            memory = psutil.Process(self._running_id()).memory_info()
        except NotForked, psutil.Error:
            return 0
        inherited_bytes: int = memory.rss - memory.shared
        return inherited_bytes * (len(self._handlers) - 1)

    def feed(self, data: bytes) -> None:
        """Log what the libraries print while they are imported."""
        _log.info("app: %s", data.decode(errors="replace").strip())
        if self._child is not None:
            self._child.set_reading(False)
            self._loop.call_later(OUTPUT_PAUSE_S, self._child.set_reading, True)

    def _running_id(self) -> int:
        """Return the server's pid. Raises NotForked."""
        if self._child is None or self._child.has_ended:
            raise NotForked(self._failure or "the fork server has died")
        return self._child.process_id

    async def _fork(self, handler: Handler, request: Fork) -> RunProcess:
        if self._failure:
            raise NotForked(self._failure)
        server_id = self._running_id()
        read_end, write_end = os.pipe()
        with ExitStack() as on_failure:
            output = on_failure.enter_context(os.fdopen(read_end, "rb", buffering=0))
            try:
                async with asyncio.timeout(FORK_TIMEOUT_S):
                    answer = await self._ask(request, [write_end])
            except TimeoutError:
                self._failure = f"the fork server did not answer within {FORK_TIMEOUT_S:g} s"
                os.kill(self._running_id(), signal.SIGKILL)
                raise NotForked(self._failure) from None
            finally:
                os.close(write_end)
            forked = _ForkedProcess(answer.process_id, output, server_process_id=server_id, on_reaped=self._reap)
            forked.read_wait_status()  # A server must not make the worker kill some other process.
            child = RunProcess.adopt(forked, handler.id, handler)
            on_failure.pop_all()
        self._handlers[child.process_id] = handler
        return child

    async def _ask(self, request: Prepare | Fork, descriptors: Sequence[int] = ()) -> Answer:
        try:
            socket.send_fds(self._control, [msgspec.json.encode(request)], descriptors)
            packet = await self._loop.sock_recv(self._control, PACKET_BYTES_MAX)
            answer = msgspec.json.decode(packet, type=Answer)
        except OSError, msgspec.DecodeError:
            raise NotForked("the fork server has died") from None
        if answer.refusal:
            raise NotForked(answer.refusal)
        return answer

    def _reap(self, process_id: int) -> None:
        self._handlers.pop(process_id, None)
        with suppress(OSError):
            self._control.send(msgspec.json.encode(Reap(process_id)))
        self._end_if_unused()

    def _end_if_unused(self) -> None:
        if self._is_released and not self._handlers and not self._asking.locked():
            self._ending.set()

    async def _live(self, theirs: socket.socket, request: Prepare) -> None:
        launch = self.launch
        temporary = ""
        try:
            with theirs:
                temporary = await in_thread(create_directory, launch.confinement.temporary_root)
                self._watchdog.begin(self.id, temporary)
                self._confinement = await in_thread(
                    InheritedConfinement, launch.confinement, launch.app, launch.directory
                )
                variables = dict.fromkeys(TEMPORARY_VARIABLES, temporary)
                self._child = await launch.execute(SERVER_MODULE, self, variables, stdin=theirs.fileno())
            tree.note_children(self._child.process_id, has_children=False)  # Each fork is added by itself.
            preparing = asyncio.create_task(self._prepare(request))
            watching = asyncio.create_task(self._watch(self._child))
            if self._session_nice:
                lowering = asyncio.create_task(set_session_nice(self._child.process_id, self._session_nice))
                watching.add_done_callback(lambda _: lowering.cancel())
            await self._ending.wait()
            if self.prepared.is_set():
                self._control.shutdown(socket.SHUT_WR)
                await asyncio.wait([watching], timeout=EXIT_GRACE_S)
            preparing.cancel()
            await self._child.stop(0)
            await asyncio.wait([preparing, watching])
        except OSError as error:
            self._failure = f"cannot start a fork server: {error}"
        finally:
            self._control.close()
            self.prepared.set()
            if temporary:
                await in_thread(remove_tree, temporary)
            self._watchdog.end(self.id)

    async def _prepare(self, request: Prepare) -> None:
        try:
            await self._ask(request)
        except NotForked as error:
            self._failure = str(error)
        finally:
            self.prepared.set()

    async def _watch(self, child: RunProcess) -> None:
        status = await child.wait()
        for handler in list(self._handlers.values()):
            handler.retire(f"its fork server died: {describe_exit(status)}")
