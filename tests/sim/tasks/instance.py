"""An instance: the real `Holder`, its streams, and scripted handlers on the real `OwnerLink` and `Waiter`."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from random import Random
from typing import TYPE_CHECKING, Any

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptReport, AttemptResult, AttemptWrite, DispatcherFrame, InstanceFrame
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition
from coordinator.common.model import errors
from coordinator.fleet.tasks.model import TAKEN_MAX
from tests.sim.tasks.oracle import visible
from tests.sim.tasks.processes import Pipe, Process
from tests.sim.tasks.scripts import CATALOG, POOL, SIGNALS, Script
from tests.sim.tasks.worker import Worker
from worker_agent.common.protocol.requests import (
    Activity,
    Append,
    Changes,
    JournalEntry,
    LogChange,
    ReadState,
    SendSignal,
    Signal,
    Submission,
    TakePending,
    Wait,
)
from worker_agent.tasks.dispatcher.instances import AttachedInstance as Peer
from worker_agent.tasks.executor.owners.holder import CHECK_S, Held, Holder, Listener
from worker_agent.tasks.executor.owners.link import OwnerLink
from worker_agent.tasks.executor.waiting import Waiter

if TYPE_CHECKING:
    from tests.sim.tasks.world import World

PATIENCE_MS = 100_000
"""A signal or a cancellation that takes longer is lost."""


class Instance(Process):
    """One incarnation."""

    def __init__(self, world: World, name: str, slots: int) -> None:
        super().__init__(world, name)
        self.world, self.slots = world, slots
        self.hello = dispatch_pb2.InstanceHello(instance_id=name, incarnation=str(len(world.processes)))
        self.connections: dict[str, Connection] = {}
        lease_s, suspect_s = world.config.tasks.lease_s, world.config.session.suspect_s
        self.holder = Holder(self, Random(world.rng.random()), lease_s, suspect_s, self._start)
        status = dispatch_pb2.InstanceStatus(slots=slots, health="healthy", app_version=world.rng.choice("ab"))
        self.holder.offer(dispatch_pb2.PoolOffer(pool=POOL, task_names=sorted(CATALOG.tasks), status=status), slots)
        self.spawn(self._run)

    def _start(self, held: Held) -> Listener:
        assert (held.id, self.id) in self.world.oracle.claims, "a handler starts before its claim is durable"
        return self.world.handler_type(self, held).link

    async def _run(self) -> None:
        while True:
            for name, worker in self.world.workers.items():
                if name not in self.connections and not worker.loop.is_dead:
                    self.connections[name] = Connection(self, worker)
            if self.holder.is_busy:
                self.holder.check()
            await asyncio.sleep(CHECK_S)


class Connection:
    """Both ends of an Attach call."""

    def __init__(self, instance: Instance, worker: Worker) -> None:
        self.instance, self.worker = instance, worker
        self._up, self._down = Pipe(instance, worker, self._take_up), Pipe(worker, instance, self._take_down)
        self._up.receive, self._down.receive = self._on_up, self._on_down
        self._stream = instance.holder.connect(self._up.wake)
        self._peer: Peer | None = None
        self._up.wake()

    def cut(self, *delays_s: float) -> None:
        """Lose what is in flight. The instance and the worker notice after these delays."""
        if not self._up.is_broken:
            self._up.is_broken = self._down.is_broken = True
            self.instance.loop.call_later(delays_s[0], self._end_up)
            self.worker.loop.call_later(delays_s[1], self._end_down)

    def _take_up(self) -> InstanceFrame | None:
        return self.instance.holder.take_frame(self._stream) if self._stream in self.instance.holder.streams else None

    def _on_down(self, data: bytes) -> None:
        if self._stream in self.instance.holder.streams:
            self.instance.holder.on_frame(self._stream, DispatcherFrame.FromString(data))

    def _end_up(self) -> None:
        self.instance.holder.disconnect(self._stream)
        del self.instance.connections[self.worker.id]

    def _take_down(self) -> DispatcherFrame | None:
        return self._peer.take_frame() if self._peer and self._peer.wake == self._down.wake else None

    def _on_up(self, data: bytes) -> None:
        owners, hello = self.worker.owners, self.instance.hello
        if self._peer is None:
            self._peer = owners.driver.apply(owners.node.connect, hello, False, self._down.wake)
            self._peer.address = f"i{hello.incarnation}:1"
        if self._peer.wake == self._down.wake:
            owners.driver.apply(owners.node.on_frame, self._peer, InstanceFrame.FromString(data))

    def _end_down(self) -> None:
        if self._peer and self._peer.wake == self._down.wake:
            self.worker.owners.driver.apply(self.worker.owners.node.disconnect, self._peer)


class _Ended(Exception):
    def __init__(self, outcome: str, **fields: Any) -> None:
        self.result = AttemptResult(outcome=task_pb2.AttemptOutcome.Value(f"ATTEMPT_OUTCOME_{outcome}"), **fields)


class Handler:
    """One attempt. An operation's entries in the journal have its position in the script as their key."""

    def __init__(self, instance: Instance, held: Held) -> None:
        self._instance, self._held, self._holder = instance, held, instance.holder
        self._world, self._oracle, self._id = instance.world, instance.world.oracle, held.assignment.task_id
        self._script = instance.world.scripts.of(held.assignment.arguments)
        self.link = OwnerLink(self._holder, held, instance, self._on_notice, lambda _: self._stop(_Ended("LOST")))
        self._waiter = Waiter(instance, self._on_wait_change)
        self._journal: dict[str, str] = {}
        self._changes = Changes()
        self._taken: list[str] = []
        self._end: _Ended | None = None
        self._playing = asyncio.create_task(self._play_all())
        self._playing.add_done_callback(self._report)
        self._world.note(f"{instance.id} starts attempt {held.assignment.attempt} of {self._id}")
        self._world.starts.append(self._script)
        self._on_notice(held.assignment.notice)

    def _on_notice(self, notice: dispatch_pb2.AttemptNotice) -> None:
        self._waiter.notify(notice)
        if notice.is_cancelled:
            self._stop(_Ended("CANCELLED"))
        elif notice.HasField("interruption") and notice.interruption.message_id not in self._taken:
            self._stop(_Ended("INTERRUPTED", steps_aside=self._world.rng.random() < 0.5))

    def _stop(self, end: _Ended) -> None:
        self._end = self._end or end
        self._playing.cancel()

    def _on_wait_change(self) -> None:
        if not self._end and not self._playing.done() and not self._instance.loop.is_dead:
            idle_ms = self._instance.wall_ms() if self._waiter.is_idle else 0
            self._holder.set_has_slot(self._held, not idle_ms)
            self._holder.report(self._held, AttemptReport(idle_since_unix_ms=idle_ms, wait=self._waiter.current_wait()))

    def _report(self, playing: asyncio.Task[AttemptWrite]) -> None:
        write = AttemptWrite(result=self._end.result) if self._end else playing.result()
        if self._held.is_current:
            self.link.write(write)
        self._holder.set_has_slot(self._held, False)

    async def _play_all(self) -> AttemptWrite:
        try:
            await self._load()
            for position, (kind, value) in enumerate(self._script.operations):
                # What an earlier attempt has committed is not changed again.
                is_committed = any(
                    each.endswith("commit") and int(each.split()[0]) >= position for each in self._journal
                )
                await self._play(kind, value, str(position), is_committed)
        except _Ended as end:
            return AttemptWrite(result=end.result)
        write = self.link.commit_write(self._changes)
        write.result.outcome, write.result.result = task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, self._script.arguments
        return write

    async def _load(self) -> None:
        """Read the journal, and retract the output of steps that did not finish."""
        entries, cursor = await self.link.read_journal("")
        while cursor:
            page, cursor = await self.link.read_journal(cursor)
            entries += page
        self._journal = {each.key: each.value for each in entries if each.kind == "step"}
        shown = visible((each.kind, each.value) for each in entries if each.kind != "step")
        if void := [index for index, value in shown.items() if value.split()[0] not in self._journal]:
            self.link.append(Append([JournalEntry("retraction", value=json.dumps(void))]))

    async def _record(self, key: str, value: str = "") -> None:
        await (self.link.append(Append([JournalEntry("step", key, value=value)], is_progress=True)) or asyncio.sleep(0))
        self._journal[key] = value
        self._oracle.acked.add((self._id, key))

    async def _commit(self, key: str, wait_s: float = 0) -> int:
        """Make a commit point, and return when its wait ends."""
        if (key := f"{key} commit") not in self._journal:
            entry = JournalEntry("step", key, value=str(self._instance.wall_ms() + round(1000 * wait_s)))
            await self.link.until_stored(self.link.write(self.link.commit_write(self._changes, [entry])))
            self._journal[key], self._changes = entry.value, Changes()
            self._oracle.acked.add((self._id, key))
            self.link.forget_reads(has_committed=True)
            self._waiter.note_commit()
        return int(self._journal[key])

    async def _wait(self, activity: Activity, until_ms: int, signals: list[str], children: list[str]) -> list[Signal]:
        stay_s = self._world.rng.choice((0, 0.2, 5, 5))
        if (wakeup := await self._waiter.wait(Wait(activity, until_ms, signals, children), stay_s)).must_suspend:
            raise _Ended("SUSPENDED", wait=self._waiter.condition)
        return wakeup.signals

    def _append(self, mark: str) -> None:
        self._changes.logs.setdefault("log", LogChange()).values.append(mark)

    async def _play(self, kind: str, value: Any, key: str, is_committed: bool) -> None:
        link, changes, script, attempt = self.link, self._changes, self._script, self._held.assignment.attempt
        match kind:
            case "step" if key not in self._journal:
                await link.confirm()
                self._oracle.on_step(self._held, key, link.is_confirmed)
                for number in range(self._world.outputs_per_step):
                    link.append(Append([JournalEntry("output", value=f"{key} {number} {attempt}")]))
                    await asyncio.sleep(value / self._world.outputs_per_step)
                await self._record(key, str(attempt))
            case "count" | "append" if script.user and not is_committed:
                if kind == "count":
                    changes.writes["count"] = str(int(changes.writes.get("count") or await self._count()) + 1)
                self._append(f"{self._id} {key} {kind}")
            case "take" if not is_committed:
                for task_id, _ in await link.take_pending(TakePending([], TAKEN_MAX - len(self._taken), self._taken)):
                    self._taken.append(task_id)
                    changes.taken.append(task_id)
                    self._append(f"{task_id} {self._id} taken")
            case "commit":
                await self._commit(key)
            case "sleep" if key not in self._journal:
                await self._wait("committed", await self._commit(key, value), [], [])
                await self._record(key)
            case "listen" | "hang":
                await self._listen(key, value)
            case "fail" if attempt == 1:
                raise _Ended("FAILED")
            case "outage" | "pause" if attempt <= 4 and self._world.rng.random() < 0.7:
                raise _Ended("OUTAGE" if kind == "outage" else "PAUSED")
            case "reject":
                raise _Ended("REJECTED")
            case "call" | "submit" | "tell":
                with suppress(errors.UserErased, errors.TaskNotFound, errors.WaitCycle, errors.TaskFinished):
                    await self._use_child(kind, value, key)
            case "later" if not is_committed:
                child = _submission(value, key, delay_s=0.5)
                changes.children[await link.submit(child, is_check=True)] = child
            case "schedule" if script.user and not is_committed:
                run, repeats = value
                definition = ScheduleDefinition(task=run.name, arguments=run.arguments)
                setattr(
                    definition.timing, *(("every_ms", 4000) if repeats else ("at_unix_ms", self._instance.wall_ms()))
                )
                changes.schedules[f"s{run.label}"] = definition.SerializeToString().hex()
            case "unschedule" if self._world.rng.random() < 0.6:
                changes.schedules[f"s{script.label}"] = None

    async def _count(self) -> str:
        return await self.link.read_state(ReadState("count")) or "0"

    async def _listen(self, key: str, number: int | None) -> None:
        until_ms = await self._commit(key, PATIENCE_MS / 1000)
        while key not in self._journal:
            self.link.drop_signals(self._waiter.drop_signals(list(self._journal.values())))
            if not (signals := await self._wait("committed", until_ms, ["go"], [])):
                assert self._script.is_fragile, f"{self._id} waited in vain for a signal or its cancellation"
                await self._record(key)
            elif signals[0].id not in self._journal.values():
                assert signals[0].value == str(number), f"{self._id} got signal {signals[0].value} for {number}"
                await self._record(key, signals[0].id)

    async def _use_child(self, kind: str, child: Script, key: str) -> None:
        if key not in self._journal:
            await self._record(key, await self.link.submit(_submission(child, key)))
        child_id = self._journal[key]
        for number in range(SIGNALS) if kind == "tell" else ():
            await self.link.serve(SendSignal(child_id, Signal(f"{number:024x}", "go", str(number), 0)))
        if kind != "submit" and f"{key} result" not in self._journal:
            outcome = asyncio.create_task(self.link.outcome(child_id))
            waiting = asyncio.create_task(self._await_child(child_id))
            try:
                await asyncio.wait([outcome, waiting], return_when=asyncio.FIRST_COMPLETED)
            finally:
                outcome.cancel()
                waiting.cancel()
            if not outcome.done():
                raise waiting.result()
            self._oracle.on_outcome(child_id, outcome.result())
            await self._record(f"{key} result")

    async def _await_child(self, child_id: str) -> _Ended:
        try:
            await self._wait("awaiting", 0, [], [child_id])
        except _Ended as end:
            return end
        raise AssertionError("a wait for a child ended by itself")


def _submission(child: Script, key: str, delay_s: float = 0) -> Submission:
    return Submission(
        child.name, child.arguments, child.user, child.priority, delay_s, 0, 0, key, {}, 0, child.is_detached
    )
