"""Run the planner in a child process, so that it cannot delay Raft heartbeats.

A thread is not enough: sorting the ring of 1,000 workers holds the GIL for most of an election timeout. The child keeps
a copy of the state, and each request carries only the rows that changed. It starts on first use and exits when its
input closes, so it does not outlive a killed master. Small clusters plan inline, in a few milliseconds, and never start
it. Pickle is safe here because the pipes connect only these two processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import pickle
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import IO, Any

from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model.errors import Overloaded
from coordinator.core.control.planning import InlinePlanning
from coordinator.core.machine.persistent_map import Map
from coordinator.core.machine.state import State
from coordinator.core.placement.planner import Planner

INLINE_ROWS_MAX = 256
INLINE_WORKERS_MAX = 32
DRY_RUNS_MAX = 4
"""Limits how many dry runs a repair plan can wait behind."""
FRAME_BYTES_MIN = 1 << 15
FRAME_PAUSE_S = 0.01
_STATE_MAPS = ("nodes", "shards", "moves", "ended_moves", "move_of_shard")

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class _Request:
    function: Callable[..., Any]
    arguments: tuple[object, ...]
    base: State
    """The state without its maps."""
    changes: dict[str, tuple[dict[Any, Any], list[Any]]]
    """The changed rows and the deleted keys, by name of the map or table."""


class PlannerProcess:
    """Implements `Planning`. Calls `on_ready` on the event loop after each result from the child."""

    def __init__(self, settings: PlacementSettings, on_ready: Callable[[], None]) -> None:
        self._settings = settings
        self._on_ready = on_ready
        self._inline = InlinePlanning(Planner(settings))
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="planner")
        self._child: subprocess.Popen[bytes] | None = None
        self._sent: dict[str, Map[Any, Any]] = {}
        """The maps as the child has them."""
        self._dry_runs = 0
        self._is_closed = False

    def submit[T](
        self, function: Callable[..., T], state: State, *arguments: object, tables: Sequence[str] = ()
    ) -> Future[T]:
        """Start `function(planner, state, *arguments)`."""
        maps: dict[str, Map[Any, Any]] = {name: state.tables.get(name, Map()) for name in tables}
        if max(map(len, [state.shards, *maps.values()])) <= INLINE_ROWS_MAX and len(state.nodes) <= INLINE_WORKERS_MAX:
            return self._inline.submit(function, state, *arguments)
        maps |= {name: getattr(state, name) for name in _STATE_MAPS}
        future = self._thread.submit(self._compute, function, state, arguments, maps)
        loop = asyncio.get_running_loop()
        future.add_done_callback(lambda _: loop.call_soon_threadsafe(self._on_ready))
        return future

    async def dry_run[T](self, function: Callable[..., T], state: State, *arguments: object) -> T:
        """Compute a result for an API call. Cancelling drops it unless it has started. Raises Overloaded."""
        if self._dry_runs >= DRY_RUNS_MAX:
            raise Overloaded(f"{self._dry_runs} plans are being computed; try again later", retry_after_s=1.0)
        self._dry_runs += 1
        try:
            future = self.submit(function, state, *arguments)
            return future.result() if future.done() else await asyncio.wrap_future(future)
        finally:
            self._dry_runs -= 1

    async def close(self) -> None:
        """Abandon pending work and stop the child."""
        self._is_closed = True
        if child := self._child:
            child.kill()
        await asyncio.to_thread(self._thread.shutdown, cancel_futures=True)
        self._stop_child()

    def _compute[T](
        self, function: Callable[..., T], state: State, arguments: tuple[object, ...], maps: dict[str, Map[Any, Any]]
    ) -> T:
        changes = {name: _changes(self._sent.get(name, Map()), rows) for name, rows in maps.items()}
        self._sent |= maps
        base = State(
            state.cluster_id, state.index, state.time_ms, state.settings, cluster_version=state.cluster_version
        )
        try:
            result: T = self._exchange(_Request(function, arguments, base, changes))
        except (OSError, EOFError, pickle.UnpicklingError) as error:
            self._stop_child()
            if self._is_closed:
                raise asyncio.CancelledError from None
            # A late heartbeat is better than a missing repair. If the cause is a bug in the planner, this raises it.
            _log.warning("the planner process failed (%r); computing this plan in the master", error)
            return function(Planner(self._settings), state, *arguments)
        return result

    def _exchange(self, request: _Request) -> Any:
        messages: list[object] = [request]
        if self._child is None:
            command = [sys.executable, "-P", "-c", f"from {__name__} import serve; serve()"]
            self._child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            messages.insert(0, self._settings)
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        for message in messages:
            pickle.dump(message, _ThrottledPipe(self._child.stdin))
        self._child.stdin.flush()
        return pickle.load(_ThrottledPipe(self._child.stdout))

    def _stop_child(self) -> None:
        child, self._child, self._sent = self._child, None, {}
        if child is not None:
            with contextlib.suppress(OSError), child:
                child.kill()


class _ThrottledPipe:
    """Sleeps at each of pickle's 64 KiB frames, so that a large message leaves the GIL to the event loop."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self._pipe = pipe

    def write(self, data: bytes) -> int:
        self._pause(len(data))
        return self._pipe.write(data)

    def read(self, size: int) -> bytes:
        self._pause(size)
        return self._pipe.read(size)

    def readline(self) -> bytes:
        return self._pipe.readline()

    def _pause(self, size_bytes: int) -> None:
        if size_bytes >= FRAME_BYTES_MIN:
            time.sleep(FRAME_PAUSE_S)


def _changes(before: Map[Any, Any], after: Map[Any, Any]) -> tuple[dict[Any, Any], list[Any]]:
    if before is after:
        return {}, []
    changed = {key: row for key, row in after.items() if before.get(key) is not row}
    return changed, [key for key in before if key not in after]


def serve() -> None:
    """Answer the master's requests until it closes the pipe. Runs in the child."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the master.
    maps: dict[str, Map[Any, Any]] = {}
    with contextlib.suppress(EOFError, BrokenPipeError, pickle.UnpicklingError):
        planner = Planner(pickle.load(sys.stdin.buffer))
        while True:
            request: _Request = pickle.load(sys.stdin.buffer)
            for name, (changed, deleted) in request.changes.items():
                maps[name] = maps.get(name, Map()).update(changed)
                for key in deleted:
                    maps[name] = maps[name].delete(key)
            fields: dict[str, Any] = {name: maps[name] for name in _STATE_MAPS}
            tables = Map({name: maps[name] for name in request.changes if name not in fields})
            state = replace(request.base, tables=tables, **fields)
            pickle.dump(request.function(planner, state, *request.arguments), sys.stdout.buffer)
            sys.stdout.buffer.flush()
