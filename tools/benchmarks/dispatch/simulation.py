"""Real dispatchers, and the real slots and frames of instances, in virtual time. Owners and handlers are stand-ins."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import cast

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P2 as P2
from coordinator.api.v1.dispatch_pb2 import DispatcherFrame, InstanceFrame
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.settings import SessionSettings
from coordinator.common.model.clock import ManualClock
from coordinator.fleet.tasks.model import DEFAULT_SLOTS, Priority
from worker_agent.tasks.dispatcher.entries import Phase, QueueEntry, Source
from worker_agent.tasks.dispatcher.instances import AttachedInstance, Claim
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.executor.capacity import ELASTIC_SLOTS
from worker_agent.tasks.executor.owners.holder import CHECK_S, Held, Holder, Listener

POOL = "default"
HANDLER = "work"
NETWORK_S = 0.0005
COMMIT_S = 0.003
TASK_S = 5.0
"""The mean length of a task."""
CAPACITY_PER_S = DEFAULT_SLOTS / TASK_S
"""Of an instance with fixed slots."""
ROUND_S = 0.3
"""An elastic instance gives credit this often, which limits it to about 1.7 times that capacity."""


@dataclass
class Counts:
    """What has happened in a simulation."""

    frames: int = 0
    """In both directions, apart from those that are counted below."""
    heartbeat_frames: int = 0
    """Those with a heartbeat or its answer, and no message of an attempt."""
    declined: int = 0
    waits_s: list[float] = field(default_factory=list)
    """For each task that has started."""


class Simulation:
    """One pool. All work of its dispatchers, including the encoding of frames, runs inside `meter`."""

    def __init__(
        self, *, dispatchers: int, instances: int, is_elastic: bool, meter: AbstractContextManager[object]
    ) -> None:
        self.clock = ManualClock()
        self.rng = Random(1)
        self.meter = meter
        self.counts = Counts()
        self.submitted_s: dict[str, float] = {}
        """By id, for the tasks that have not started."""
        self._numbers = itertools.count(1)
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self.workers = [Worker(self, f"s{number}") for number in range(dispatchers)]
        self.instances = [Instance(self, f"w{number}", is_elastic=is_elastic) for number in range(instances)]
        for worker, instance in itertools.product(self.workers, self.instances):
            Link(self, worker, instance)
        self.run(CHECK_S)

    def after(self, delay_s: float, event: Callable[[], None]) -> None:
        """Schedule an event."""
        heapq.heappush(self._events, (self.clock.monotonic() + delay_s, next(self._numbers), event))

    def submit(self, priority: Priority = P2) -> None:
        """Give a random dispatcher the task of a new user."""
        number = next(self._numbers)
        task = task_pb2.Task(id=str(number), name=HANDLER, user=f"user{number}", pool=POOL, priority=priority)
        task.sequence = number
        task.due_unix_ms = self.clock.wall_ms()
        task.expires_unix_ms = task.due_unix_ms + 3_600_000
        self.submitted_s[task.id] = self.clock.monotonic()
        worker = self.rng.choice(self.workers)
        worker.apply(partial(worker.pool.release, QueueEntry(task, cast(Source, worker))))

    def run(self, duration_s: float, *, load: float = 0, priority: Priority = P2) -> Counts:
        """Let tasks arrive at random, at `load` times the capacity of fixed slots."""
        self.counts = Counts()
        for _ in range(round(load * CAPACITY_PER_S * len(self.instances) * duration_s)):
            self.after(self.rng.uniform(0, duration_s), partial(self.submit, priority))
        until_s = self.clock.monotonic() + duration_s
        while self._events[0][0] <= until_s:
            at_s, _, event = heapq.heappop(self._events)
            self.clock.advance(max(0, at_s - self.clock.monotonic()))
            event()
        return self.counts


class Worker:
    """A dispatcher, and the part of an owner that starts and ends attempts."""

    is_stalled = False

    def __init__(self, world: Simulation, worker_id: str) -> None:
        self.dispatcher = Dispatcher(worker_id, TaskSettings(), world.clock, world.rng)
        self.pool = self.dispatcher.pool(POOL)
        self._world = world
        self._timer_s = math.inf

    def apply(self, event: Callable[[], None]) -> None:
        """Run an event in a tick of its own, which is the worst case."""
        with self._world.meter:
            event()
            self.dispatcher.advance()
        if self.dispatcher.wake_at_s < self._timer_s:
            self._timer_s = self.dispatcher.wake_at_s
            delay_s = self._timer_s - self._world.clock.monotonic() + NETWORK_S
            self._world.after(delay_s, partial(self._on_timer, self._timer_s))

    def _on_timer(self, timer_s: float) -> None:
        if timer_s == self._timer_s:
            self._timer_s = math.inf
            self.apply(lambda: None)

    def start(self, entry: QueueEntry, instance_id: str) -> None:
        """Claim a task, and send it after a commit."""
        world = self._world
        offer = self.pool.routing.offers[instance_id]
        task = task_pb2.Task()
        task.attempts.add(started_unix_ms=world.clock.wall_ms())
        claim = Claim(int(entry.id), entry, task, instance=offer.instance, now_s=world.clock.monotonic())
        self.pool.move(entry, Phase.RUNNING)
        self.pool.add_claim(claim)
        offer.instance.claims[claim.id] = claim
        offer.add_unsent(claim)
        world.after(COMMIT_S, partial(self.apply, partial(self._assign, claim)))

    def claim_ahead(self, entry: QueueEntry) -> None:
        """Do nothing, so that every start waits for its commit."""

    def _assign(self, claim: Claim) -> None:
        entry = claim.entry
        offer = self.pool.routing.offers[claim.instance.id]
        offer.remove_unsent(claim)
        offer.count_assignment()
        assignment = dispatch_pb2.TaskAssignment(task_id=entry.id, pool=POOL, user=entry.user, priority=entry.priority)
        claim.instance.send(dispatch_pb2.OwnerMessage(attempt_id=claim.id, assignment=assignment))
        if offer.demand.priority:
            self.pool.request_fill()

    def receive(self, instance: AttachedInstance, data: bytes) -> None:
        """Apply an instance's frame."""
        frame = InstanceFrame.FromString(data)
        self.dispatcher.on_frame(instance, frame)
        if frame.is_heartbeat:
            instance.confirm(dispatch_pb2.Confirmation(sent_s=frame.sent_s, attempt_ids=frame.held))
        for message in frame.messages:
            claim = instance.claims.pop(message.attempt_id)
            self.pool.remove_claim(claim)
            if message.is_declined:
                self._world.counts.declined += 1
                self.pool.release(claim.entry)
                self.pool.ready.move_to_front(claim.entry)
            else:
                self.pool.before_end(claim, message.write.result)
                self.pool.move(claim.entry, None)
                instance.send(dispatch_pb2.OwnerMessage(attempt_id=claim.id, ack=message.write.number))


class Instance:
    """An instance whose tasks only take time. It is also the listener of all its attempts."""

    def __init__(self, world: Simulation, instance_id: str, *, is_elastic: bool) -> None:
        self.id = instance_id
        self.holder = Holder(
            clock=world.clock,
            rng=world.rng,
            lease_s=TaskSettings().lease_s,
            suspect_s=SessionSettings().suspect_s,
            start=self._start,
        )
        self.holder.on_credit_request = self._make_round
        self._world = world
        self._rounds_end_s = -math.inf
        status = dispatch_pb2.InstanceStatus(slots=DEFAULT_SLOTS, health="healthy", is_stateless=True)
        if is_elastic:
            status.is_elastic = True
            status.slots = ELASTIC_SLOTS
            status.unpaced_slots = DEFAULT_SLOTS
        self.holder.offer(dispatch_pb2.PoolOffer(pool=POOL, task_names=[HANDLER], status=status), status.slots)
        world.after(world.rng.uniform(0, CHECK_S), self._check)

    def on_ack(self, number: int) -> None:
        """Ignore an ack."""

    def on_confirmed(self) -> None:
        """Ignore a confirmation."""

    def _check(self) -> None:
        if self.holder.is_busy:
            self.holder.check()
        self._world.after(CHECK_S, self._check)

    def _make_round(self, request: dispatch_pb2.CreditRequest, answer: Callable[[], None]) -> None:
        now_s = self._world.clock.monotonic()
        self._rounds_end_s = max(self._rounds_end_s, now_s) + ROUND_S
        self._world.after(self._rounds_end_s - now_s, answer)

    def _start(self, held: Held) -> Listener:
        world = self._world
        world.counts.waits_s.append(world.clock.monotonic() - world.submitted_s.pop(held.assignment.task_id))
        world.after(world.rng.expovariate(1 / TASK_S), partial(self._finish, held))
        return cast(Listener, self)

    def _finish(self, held: Held) -> None:
        result = dispatch_pb2.AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_SUCCEEDED)
        self.holder.write(held, dispatch_pb2.AttemptWrite(result=result))


class Link:
    """The stream between a dispatcher and an instance. Like the real one, it sends only when it is woken."""

    def __init__(self, world: Simulation, worker: Worker, instance: Instance) -> None:
        self._world = world
        self._worker = worker
        self._holder = instance.holder
        self._stream = instance.holder.connect(partial(world.after, 0, self._send_to_worker))
        self._peer = worker.dispatcher.instance(instance.id)
        self._peer.set_stream(partial(world.after, 0, self._send_to_instance))
        self._send_to_worker()

    def _send_to_worker(self) -> None:
        frame = self._holder.take_frame(self._stream)
        if frame is None:
            return
        self._count(is_heartbeat=frame.is_heartbeat and not frame.messages)
        receive = partial(self._worker.receive, self._peer, frame.SerializeToString())
        self._world.after(NETWORK_S, partial(self._worker.apply, receive))

    def _send_to_instance(self) -> None:
        with self._world.meter:
            frame = self._peer.take_frame()
            if frame is None:
                return
            data = frame.SerializeToString()
        self._count(is_heartbeat=bool(frame.confirmations) and not frame.messages)
        self._world.after(NETWORK_S, partial(self._holder.on_frame, self._stream, DispatcherFrame.FromString(data)))

    def _count(self, *, is_heartbeat: bool) -> None:
        if is_heartbeat:
            self._world.counts.heartbeat_frames += 1
        else:
            self._world.counts.frames += 1
