"""A simulated master: a clock, a disk, and successive processes that each run a real RaftNode on their own event loop.

A master's code runs only in ticks of its loop (event_loop.py). During a tick, PySyncObj reads this master's clock.
There are no ticks while the master is paused or blocked on a sync, and incoming events wait. A process (a "life") can
be ended from outside, at a disk operation, or between any two callbacks of a tick.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import MasterSettings
from coordinator.common.model import Monotonic, WallMs
from coordinator.common.model.errors import CoordinatorError, CorruptData
from coordinator.core.machine.snapshot import encode_snapshot
from coordinator.core.machine.state import State
from coordinator.core.raft import Machine, RaftNode
from coordinator.core.raft.node import Components, Factories
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.voter_identity import VoterIdentity
from coordinator.core.raft.storage.files import DiskFailed
from coordinator.core.raft.storage.identity import DiskIdentity
from coordinator.core.raft.storage.snapshot import SnapshotStore
from tests.sim.event_loop import SimLoop
from tests.sim.raft.disk import Disk, Ended

if TYPE_CHECKING:
    from tests.sim.raft.world import World

Answer = Callable[[command_pb2.CommandResult | None, CoordinatorError | None], None]
"""Receives the outcome of a command: either a result or an error."""
Read = Callable[[State | None, CoordinatorError | None], None]
"""Receives the outcome of a linearizable read."""

TICK_S_MAX = 0.000_5
"""Maximum scheduling delay of a tick."""
THREAD_S_MAX = 0.1
"""Maximum duration of a thread's job."""


class LaterExecutor(Executor):
    """Runs jobs at a later virtual time, unless the master's process has ended by then."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._waiting: list[Future[Any]] = []

    def submit(self, fn: Any, /, *arguments: Any, **keywords: Any) -> Future[Any]:
        future: Future[Any] = Future()
        self._waiting.append(future)

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            self._waiting.remove(future)
            try:
                result = fn(*arguments, **keywords)
            except Exception as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        self._master.wait_for_thread(run)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        for future in self._waiting if cancel_futures else ():
            future.cancel()


PREEMPTED_S_MAX = 0.05


class Master:
    """Invariant: `node` is None unless a process is running. `loop` belongs to the latest process."""

    def __init__(self, world: World, id: str, rng: random.Random) -> None:
        self.world = world
        self.id = id
        self.rng = rng
        self.configured = world.ids
        """The masters in its configuration file."""
        self.masters_changed = False
        self.rate = 1.0
        """Seconds on its clock per second of true time."""
        self.clock_offset_s = rng.uniform(100.0, 10_000.0)
        self.wall_offset_ms = rng.randint(-2_000, 2_000)
        self._preemptions = random.Random(f"{self.clock_offset_s} {id} preempted")
        self._disks_made = 0
        self._names_given = 0
        self.disk = self._make_disk()
        self.spare: Disk | None = None
        """The previous disk, if one was lost."""
        self.sync_s_max = 0.000_2
        self.fuse_is_power = False
        """Whether a crash by `calls_left` or `Disk.steps_left` is a power cut rather than a kill."""
        self.calls_left: int | None = None
        """The process ends after this many more callbacks."""
        self.is_powered = True
        self.is_paused = False
        self.is_stopping = False
        """A graceful shutdown is in progress."""
        self._paused_at_s = 0.0
        self.lives = 0
        self.node: RaftNode | None = None
        self.loop: SimLoop
        self.identity: DiskIdentity | None = None
        """The identity stored on the current disk, or None until it is read."""
        self._ending = ""
        """Why the process is exiting on its own, or empty if it is not."""
        self._is_known = False
        """Whether the checks have seen this process start."""
        self._busy_until_s = 0.0
        self._has_tick_waiting = False

    # Inspection

    @property
    def consensus(self) -> Consensus | None:
        """The consensus module, or None if it is not running."""
        return self.node._consensus if self.node is not None else None

    @property
    def _components(self) -> Components:
        assert self.node is not None
        assert self.node._components is not None
        return self.node._components

    @property
    def raft_log(self) -> Any:
        """The log. The master must be running."""
        return self._components.raft_log

    @property
    def voter_identity(self) -> VoterIdentity:
        """The voter identity. The master must be running."""
        return self._components.voter_identity

    # Disks

    def _make_disk(self) -> Disk:
        self._disks_made += 1
        disk = Disk(random.Random(f"{self.world.seed} disk {self.id} {self._disks_made}"))
        disk.on_sync = self._synced
        disk.lies_about = self.world.lies_about
        return disk

    def lose_disk(self) -> None:
        """Replace the disk with an empty one, leaving the master down."""
        self._pull_disk("its disk is lost")
        self.disk, self.spare = self._make_disk(), self.disk

    def swap_disks(self) -> None:
        """Swap the current and the previous disk, leaving the master down."""
        assert self.spare is not None
        self._pull_disk("it gets the disk that it had before")
        self.disk, self.spare = self.spare, self.disk
        self.disk.is_full = False

    def _pull_disk(self, why: str) -> None:
        if self.node is not None:
            self.end(is_power_cut=True, why=why)
        else:
            self.world.note(f"{self.id}: {why}")
            self.disk.lose_power()
        self.identity = None

    def _name_disk(self) -> str:
        self._names_given += 1
        return f"{self.id}-{self._names_given}"

    # Time

    def time_s(self) -> float:
        """Return the true time as this master's code experiences it, including the time it has been blocked."""
        return max(self.world.now_s, self._busy_until_s)

    def monotonic_s(self) -> float:
        """Return this master's monotonic time."""
        return self.clock_offset_s + self.rate * self.time_s()

    def look_at_clock_s(self) -> float:
        """Read the clock for the code under test. Sometimes preempt the process, so the next reading is much later."""
        read_s = self.monotonic_s()
        if self._preemptions.random() < self.world.plan.preempted_share:
            self._busy_until_s = self.time_s() + PREEMPTED_S_MAX * self._preemptions.random()
        return read_s

    def monotonic(self) -> Monotonic:
        """Return this master's time as a `Monotonic`."""
        return Monotonic(self.monotonic_s())

    def wall_ms(self) -> WallMs:
        """Return this master's wall time."""
        return WallMs(1_700_000_000_000 + self.wall_offset_ms + round(self.time_s() * 1_000))

    def _synced(self) -> None:
        self._busy_until_s = self.time_s() + self.sync_s_max * self.rng.random()

    @property
    def is_busy(self) -> bool:
        """Whether the process is blocked on its disk or preempted."""
        return self._busy_until_s > self.world.now_s

    # Running its code

    def enqueue(self, action: Callable[[Any], object]) -> None:
        """Run `action` on the master's loop, or drop it if the master is not running."""
        if self.consensus is not None:
            self.loop.call_soon(lambda: action(self) if self.consensus is not None else None)

    def enqueue_later(self, seconds: float, action: Callable[[Any], object]) -> None:
        """Run `action` after a delay, unless the current process has ended by then."""
        life = self.lives
        self.world.at(self.time_s() + seconds, lambda: self.enqueue(action) if self.lives == life else None)

    def spawn(self, work: Coroutine[Any, Any, object]) -> None:
        """Run a coroutine on the master's loop."""
        self.loop.create_task(work)

    def tick_later(self) -> None:
        loop, soon_s = self.loop, self.rng.uniform(0.0, TICK_S_MAX)
        self.world.at(self.time_s() + soon_s, lambda: self._tick(loop))

    def _tick(self, loop: SimLoop) -> None:
        if loop.is_dead:
            return
        if self.is_paused:
            self._has_tick_waiting = True
            return
        if self.is_busy:
            self.world.at(self._busy_until_s, lambda: self._tick(loop))
            return
        self.world.running = self
        try:
            loop.run_tick()
        except Ended:
            self.end(is_power_cut=self.fuse_is_power and not self._ending, why=self._ending or "in the middle of it")
        finally:
            self.world.running = None

    def called(self) -> bool:
        node = self.node
        assert node is not None
        if self.disk.is_burnt:
            # A task swallows the exception, so raise it again here.
            raise Ended
        if self.calls_left is not None:
            self.calls_left -= 1
            if self.calls_left < 0:
                raise Ended
        if (error := node.fatal.exception() if self._is_known and node.fatal.done() else None) is not None:
            self._may_end(error)
            self.burn(str(error))
        if self.consensus is not None:
            if not self._is_known:
                self._is_known = True
                self.world.checks.started(self)
            self.world.checks.look(self)
        return not self.is_busy

    def burn(self, why: str) -> None:
        """Exit the process immediately."""
        self._ending = why
        self.disk.is_burnt = True
        raise Ended

    def _may_end(self, error: BaseException) -> None:
        """Record a fatal error as a failure, unless it is a disk failure or a replaced disk."""
        # operator.py handles a replaced disk.
        is_replaced = isinstance(error, CorruptData) and "was replaced by disk" in str(error)
        if not is_replaced and not isinstance(error, DiskFailed):
            self.world.failures.append(error if isinstance(error, Exception) else AssertionError(repr(error)))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self.world.at(self.time_s() + seconds / self.rate, action)

    def wait_for_thread(self, call: Callable[[], None]) -> None:
        loop = self.loop
        self.world.at(self.time_s() + self.rng.uniform(0.0, THREAD_S_MAX), lambda: loop.call_soon(call))

    def run_in_thread(self, executor: Any, job: Callable[[], object], future: asyncio.Future[Any]) -> None:
        def work() -> None:
            result = job()
            if not future.cancelled():
                future.set_result(result)

        self.wait_for_thread(work)

    def failed(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        self.world.failures.append(error if isinstance(error, Exception) else AssertionError(str(context)))

    # Lifecycle

    def start(self) -> None:
        """Start a process on whatever the disk holds. With a full disk it may exit again."""
        if self.node is not None:
            self.end(is_power_cut=False, why="it does not come to its end")
        self.lives += 1
        self.is_powered = True
        self.world.note(f"{self.id} starts")
        self.loop = SimLoop(self, self.world.network)
        self.node = self._make_node()
        self.loop.create_task(self._run(self.node), name=f"start {self.id}")
        self._tick(self.loop)

    def _make_node(self) -> RaftNode:
        world = self.world
        return RaftNode(
            self_id=self.id,
            masters=tuple(MasterSettings(id, f"{id}:1", f"{id}:2", f"{id}:3") for id in self.configured),
            masters_changed=self.masters_changed,
            cluster_name="sim",
            directory=self.disk.path,
            settings=world.settings,
            clock=self,
            machine=Machine(encode=encode_snapshot),
            rng=random.Random(f"{world.seed} {self.id} {self.lives}"),
            factories=self._factories(),
        )

    async def _run(self, node: RaftNode) -> None:
        """Start the node, and exit if that fails, as the daemon does."""
        try:
            await node.start()
        except Exception as error:
            self._may_end(error)
            self.burn(str(error))

    def _factories(self) -> Factories:
        world = self.world

        def identify(directory: Path) -> DiskIdentity:
            identity = self.identity = DiskIdentity(directory, self._name_disk)
            identity.is_voter |= world.trusts_empty_disks
            return identity

        return Factories(
            executor=lambda name: LaterExecutor(self),
            identity=identify,
            snapshots=partial(SnapshotStore, monotonic=self.monotonic_s),
            raft_log=partial(world.journal_type, segment_bytes_max=world.segment_bytes_max),
            consensus=partial(world.consensus_type, protections=world.protections),
        )

    def stop(self) -> None:
        """Shut down gracefully as the daemon does: hand off the leadership, then exit."""
        if self.consensus is not None:
            self.world.note(f"{self.id} is to stop")
            self.is_stopping = True
            self.enqueue(lambda _: self.spawn(self._leave()))

    async def _leave(self) -> None:
        node = self.node
        assert node is not None
        if node.is_leader:
            await self._hand_over(node, None)
        await node.stop()
        self.burn("it has stopped")

    def end(self, *, is_power_cut: bool, why: str) -> None:
        """End the process. A power cut may lose unsynced data, and does not notify peers."""
        self.world.note(f"{self.id} {'loses its power' if is_power_cut else 'ends'}: {why}")
        self.lives += 1
        self.loop.die()
        self.node = None
        self.is_paused = self.is_stopping = self._is_known = self._has_tick_waiting = False
        self._ending = ""
        self.is_powered = not is_power_cut
        self._busy_until_s = 0.0
        self.calls_left = self.disk.steps_left = None
        self.disk.is_burnt = False
        self.world.network.process_ended(self.id, is_silent=is_power_cut)
        if is_power_cut:
            self.disk.lose_power()
            # A reboot resets the monotonic clock.
            self.clock_offset_s = self.rng.uniform(100.0, 10_000.0) - self.rate * self.world.now_s

    def pause(self) -> None:
        """Freeze the process. Its clock continues."""
        self.world.note(f"{self.id} stands still")
        self.is_paused = True
        self._paused_at_s = self.time_s()

    def resume(self) -> None:
        """Resume the process with the events that queued up meanwhile."""
        if self.is_paused:
            self.world.note(f"{self.id} goes on")
            self.is_paused = False
            if self.world.clocks_stop_in_pauses:
                self.clock_offset_s -= self.rate * (self.time_s() - self._paused_at_s)
            if self._has_tick_waiting:
                self._has_tick_waiting = False
                self.tick_later()

    # Client and operator requests. The master must be running.

    def propose(
        self, command: command_pb2.Command, answer: Answer, timeout_s: float | None = None, *, is_urgent: bool = False
    ) -> None:
        """Propose a command and pass the outcome to `answer`."""
        self.spawn(self._propose(command, answer, timeout_s, is_urgent))

    async def _propose(
        self, command: command_pb2.Command, answer: Answer, timeout_s: float | None, is_urgent: bool
    ) -> None:
        assert self.node is not None
        try:
            result = await self.node.propose(command, timeout_s, is_urgent=is_urgent)
        except CoordinatorError as error:
            answer(None, error)
        else:
            answer(result, None)

    def read(self, answer: Read, timeout_s: float | None = None) -> None:
        """Read the whole state linearizably and pass the outcome to `answer`."""
        self.spawn(self._read(answer, timeout_s))

    async def _read(self, answer: Read, timeout_s: float | None) -> None:
        node = self.node
        assert node is not None
        try:
            await node.read_barrier(timeout_s)
        except CoordinatorError as error:
            answer(None, error)
        else:
            answer(node.state, None)

    def hand_over(self, target_id: str | None) -> None:
        """Transfer the leadership, if this master has it."""
        assert self.node is not None
        self.spawn(self._hand_over(self.node, target_id))

    async def _hand_over(self, node: RaftNode, target_id: str | None) -> None:
        try:
            await node.transfer_leadership(target_id)
        except CoordinatorError as error:
            self.world.note(f"{self.id} does not hand over: {error}")
