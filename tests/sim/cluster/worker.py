"""A simulated worker machine: a drifting clock, a disk, and a process (agent.py) that can pause, stop and crash.

Each process has a virtual event loop. A thread's job runs as one step after a random delay, and the loop learns its
result later still. A crash may come between any two ticks of the loop, or interrupt a job at a sync.
"""

from __future__ import annotations

import asyncio
import random
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import state_pb2
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.errors import CoordinatorError
from tests.sim.cluster.agent import Agent
from tests.sim.cluster.disk import Disk
from tests.sim.cluster.transports import PeerTransport
from tests.sim.event_loop import SimLoop
from tests.sim.raft.disk import Ended
from worker_agent.cluster.context import STORES_DIRECTORY
from worker_agent.cluster.shards.opening import FoundStore
from worker_agent.cluster.shards.shard import LocalShard
from worker_agent.cluster.state.operations import Outcome
from worker_agent.cluster.state.routing import ShardHint
from worker_agent.cluster.storage.buffer import WriteBuffer
from worker_agent.cluster.storage.files import store_path

if TYPE_CHECKING:
    from tests.sim.cluster.world import WorkerSide

TICK_S_MAX = 0.000_05
JOB_S_MIN = 0.000_2


class Worker:
    """Hosts the event loops of one worker's successive processes, and is their `Clock`."""

    _loop: SimLoop
    _agent: Agent

    def __init__(self, world: WorkerSide, id: str, rng: random.Random) -> None:
        self.world = world
        self.id = id
        self.disk = Disk(Path(id), random.Random(f"{world.seed} {id} disk"))
        self.sync_s_max = 0.001
        self.sync_s_min = 0.0
        """A worn disk adds this to every job."""
        self.is_powered = True
        self.is_up = self.is_paused = self.is_stopping = False
        self._cluster = world.cluster
        self._rng = rng
        self._rate = 1.0 + rng.uniform(-world.plan.drift, world.plan.drift)
        self._offset_s = rng.uniform(10, 1_000)
        self._stopped_at_s: float | None = None
        """The true time at which the clock stopped, while it stands still."""
        self._has_tick_waiting = False
        self._jobs: dict[asyncio.Future[Any], Callable[[], object]] = {}
        """Thread jobs that have not run yet."""
        self._busy_until_s: dict[object, float] = {}
        """When each single-threaded executor finishes its queue."""

    # Inspection

    def shard(self, shard_id: int) -> LocalShard | None:
        """Return a shard that is assigned to the running process."""
        return self._agent.shards._shards.get(shard_id) if self.is_up else None

    def buffer(self, shard_id: int) -> WriteBuffer | None:
        """Return an open shard's store, including its unflushed writes."""
        shard = self.shard(shard_id)
        return shard._queue.buffer if shard is not None and shard._queue is not None else None

    # Clock

    def monotonic(self) -> Monotonic:
        true_s = self._cluster.now_s if self._stopped_at_s is None else self._stopped_at_s
        return Monotonic(self._offset_s + self._rate * true_s)

    monotonic_s = monotonic

    def wall_ms(self) -> WallMs:
        return WallMs(1_700_000_000_000 + int(self.monotonic() * 1_000))

    # Event loop host

    def tick_later(self) -> None:
        self._cluster.after(TICK_S_MAX * self._rng.random(), partial(self._tick, self._loop))

    def _tick(self, loop: SimLoop) -> None:
        if self.is_paused:
            self._has_tick_waiting = True
        elif not loop.is_dead:
            self._run(loop.run_tick)

    def _run(self, code: Callable[[], object]) -> object:
        self.world.running = self
        try:
            return code()
        finally:
            self.world.running = None

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self._cluster.after(seconds / self._rate, action)

    def called(self) -> bool:
        return True

    def failed(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        self._cluster.failures.append(error if isinstance(error, Exception) else AssertionError(str(context)))

    def run_in_thread(self, executor: Any, job: Callable[[], object], future: asyncio.Future[Any]) -> None:
        start_s = max(self._cluster.now_s, self._busy_until_s.get(executor, 0.0))
        duration_s = JOB_S_MIN + self.sync_s_min + self.sync_s_max * self._rng.random() ** 2
        if getattr(executor, "_max_workers", 1) == 1:
            self._busy_until_s[executor] = start_s + duration_s
        self._jobs[future] = job
        run_s = start_s + duration_s * self._rng.uniform(0.5, 1.0)
        self._cluster.at(run_s, lambda: self._run_job(future, start_s + duration_s))

    def _run_job(self, future: asyncio.Future[Any], end_s: float) -> None:
        if (job := self._jobs.pop(future, None)) is None:
            return
        try:
            result = self._run(job)
        except Exception as error:
            result = error
        self._cluster.at(end_s, partial(self._loop.call_soon, _complete, future, result))

    # Network

    def enqueue(self, action: Callable[[PeerTransport], object]) -> None:
        """Run a network callback on the event loop, or drop it if no process is running."""
        if self.is_up:
            self._loop.call_soon(action, self._agent.transport)

    def ask(
        self, operation: state_pb2.Operation, timeout_s: float, hint: ShardHint, respond: Callable[[Outcome], None]
    ) -> None:
        """Send a read or write to this worker. There is no response if it crashes."""

        def arrive() -> None:
            if self.is_up:
                self._loop.create_task(self._agent.serve(operation, timeout_s, hint, respond))

        self.world.after(self.world.net.delay_s(), arrive)

    # Lifecycle and faults

    def start(self) -> None:
        """Start a process on whatever the disk holds."""
        self.world.note(f"{self.id} starts")
        self.is_up = self.is_powered = True
        self.is_paused = self.is_stopping = False
        self._loop = SimLoop(self, self._cluster.network)
        self._loop.create_task(self._main(self._loop))
        self._tick(self._loop)

    async def _main(self, loop: SimLoop) -> None:
        self._agent = Agent(self, random.Random(self._rng.random()))
        await self._agent.run()
        self.world.after(0.0, lambda: None if loop.is_dead else self.crash(is_silent=False))

    def stop(self) -> None:
        """Begin a graceful shutdown."""
        if self.is_up and not (self.is_stopping or self.is_paused):
            self.world.note(f"{self.id} is stopping")
            self.is_stopping = True
            self._loop.create_task(self._agent.stop())

    def pause(self) -> None:
        """Freeze the event loop. The clock and the disk continue."""
        self.is_paused = True

    def pause_machine(self) -> None:
        """Freeze the event loop and the clock, as a hypervisor does."""
        self.pause()
        self.world.checks.counts["clock stopped"] += 1
        if self._stopped_at_s is None:
            self._stopped_at_s = self._cluster.now_s

    def resume(self) -> None:
        """End a pause."""
        if self._stopped_at_s is not None:
            self._offset_s -= self._rate * (self._cluster.now_s - self._stopped_at_s)
            self._stopped_at_s = None
        self.is_paused = False
        if self._has_tick_waiting:
            self._has_tick_waiting = False
            self.tick_later()

    @property
    def is_writing(self) -> bool:
        """Whether a crash now would interrupt a thread."""
        return bool(self._jobs)

    def crash(self, *, is_silent: bool) -> None:
        """End the process. A silent crash is a power cut: peers are not told, and unsynced data may be lost."""
        if self.is_up:
            self.world.note(f"{self.id} {'loses power' if is_silent else 'ends'}")
            self.is_powered = not is_silent
            self._run(self._interrupt_jobs)
            self.close()
            self.world.net.drop_of(self.id, is_silent=is_silent)
            self.world.net.end_sessions_of(self.id, is_silent=is_silent)
        if is_silent:
            self._cluster.counts.update(f"{kind} torn" for kind in self.disk.lose_power())

    def _interrupt_jobs(self) -> None:
        for job in self._jobs.values():
            if self._rng.random() < 0.75:
                self.disk.syncs_left = self._rng.choice((0, 0, 0, 1, 2, 3))
                with suppress(Ended, OSError, CoordinatorError, KeyError):
                    job()
        self.disk.syncs_left = None

    def close(self) -> None:
        """Discard the process, if there is one."""
        if self.is_up:
            self.is_up = False
            self._jobs.clear()
            self._run(self._loop.die)
            self._run(self.disk.close_files)

    def lose_disk(self) -> None:
        """Crash and lose all files."""
        self.crash(is_silent=True)
        shutil.rmtree(self.disk.path)

    def lose_store(self, shard_id: int) -> None:
        """Crash and lose one shard's database."""
        self.crash(is_silent=False)
        store_path(self.disk.path / STORES_DIRECTORY, shard_id).unlink()


def _complete(future: asyncio.Future[Any], result: object) -> None:
    if future.cancelled():
        if isinstance(result, FoundStore):
            result.store.close()  # The garbage collector would do this, but the disk holds a reference.
    elif isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)
