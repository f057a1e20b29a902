"""The decisions of one partition's dispatcher: admission limits, claims, leases and results. Pure.

Invariants:
- A task has at most one current attempt. A report about any other attempt changes nothing.
- A task is claimed only for a free slot, so no instance holds work that a more urgent task would have to wait behind.
- An attempt is given up only when its instance no longer holds it, is dead, or has been silent for a lease plus a
  margin. A shorter silence is enough if the attempt has committed or is past its deadline, since it cannot continue.
  See ../holders.py for what shows a death, and for leases across dispatchers.
- A task that may have a journal ends without success only after the journal is sealed. An outcome found there wins.

One turn is `begin`, any events, `advance` until it needs no more records, and `table.take_turn`. The caller commits the
turn before it starts the next one. If a commit fails, it discards the machine and recovers a new one from storage.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from copy import copy
from dataclasses import dataclass, field
from itertools import islice

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P6 as BACKGROUND
from coordinator.api.v1.journal_pb2 import JournalHead
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    QueueFull,
    QuotaExceeded,
    RefusalReason,
    Refused,
    TaskNotFound,
    WouldMissDeadline,
)
from coordinator.features.tasks.balancing.pool import PoolBalancer, Request
from coordinator.features.tasks.model import CLASSES, DEFAULT_STAGE_BUFFER, Priority
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.tasks.dispatcher.decisions import deadlines, failures, latency, lifecycle, messages, waits
from worker_agent.tasks.dispatcher.decisions.generations import Generations
from worker_agent.tasks.dispatcher.decisions.queues import WAITING_PHASES, Entry, Lane, Phase, Run
from worker_agent.tasks.dispatcher.decisions.table import TaskTable
from worker_agent.tasks.dispatcher.decisions.throttles import Gate

LEASE_MARGIN = 1.25
OVERDUE_LEASES = 0.4
"""A heartbeat is due after 0.25."""
SILENCE_S_MIN = 4.0
"""However short the lease, a healthy instance may need this long to find a new dispatcher."""
RECHECK_S = 0.5
"""How soon to try again when a slot is free but unusable, for example on an ejected instance."""
READ_AHEAD = 32
CLAIMS_PER_TURN = 500
FORWARDS_MAX = 100
"""Unconfirmed handoffs at which a pipeline stage stops claiming."""
BACKGROUND_BURST_S = 0.1
ROOM_FACTOR = 9
"""A user may hold this many times the room that is left in a queue or buffer. One user alone can thus fill 90 %."""
SHARED_S = 600.0
"""A pool counts as shared for this long after another user's submission."""
_ERROR_OUTCOMES = {*failures.RETRIED_OUTCOMES, task_pb2.ATTEMPT_OUTCOME_REJECTED}
VERSION_CHARS_MAX = 16

Report = dispatch_pb2.AttemptRef | dispatch_pb2.AttemptPause | dispatch_pb2.AttemptResult | dispatch_pb2.AttemptTiming


@dataclass(slots=True)
class Instance:
    """An instance that is connected or still holds attempts."""

    id: str
    incarnation: str = ""
    address: str = ""
    """Where this incarnation is known to have accepted a connection."""
    is_connected: bool = False
    task_names: frozenset[str] = frozenset()
    status: dispatch_pb2.InstanceStatus = field(default_factory=dispatch_pb2.InstanceStatus)
    running: dict[str, Entry] = field(default_factory=dict)
    waits: dict[tuple[str, int], task_pb2.TaskWaits] = field(default_factory=dict)
    """The results that its attempts await, by task id and attempt."""
    heard_at_s: float = math.inf
    """When its lease was last renewed. Infinite until a recovered machine's first turn."""
    checked_at_s: float = -math.inf
    """When its silence last had the journals of its attempts read."""

    @property
    def may_be_dead(self) -> bool:
        """Whether a refusal at its address would end its attempts."""
        return bool(self.running and self.address) and not self.is_connected

    @property
    def has_free_slot(self) -> bool:
        """Whether it can take another task."""
        is_open = self.is_connected and not self.status.is_draining
        return is_open and len(self.running) < self.status.slots


def _free_slots(instances: Iterable[Instance]) -> int:
    return sum(max(0, each.status.slots - len(each.running)) for each in instances)


class DispatchMachine:
    """Assigns the tasks of one partition to instances."""

    def __init__(
        self,
        settings: TaskSettings,
        pool: str,
        rng: random.Random,
        *,
        partitions: int = 1,
        user_weight: Callable[[str], float] = lambda _: 1,
        primary_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        """Create an empty machine.

        `primary_of` returns the id of the worker that probably serves a user's shard, or "".
        """
        self.pool = settings.pool(pool)
        self.table = TaskTable(settings.user_bytes_max)
        self.generations = Generations()
        self.instances: dict[str, Instance] = {}
        self.wake_at_s = math.inf
        """When the next turn is due if no event arrives."""
        self._settings = settings
        self._balancer = PoolBalancer(rng, self.pool)
        self._rng = rng
        self._user_weight = user_weight
        self._primary_of = primary_of
        self._pool_gate: Gate | None = None
        self._totals = {priority: task_pb2.ClassStats(priority=priority) for priority in CLASSES}
        self._finished: dict[str, Task] = {}
        """Finished records that were read for this turn."""
        self._expired: list[Entry] = []
        self._refusals: defaultdict[str, dict[str, str]] = defaultdict(dict)
        """Why the next stage refused an item, by stage and task id."""
        self._user_refusals: defaultdict[str, dict[str, str]] = defaultdict(dict)
        """The user of each item that was refused for that user only, by stage and task id."""
        self._background_interval_s = partitions / self.pool.background_per_s
        self._background_at_s = -math.inf
        self._submitters = [("", -math.inf)] * 2
        """The last two users who submitted, and when."""
        self._now_s, self._now_ms, self._claims = 0.0, 0, 0

    def recover(self, task: Task) -> None:
        """Add a stored unfinished task. See `TaskTable.recover`."""
        entry = self.table.recover(task)
        if task.state == lifecycle.RUNNING:
            entry.has_output = True  # The record does not tell, and a later output would look like a late first one.
            holder, incarnation = task.attempts[-1].instance_id, task.attempts[-1].incarnation
            self.instances.setdefault(holder, Instance(holder, incarnation)).running[entry.id] = entry

    def begin(self, now_s: float, now_ms: int) -> None:
        """Start a turn at the given monotonic and wall time."""
        self._now_s, self._now_ms, self._claims = now_s, now_ms, 0
        self._finished = {}

    def supply(self, records: Iterable[Task]) -> None:
        """Provide stored records: those that this turn's requests name, and those that `advance` asks for."""
        for task in records:
            if (entry := self.table.entries.get(task.id)) is None:
                self._finished[task.id] = task
            elif entry.record is None:
                entry.record = task

    # Requests

    def submit(
        self, task: Task, interrupts: bool = False, *, is_promised: bool = False, is_in_order: bool = True
    ) -> bool:
        """Queue a task, or return False if it already exists. Raises QueueFull or QuotaExceeded.

        A task that `is_promised` was accepted earlier, so it needs a final state even if it will miss its deadline.
        Unless it `is_in_order`, a new task for which there is room raises Refused.
        """
        self.generations.assign(task)
        table, entry = self.table, Entry(task)
        if (old := table.turn.changed.get(entry.id) or self._finished.get(entry.id)) and self.generations.is_erased(
            old
        ):
            raise QueueFull(f"an earlier task {entry.id} is being erased; try again in a few seconds")
        if old or entry.id in table.entries:
            return False
        table.holdings.check_task(task)
        self._check_room(entry)
        if not is_in_order:
            raise Refused(RefusalReason.PRECONDITION, "the submission that it follows was not accepted with it")
        if task.has_deadline and (parent := table.entries.get(task.caller_id)) and parent.phase is Phase.RUNNING:
            entry.continues = deadlines.continue_run(parent)
        if task.has_deadline and not (is_promised or interrupts or task.pipeline.stage or entry.due_ms > self._now_ms):
            self._check_deadline(entry)
        table.add(entry, self._now_ms)
        self._submitters = [self._submitters[self._submitters[1][0] != entry.user], (entry.user, self._now_s)]
        if interrupts:
            messages.interrupt(table, entry, self._now_ms)
        self._totals[entry.priority].submitted_total += 1
        self._observe("request_rate", entry, 1)
        return True

    def _check_deadline(self, entry: Entry) -> None:
        forecast, now_s, left_s = self.table.forecast, self._now_s, (entry.expires_ms - self._now_ms) / 1000
        usable = self._usable_for(entry)
        names = frozenset.intersection(*{each.task_names for each in usable}) if usable else frozenset()
        slots = sum(each.status.slots - each.status.extra_slots for each in usable)
        weight = self._user_weight(entry.user)
        wait_s = slot_wait_s = 0.0
        if not entry.continues:
            wait_s = slot_wait_s = forecast.queue_wait_s(entry, names, slots, _free_slots(usable), weight, now_s)
        if entry.is_serial:  # The first in line may be about to finish.
            line = islice(self.table.line(entry), 1, deadlines.LINE_COUNTED_MAX)
            wait_s += forecast.line_wait_s(line, entry.user, now_s)
        if wait_s and (1 + deadlines.MARGIN) * wait_s + (run_s := forecast.needed_s(entry, now_s)) > left_s:
            if 2 * slot_wait_s > wait_s:  # The autoscaler and alerts must see what is turned away for lack of slots.
                self._observe("request_rate", entry, 1)
                self._observe("sla_percent", entry, 0)
            raise WouldMissDeadline(
                f"task {entry.name} would probably miss its deadline of {left_s:.3g} s: it would wait about "
                f"{wait_s:.3g} s in pool {self.pool.name} and run for {run_s:.3g} s; "
                "try again later, allow more time or add instances"
            )

    def _usable_for(self, entry: Entry) -> list[Instance]:
        offering = (each for each in self.instances.values() if entry.name in each.task_names)
        allowed = (each for each in offering if entry.priority == P0 or not each.status.is_dedicated)
        return [each for each in allowed if not self._excluded_reason(each, self._now_s)]

    def _check_room(self, entry: Entry) -> None:
        table, position = self.table, entry.task.pipeline
        # Only its buffer limits a later stage. The queue may be full of earlier stages that wait for it to accept.
        limits = [] if position.stage else [(entry.queue, self.pool.waiting_max, table.queue_sizes[entry.queue])]
        if entry.stage:
            buffer = position.definition.stages[position.stage].buffer or DEFAULT_STAGE_BUFFER
            waiting = sum(table.stage_counts[entry.stage, phase] for phase in WAITING_PHASES)
            if position.stage and waiting >= buffer:
                waiting -= self._count_behind_waiters(entry.stage).total()
            if position.stage:
                waiting -= self._check_line(entry, buffer, waiting)
            limits.append((entry.stage, buffer, waiting))
        for name, limit, size in limits:
            # Refusing a later stage holds up all users of the stage before it, so only a full buffer does that.
            if size >= limit or (
                not position.stage and table.user_sizes[name, entry.user] >= ROOM_FACTOR * (limit - size)
            ):
                whom = "" if size >= limit else " for this user"
                if name == entry.stage:
                    problem = f"the buffer of pipeline stage {entry.name} is full{whom} ({size} items); try again later"
                else:
                    advice = "try again later or add instances"
                    problem = f"queue {name} of pool {self.pool.name} is full{whom} ({size} tasks); {advice}"
                # A queue that many users have filled also refuses those who have little in it.
                raise QueueFull(problem, is_user_limit=2 * table.user_sizes[name, entry.user] > limit > size)

    def _check_line(self, entry: Entry, buffer: int, waiting: int) -> int:
        """Keep the items of one user that more slots would not drain to half of a later stage's buffer.

        Items can also be held back after they were accepted. Return how many of those do not count against others.
        """
        held, room = self.table.held_items[entry.stage], buffer - waiting
        size = self.table.user_sizes[entry.stage, entry.user] if entry.is_serial else held[entry.user]
        if size < room:
            return 0
        behind = self._count_behind_waiters(entry.stage)
        if room <= 0 and (largest := (held - behind).most_common(1)):
            room += max(0, largest[0][1] - (buffer + 1) // 2)
        if 0 < room <= size - behind[entry.user]:
            raise QuotaExceeded(f"pipeline stage {entry.name} has {size} waiting items of this user")
        return room - (buffer - waiting)

    def _count_behind_waiters(self, stage: str) -> Counter[str]:
        """Count, by user, a stage's items that are in line behind one that awaits a result.

        They do not use the buffer, because the awaited task may have to pass through it.
        """
        running = (each.running.get(task_id) for each in self.instances.values() for task_id, _ in each.waits)
        counts = Counter[str]()
        for entry in (*running, *map(self.table.entries.get, self.table.parents)):
            if entry and entry.is_serial and entry.stage == stage:
                counts[entry.user] = self.table.line_length(entry) - 1
        return counts

    def cancel(self, task_id: str) -> Task:
        """Cancel a waiting task, or ask for an active one to stop. Raises the error of `not_found`."""
        if (entry := self.table.entries.get(task_id)) is None:
            if task := self.table.turn.changed.get(task_id) or self._finished.get(task_id):
                return task
            raise self.not_found(task_id)
        task = entry.task
        if task.state == lifecycle.WAITING:
            task.cancel_requested = True
            self._end_waiting(entry, lifecycle.CANCELLED, lifecycle.CANCEL_REASON)
        else:
            if not task.cancel_requested:
                task.cancel_requested = True
                self.table.turn.changed[task_id] = task
            if entry.phase is Phase.RUNNING:
                self._send_cancel(task)
        return task

    def signal(self, task_id: str, signal: task_pb2.TaskSignal) -> str:
        """Buffer a signal, or return the pipeline stage or taker to send it to. Raises like `waits.add_signal`."""
        entry = self.table.entries.get(task_id)
        if not (task := entry.task if entry else self.table.turn.changed.get(task_id) or self._finished.get(task_id)):
            raise self.not_found(task_id)
        if task.next_task_id and signal.id not in task.signal_ids:
            return task.next_task_id
        if task.state == lifecycle.TAKEN:
            return task.taker_id
        waits.add_signal(self.table, task, signal, self._now_ms)
        return ""

    def wake(self, task_id: str) -> None:
        """Queue a task if it is suspended."""
        waits.wake(self.table, task_id, self._now_ms)

    def resolve_dead(self, task_ids: Iterable[str], drop: bool) -> int:
        """Replay or drop those of the tasks that were dead letters or expired when the turn began. Return how many."""
        count = 0
        for task_id in task_ids:
            if (task := self._finished.get(task_id)) and self.table.remove_replayable(task):
                count += 1
                del self._finished[task_id]
                if not drop and not self.generations.is_erased(task):
                    lifecycle.replay(task, self._now_ms)
                    self.table.add(Entry(task), self._now_ms)
        return count

    def restore_replay(self, task_id: str, head: JournalHead) -> None:
        """Repeat the replay of a dead letter or expired task if its journal shows one that the record has lost."""
        if (task := self._finished.get(task_id)) is None or head.run_unix_ms <= task.run_unix_ms:
            return
        if self.resolve_dead([task_id], drop=False):
            task.run_unix_ms = head.run_unix_ms
            if head.state and task_id in self.table.entries:
                lifecycle.begin_sealing(task, lifecycle.FAILED, head.error)
                self.table.update(self.table.entries[task_id], self._now_ms)

    def erase(self, task_ids: Iterable[str]) -> None:
        """Cancel those of the unfinished tasks whose generation has ended, and revoke their attempts."""
        entries = [entry for each in task_ids if (entry := self.table.entries.get(each))]
        for entry in reversed(entries):  # Newest first, so that no task moves up in its line.
            if not self.generations.is_erased(task := entry.task):
                continue
            if entry.phase is Phase.RUNNING:
                attempt = task.attempts[-1]
                del self.instances[attempt.instance_id].running[entry.id]
                self.table.turn.frames[attempt.instance_id].revoked.add(task_id=entry.id, attempt=attempt.number)
            elif entry.phase is Phase.TAKEN:
                self.table.drop_from_taker(entry)
            self._refusals[entry.stage].pop(entry.id, None)
            self._user_refusals[entry.stage].pop(entry.id, None)
            entry.record = lifecycle.erased(task, self._now_ms)
            self.table.update(entry, self._now_ms)

    def not_found(self, task_id: str) -> TaskNotFound:
        """Return the error for a task that has no record."""
        ttl_s = self._settings.result_ttl_s
        return TaskNotFound(
            f"task {task_id} not found; it may have been dropped or its user erased, and results expire after "
            f"{ttl_s:g} s, or sooner beyond tasks.history_bytes_max"
        )

    def on_sealed(self, task_id: str, head: JournalHead) -> None:
        """Record the final outcome in a task's journal. A head without one means that the task has attempts left."""
        entry = self.table.entries[task_id]
        lifecycle.end_sealing(entry.task, head, self._now_ms)
        self.table.update(entry, self._now_ms)

    # Pipelines

    def on_forwarded(self, task_id: str, next_id: str, was_cancelled: bool, signals: int = 0) -> bool:
        """Record that the next stage has an item. Return False if a cancellation or signal must be passed on first."""
        entry = self.table.entries[task_id]
        if (entry.task.cancel_requested and not was_cancelled) or len(entry.task.signals) > signals:
            return False
        entry.task.next_task_id = next_id
        self._finish(entry, lifecycle.FORWARDED)
        return True

    def on_forward_failed(self, task_id: str, error: CoordinatorError) -> bool:
        """Record that the next stage did not accept an item. Return whether the item has finished as a result."""
        entry = self.table.entries[task_id]
        # Duplicates are detected before limits, so these prove that no earlier try has been accepted.
        is_absent = isinstance(error, QueueFull | QuotaExceeded)
        if isinstance(error, InvalidRequest):
            self._finish(entry, lifecycle.FAILED, f"the next stage rejected the result: {error}")
        elif is_absent and entry.task.cancel_requested:
            self._finish(entry, lifecycle.CANCELLED, lifecycle.CANCEL_REASON)
        elif is_absent and entry.task.has_deadline and entry.expires_ms <= self._now_ms:
            self._finish(entry, lifecycle.EXPIRED, f"the deadline passed: {error}")
        elif isinstance(error, QuotaExceeded):
            self._refusals[entry.stage].pop(task_id, None)
            self._user_refusals[entry.stage][task_id] = entry.user
            self.table.gates.close(entry, self._now_ms, RECHECK_S)
        else:
            self._refusals[entry.stage][task_id] = str(error)
        return entry.phase is None

    # Executors

    def on_frame(self, instance_id: str, frame: dispatch_pb2.ExecutorFrame) -> None:
        """Apply a frame from an instance's current stream."""
        if frame.HasField("hello"):
            self._on_hello(frame.hello)
        instance, turn = self.instances[instance_id], self.table.turn
        instance.heard_at_s = self._now_s
        if frame.HasField("status"):
            instance.status = frame.status
            self._balancer.update(instance_id, frame.status, self._now_s)
        if frame.HasField("waits"):
            instance.waits = {(each.id, each.attempt): each for each in frame.waits.attempts}
        if frame.heartbeat_s:
            turn.frames[instance_id].heartbeat_s = frame.heartbeat_s
        for timing in frame.timings:
            if entry := self._check_attempt(instance, timing):
                entry.timing = copy(timing)  # The original would keep its whole frame in memory.
                if timing.app_version:
                    entry.task.attempts[-1].app_version = timing.app_version[:VERSION_CHARS_MAX]
                if timing.started_unix_ms:
                    self._note_start(entry, timing.started_unix_ms)
        for ref in frame.emitted:
            if entry := self._check_attempt(instance, ref):
                self._note_output(entry)
        for pause in frame.pauses:
            if entry := self._check_attempt(instance, pause):
                waits.on_pause(self.table, entry, pause, self._now_ms)
        for result in frame.results:
            entry = instance.running.get(result.task_id)
            if entry and result.HasField("generation") and result.generation < self.generations.of(entry.user):
                # An erased task had the same id. The instance may have taken the assignment for a duplicate.
                turn.frames[instance_id].revoked.add(task_id=entry.id, attempt=entry.task.attempts[-1].number)
                self._give_up(instance, entry, task_pb2.ATTEMPT_OUTCOME_RELEASED, "still held an erased task")
            if entry := self._check_attempt(instance, result):
                if result.outputs > entry.task.outputs:
                    self._note_output(entry)
                self._end_attempt(instance, entry, result)
                turn.frames[instance_id].result_acks.add(task_id=entry.id, attempt=result.attempt)
        if frame.pool_pause_s > 0:
            self._pause_pool(frame.pool_pause_s)

    def on_disconnect(self, instance_id: str) -> None:
        """Stop assigning to an instance. It keeps its attempts until its lease ends or it is found dead."""
        self.instances[instance_id].is_connected = False
        self._balancer.remove(instance_id)

    def on_reached(self, instance_id: str, incarnation: str, address: str) -> None:
        """Record that an instance's address has accepted a connection."""
        if (instance := self.instances.get(instance_id)) and instance.incarnation == incarnation:
            instance.address = address

    def on_refused(self, instance_id: str, incarnation: str) -> None:
        """Take back the attempts of an instance whose address has refused a connection, unless it has returned."""
        if (instance := self.instances.get(instance_id)) and instance.incarnation == incarnation:
            for entry in list(instance.running.values()) if instance.may_be_dead else ():
                self._lose(instance, entry, "is dead: it refused a connection")

    def on_committed(self, task_id: str) -> None:
        """Take back an attempt whose journal has a success, unless its instance has returned to report that."""
        if (entry := self.table.entries.get(task_id)) and entry.phase is Phase.RUNNING:
            instance = self.instances[entry.task.attempts[-1].instance_id]
            if instance.heard_at_s < instance.checked_at_s:
                self._disconnect(instance)
                self._lose(instance, entry, "fell silent after its commit")

    def _disconnect(self, instance: Instance) -> None:
        if instance.is_connected:
            self.on_disconnect(instance.id)
            self.table.turn.disconnects.append(instance.id)

    def _on_hello(self, hello: dispatch_pb2.ExecutorHello) -> None:
        instance = self.instances.setdefault(hello.instance_id, Instance(hello.instance_id))
        if instance.incarnation != hello.incarnation:
            instance.address = ""
        instance.incarnation, instance.task_names = hello.incarnation, frozenset(hello.task_names)
        self.table.turn.frames[instance.id].lease_s = self._settings.lease_s
        held = {ref.task_id for ref in hello.held if self._check_attempt(instance, ref)}
        for entry in list(instance.running.values()):
            if entry.id in held:
                self.table.pauses.pop(entry, None)  # It reports again, and may have missed a notice.
                if entry.task.signals:
                    self.table.turn.notice(entry.task).signals.extend(entry.task.signals)
                if entry.task.cancel_requested:
                    self._send_cancel(entry.task)
                messages.send_interruption(entry.task, self.table.turn.frames[instance.id])
            elif entry.task.attempts[-1].incarnation == hello.incarnation:
                self._give_up(instance, entry, task_pb2.ATTEMPT_OUTCOME_RELEASED, "did not receive the assignment")
            else:
                self._lose(instance, entry, "restarted")
        instance.is_connected = True

    def _check_attempt(self, instance: Instance, report: Report) -> Entry | None:
        """Return the task if a report is about its current attempt. Otherwise revoke the attempt."""
        entry = instance.running.get(report.task_id)
        if entry is not None and entry.task.attempts[-1].number == report.attempt:
            return entry
        self.table.turn.frames[instance.id].revoked.add(task_id=report.task_id, attempt=report.attempt)
        return None

    def _send_cancel(self, task: Task) -> None:
        attempt = task.attempts[-1]
        self.table.turn.frames[attempt.instance_id].cancels.add(task_id=task.id, attempt=attempt.number)

    def _note_start(self, entry: Entry, started_ms: int) -> None:
        if (waited_ms := latency.on_start(entry, started_ms, self._now_ms)) is None:
            return
        self.table.turn.changed[entry.id] = entry.task  # So that the next dispatcher does not count it again.
        totals, is_in_sla = self._totals[entry.priority], waited_ms <= CLASSES[entry.priority].sla_s * 1000
        totals.started_total += 1
        totals.started_in_sla_total += is_in_sla
        totals.wait_s_total += waited_ms / 1000
        self._observe("wait_time", entry, waited_ms)
        self._observe("sla_percent", entry, 100 * is_in_sla)

    def _note_output(self, entry: Entry) -> None:
        if not entry.has_output:
            entry.has_output = True
            self._observe("first_output_time", entry, latency.elapsed_ms(entry, self._now_ms))
        self.table.turn.emitted.add(entry.id)
        self.table.turn.emitted.update(each.id for each in self.table.taken_by(entry.id))

    def _give_up(self, instance: Instance, entry: Entry, outcome: task_pb2.AttemptOutcome.ValueType, why: str) -> None:
        result = dispatch_pb2.AttemptResult(outcome=outcome, error=f"instance {instance.id} {why}")
        self._end_attempt(instance, entry, result)

    def _lose(self, instance: Instance, entry: Entry, why: str) -> None:
        """Retry a dead process's attempt at once. Unless it was idle it counts, as the task may be the cause."""
        outcome, error = task_pb2.ATTEMPT_OUTCOME_LOST, f"instance {instance.id} {why}"
        self._end_attempt(instance, entry, dispatch_pb2.AttemptResult(outcome=outcome, error=error), backs_off=False)

    def _end_attempt(
        self, instance: Instance, entry: Entry, result: dispatch_pb2.AttemptResult, *, backs_off: bool = True
    ) -> None:
        del instance.running[entry.id]
        if result.HasField("wait") and (refusal := self.table.holdings.wait_refusal(entry.user, result.wait)):
            result.outcome, result.error = task_pb2.ATTEMPT_OUTCOME_REJECTED, refusal
        succeeded = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
        # The caller chose the deadline and the queue used it up, so it says nothing about the instance.
        is_late = (
            result.outcome == task_pb2.ATTEMPT_OUTCOME_TIMED_OUT
            and entry.task.has_deadline
            and entry.expires_ms < entry.task.attempts[-1].started_unix_ms + 1000 * entry.task.timeout_s
        )
        self._measure_run(entry, result, is_late)
        if succeeded or result.outcome in _ERROR_OUTCOMES:
            self._observe("error_rate", entry, 0 if succeeded else 100)
        if succeeded or result.outcome in failures.RETRIED_OUTCOMES:
            duration_ms = max(0, self._now_ms - entry.task.attempts[-1].started_unix_ms)
            totals = self._totals[entry.priority]
            totals.service_s_total += duration_ms / 1000
            self._observe("service_time", entry, duration_ms)
            if succeeded:
                totals.succeeded_total += 1
                self._observe("tasks_completed", entry, 1)
                self._observe("response_time", entry, latency.elapsed_ms(entry, self._now_ms))
            else:
                totals.failed_total += 1
            if instance.is_connected and not is_late and not result.is_child_late:
                self._balancer.record(instance.id, duration_ms, succeeded, self._now_s, entry.user)
        latency.on_end(entry, result, self._now_ms)
        lifecycle.end_attempt(entry.task, result, self._now_ms, self._settings, self._rng, backs_off=backs_off)
        if result.throttle or not self.table.throttled.is_empty:
            self.table.throttled.update(entry, entry.task)
        self.table.holdings.shorten_history(entry.task)
        if result.steps_aside and entry.task.state == lifecycle.WAITING:
            self.table.step_aside(entry, self._now_ms)
        self.table.update(entry, self._now_ms)
        if succeeded and result.is_journaled and entry.task.state == lifecycle.SUCCEEDED:
            self.table.turn.journaled[entry.id] = entry.task
        self._apply_throttle(entry, result)

    def _measure_run(self, entry: Entry, result: dispatch_pb2.AttemptResult, is_late: bool) -> None:
        if (run := entry.run) is None:  # An adopted attempt's time includes the failover.
            return
        run.slot_ms += (busy_ms := latency.busy_ms(entry, self._now_ms))
        if entry.continues and entry.continues is not run:
            entry.continues.slot_ms += busy_ms
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED and entry.task.has_deadline:
            entry.continues = deadlines.continue_run(entry)
            return
        entry.run = entry.continues = None
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED or is_late:
            # Without a deadline, its waits may have been for the whole backlog.
            duration_ms = max(0, self._now_ms - run.started_ms) if entry.task.has_deadline else busy_ms
            self.table.forecast.record(entry, run.slot_ms / 1000, duration_ms / 1000, self._now_s, was_stopped=is_late)

    def _apply_throttle(self, entry: Entry, result: dispatch_pb2.AttemptResult) -> None:
        if not result.throttle:
            self.table.unpark_successor(entry)
        elif result.throttle == dispatch_pb2.THROTTLE_SCOPE_USER:
            self.table.gates.close(entry, self._now_ms, result.retry_after_s)
        elif result.throttle == dispatch_pb2.THROTTLE_SCOPE_POOL:
            self._pause_pool(result.retry_after_s)
        elif entry.phase is Phase.READY:
            self.table.ready.move_to_front(entry)

    def _pause_pool(self, delay_s: float) -> None:
        self._pool_gate = self._pool_gate or Gate()
        self._pool_gate.close(self._now_ms, delay_s)

    def _finish(self, entry: Entry, state: task_pb2.TaskState.ValueType, error: str = "") -> None:
        self._refusals[entry.stage].pop(entry.id, None)
        self._user_refusals[entry.stage].pop(entry.id, None)
        lifecycle.finish(entry.task, state, self._now_ms, error)
        self.table.update(entry, self._now_ms)

    def _end_waiting(self, entry: Entry, state: task_pb2.TaskState.ValueType, error: str) -> None:
        if entry.task.attempts or entry.task.is_keyed:
            lifecycle.begin_sealing(entry.task, state, error)
            self.table.update(entry, self._now_ms)
        else:
            self._finish(entry, state, error)

    def _observe(self, metric: str, entry: Entry, value: float) -> None:
        self.table.turn.observations.append((metric, entry, value))

    # Time and claims

    def advance(self) -> list[Entry]:
        """Expire leases and tasks, and fill free slots. Return tasks whose records are needed to continue."""
        self.wake_at_s = math.inf
        lease_s = self._settings.lease_s * LEASE_MARGIN
        self._expire_leases(lease_s)
        self._expired = self._expired or self.table.fire_timers(self._now_ms)
        if missing := [entry for entry in self._expired if entry.record is None]:
            return missing
        while self._expired:
            self._expire(self._expired.pop())
        if not self.is_throttled(self._now_ms):
            self._pool_gate = None
        missing = self._fill_slots()
        self._wake(self._now_s + (self.table.next_timer_ms - self._now_ms) / 1000)
        for instance in self.instances.values():
            if instance.running:
                self._wake(instance.heard_at_s + lease_s)
        return missing

    def _wake(self, at_s: float) -> None:
        self.wake_at_s = min(self.wake_at_s, at_s)

    def _expire_leases(self, lease_s: float) -> None:
        for instance in list(self.instances.values()):
            instance.heard_at_s = min(instance.heard_at_s, self._now_s)
            if instance.running and instance.heard_at_s + lease_s <= self._now_s:
                for entry in list(instance.running.values()):
                    self._give_up(instance, entry, task_pb2.ATTEMPT_OUTCOME_LOST, "did not renew its lease")
                self._disconnect(instance)
            elif instance.running:
                self._check_silence(instance)
            if not instance.running and not instance.is_connected:
                del self.instances[instance.id]

    def _check_silence(self, instance: Instance) -> None:
        """Spare callers the rest of an overdue instance's lease if their tasks have already ended."""
        overdue_at_s = instance.heard_at_s + max(SILENCE_S_MIN, OVERDUE_LEASES * self._settings.lease_s)
        if self._now_s < overdue_at_s:
            self._wake(overdue_at_s)
            return
        for entry in [each for each in instance.running.values() if each.task.has_deadline]:
            if entry.expires_ms <= self._now_ms:
                self._disconnect(instance)
                self._lose(instance, entry, "was silent at the deadline")
            else:
                self._wake(self._now_s + (entry.expires_ms - self._now_ms) / 1000)
        if instance.checked_at_s <= instance.heard_at_s:
            instance.checked_at_s = self._now_s
            self.table.turn.overdue += [each.task for each in instance.running.values()]

    def _expire(self, entry: Entry, error: str = "") -> None:
        if self.table.postpone_expiry(entry, self._now_ms):
            return
        self._observe("error_rate", entry, 100)
        if not entry.task.started_unix_ms:
            self._observe("sla_percent", entry, 0)
        limit = "deadline" if entry.task.has_deadline else "time to live"
        reason = self.waiting_reason(entry, self._now_s, self._now_ms)
        self._end_waiting(entry, lifecycle.EXPIRED, error or f"the {limit} passed while it was waiting: {reason}")

    def _is_too_late(self, entry: Entry, lane: Lane) -> bool:
        """Return whether a task that has never run should leave its slot, or its place in line, to another."""
        task = entry.task
        if (
            not task.has_deadline
            or task.attempts
            or not self.table.forecast.is_too_late(entry, self._now_s, self._now_ms)
        ):
            return False
        has_line = entry.is_serial and self.table.line_length(entry) > 1
        return has_line or lane.size > _free_slots(self._usable_for(entry)) > 0

    def _fill_slots(self) -> list[Entry]:
        ready = self.table.ready
        free = {instance.id: instance for instance in self.instances.values() if instance.has_free_slot}
        skipped: set[Lane] = set()
        while free and (lanes := [lane for lane in ready.lanes.values() if lane not in skipped]):
            if self._claims == CLAIMS_PER_TURN:
                self._wake(self._now_s)
                break
            lane = min(lanes, key=Lane.rank)
            if len(lane.users) > 1 and self._has_full_share(lane.head.user, self._now_s):
                ready.pass_turn(lane)
            entry = lane.head
            if self.table.park(entry):
                self._claims += 1
            elif self._hold_reason(entry, self._now_s):
                skipped.add(lane)
            elif entry.record is None:
                return [each for each in lane.upcoming(READ_AHEAD) if each.record is None]
            elif entry.expires_ms <= self._now_ms:
                self._claims += 1
                self._expire(entry)
            elif self._is_too_late(entry, lane):
                self._claims += 1
                left_s = (entry.expires_ms - self._now_ms) / 1000
                self._expire(entry, f"it was not started, because only {left_s:.3g} s were left until its deadline")
            elif instance := self._pick(entry, free):
                ready.record_claim(lane, self._now_ms, self._user_weight)
                self._claim(entry, instance)
                if not instance.has_free_slot:
                    del free[instance.id]
            else:
                skipped.add(lane)
        for lane in skipped:
            if self._pool_gate and self._pool_gate.next_ms > self._now_ms:
                self._wake(self._now_s + (self._pool_gate.next_ms - self._now_ms) / 1000)
            elif lane.priority == BACKGROUND and self._background_at_s > self._now_s:
                self._wake(self._background_at_s)
            else:
                self._wake(self._now_s + RECHECK_S)
        return []

    def _back_pressure(self, stage: str) -> str:
        if refusals := self._refusals.get(stage):
            return f"back pressure: {next(iter(refusals.values()))}"
        is_slow = self.table.stage_counts[stage, Phase.FORWARDING] - len(self._user_refusals[stage]) >= FORWARDS_MAX
        return "back pressure: the next stage has not confirmed earlier items" if is_slow else ""

    def _hold_reason(self, entry: Entry, now_s: float) -> str:
        """Return why a ready task may not take a free slot, or ""."""
        if self._pool_gate and self._pool_gate.next_ms > self._now_ms:
            return f"pool {self.pool.name} is throttled by a provider"
        if entry.stage and (reason := self._back_pressure(entry.stage)):
            return reason
        if entry.priority == BACKGROUND and self._background_at_s > now_s:
            return f"the background queue is limited to {self.pool.background_per_s:g} tasks per second"
        if self.pool.reserved_slots and entry.priority != P0:
            usable = [each for each in self.instances.values() if not self._excluded_reason(each, now_s)]
            running = sum(task.priority != P0 for each in usable for task in each.running.values())
            if running >= max(1, sum(each.status.slots for each in usable) - self.pool.reserved_slots):
                return "the remaining slots are reserved for P0"
        return "the remaining slots are kept for other users" if self._has_full_share(entry.user, now_s) else ""

    def _has_full_share(self, user: str, now_s: float) -> bool:
        """Return whether a user would take one of the last tenth of the slots, and has as many as all the rest.

        Tasks are not preempted, so one user's long tasks could otherwise shut everyone else out.
        """
        running = self.table.user_sizes["", user]
        if running < ROOM_FACTOR or not user:
            return False
        if not any(name != user and now_s < at_s + SHARED_S for name, at_s in self._submitters):
            return False
        usable = [each for each in self.instances.values() if not self._excluded_reason(each, now_s)]
        slots = sum(each.status.slots - each.status.extra_slots for each in usable)
        free = _free_slots(usable)
        return 0 < free <= (kept := slots // (ROOM_FACTOR + 1)) and running >= slots - kept

    def _pick(self, entry: Entry, free: Mapping[str, Instance]) -> Instance | None:
        attempts = entry.task.attempts
        avoid = attempts[-1].instance_id if attempts and attempts[-1].outcome in failures.RETRIED_OUTCOMES else ""
        primary = self._primary_of(entry.user) if entry.user and len(free) > 1 else ""
        request = Request(key=entry.user or entry.id, priority=entry.priority - P0, avoid=avoid, primary=primary)
        algorithm = self.pool.balancer or CLASSES[entry.priority].balancer
        for is_dedicated in (True, False) if entry.priority == P0 else (False,):
            candidates = {
                each.id: len(each.running)
                for each in free.values()
                if entry.name in each.task_names and each.status.is_dedicated == is_dedicated
            }
            if candidates and (chosen := self._balancer.pick(algorithm, candidates, request, self._now_s)):
                return free[chosen]
        return None

    def _claim(self, entry: Entry, instance: Instance) -> None:
        self._claims += 1
        if self._pool_gate:
            self._pool_gate.admitted += 1
        if not instance.running:
            instance.heard_at_s = self._now_s
        if instance.status.is_stateless and entry.task.HasField("pipeline"):
            entry.task.pipeline.instance_pool = entry.task.pool
        instance.running[entry.id] = entry
        entry.run = entry.run or Run(self._now_ms)
        latency.on_claim(entry)
        assignment = lifecycle.start_attempt(entry.task, instance.id, instance.incarnation, self._now_ms)
        entry.task.attempts[-1].app_version = instance.status.app_version[:VERSION_CHARS_MAX]
        self.table.update(entry, self._now_ms)
        self.table.turn.frames[instance.id].assignments.append(assignment)
        messages.send_interruption(entry.task, self.table.turn.frames[instance.id])
        if entry.priority == BACKGROUND:
            earliest_s = self._now_s - BACKGROUND_BURST_S
            self._background_at_s = max(self._background_at_s, earliest_s) + self._background_interval_s

    # Inspection

    def routable_slots(self, now_s: float) -> int:
        """Count the slots on instances that can receive tasks."""
        return sum(each.status.slots for each in self.instances.values() if not self._excluded_reason(each, now_s))

    def has_back_pressure(self, lane: Lane) -> bool:
        """Return whether a lane waits for the next pipeline stage."""
        return bool(self._back_pressure(lane.stage))

    def is_throttled(self, now_ms: int) -> bool:
        """Return whether a provider has recently throttled the pool, so that more instances would not help."""
        return self._pool_gate is not None and now_ms < self._pool_gate.ends_ms

    def is_rate_limited(self, lane: Lane, now_s: float) -> bool:
        """Return whether a lane waits for a rate limit instead of a slot."""
        # The limit lifts for a moment before each claim. A lane that waits for slots falls a whole burst behind it.
        margin_s = max(0.0, BACKGROUND_BURST_S / 2 - self._background_interval_s)
        return lane.priority == BACKGROUND and self._background_at_s > now_s - margin_s

    def _excluded_reason(self, instance: Instance, now_s: float) -> str:
        if not instance.is_connected:
            return "disconnected"
        return "draining" if instance.status.is_draining else self._balancer.excluded_reason(instance.id, now_s)

    def waits(self, entry: Entry) -> task_pb2.TaskWaits | None:
        """Return the tasks that a task waits for, or None if it is not known to wait for any."""
        if entry.phase is Phase.SERIAL and (head := self.table.line_head(entry)) is not entry:
            return task_pb2.TaskWaits(id=entry.id, name=entry.name, waits_for=[head.id], is_in_line=True)
        if entry.id in self.table.parents:
            return self.table.parents[entry.id]
        if entry.phase is Phase.TAKEN:
            return task_pb2.TaskWaits(id=entry.id, name=entry.name, waits_for=[entry.task.taker_id], is_in_line=True)
        if entry.phase is Phase.RUNNING and not entry.task.cancel_requested:
            attempt = entry.task.attempts[-1]
            holder = self.instances[attempt.instance_id]
            if holder.is_connected and (reported := holder.waits.get((entry.id, attempt.number))):
                return task_pb2.TaskWaits(
                    id=entry.id, name=entry.name, attempt=attempt.number, waits_for=reported.waits_for
                )
        return None

    def waiting_reason(self, entry: Entry, now_s: float, now_ms: int) -> str:
        """Explain why a task is not making progress, or return "" if it is."""
        match entry.phase:
            case Phase.SUSPENDED:
                return waits.describe(entry.record.wait) if entry.record else "it is suspended"
            case Phase.RUNNING if (pause := self.table.pauses.get(entry)) and pause.wait.until_unix_ms:
                return waits.describe(pause.wait)
            case Phase.RUNNING if awaited := self.waits(entry):
                return waits.describe(task_pb2.WakeCondition(children=awaited.waits_for))
            case Phase.RUNNING:
                holder = self.instances[entry.task.attempts[-1].instance_id]
                return "" if holder.is_connected else f"instance {holder.id} is disconnected; its lease has not ended"
            case Phase.FORWARDING | Phase.THROTTLED if entry.user in self._user_refusals[entry.stage].values():
                return "back pressure: the next stage has a long line of this user's waiting or dead items"
            case Phase.FORWARDING:
                return self._back_pressure(entry.stage)
            case Phase.TAKEN:
                return f"task {entry.task.taker_id} has taken it into its turn"
            case Phase.SEALING if entry.task.closing_state == lifecycle.CANCELLED and entry.task.attempts:
                return "its journal is being sealed and its children cancelled; if this lasts, see `clusterctl status`"
            case Phase.SEALING:
                return "its journal is being sealed; if this lasts, check the user's shard with `clusterctl status`"
            case Phase.THROTTLED:
                return "throttled with the user's other tasks of this kind; see `clusterctl quota show USER`"
            case Phase.DELAYED:
                due = f"the next attempt is due in {max(0, entry.due_ms - now_ms) / 1000:.1f} s"
                attempts = entry.record.attempts if entry.record else None
                if attempts and attempts[-1].is_rate_limited:
                    return f"throttled by a provider; {due}"
                was_throttled = attempts and attempts[-1].error.startswith("Throttled:")
                return f"throttled by a quota or a provider; {due}" if was_throttled else due
            case Phase.SERIAL:
                return f"task {self.table.line_head(entry).id} of the same user must finish first"
            case _:
                return self._hold_reason(entry, now_s) or self._capacity_reason(entry, now_s)

    def _capacity_reason(self, entry: Entry, now_s: float) -> str:
        reasons = {
            each.id: self._excluded_reason(each, now_s)
            or ("dedicated to P0" if each.status.is_dedicated and entry.priority != P0 else "")
            for each in self.instances.values()
            if entry.name in each.task_names
        }
        if not reasons:
            advice = "start a worker with --app, unless the pool is autoscaled"
            return f"no instance in pool {self.pool.name} offers {entry.name}; {advice}"
        if all(reasons.values()):
            return "no instance can take it: " + "; ".join(f"{name}: {why}" for name, why in list(reasons.items())[:5])
        queued = sum(self._count(each, Phase.READY) for each in CLASSES if each <= entry.priority)
        return f"no free slot in pool {self.pool.name}; other tasks queued at this priority or higher: {queued - 1}"

    def _count(self, priority: Priority, *phases: Phase) -> int:
        return sum(self.table.class_counts[priority, phase] for phase in phases)

    def stats(self, now_s: float, now_ms: int) -> task_pb2.PartitionStats:
        """Return the statistics of the classes and instances."""
        stats = task_pb2.PartitionStats(pool=self.pool.name, balancer=self.pool.balancer, classes=self._totals.values())
        dead = Counter(letter.priority for letter in self.table.dead.values())
        for row in stats.classes:
            row.ready = self._count(row.priority, Phase.READY)
            row.delayed = self._count(row.priority, Phase.DELAYED, Phase.SUSPENDED)
            row.blocked = self._count(row.priority, Phase.SERIAL, Phase.THROTTLED, Phase.FORWARDING, Phase.SEALING)
            row.blocked += self._count(row.priority, Phase.TAKEN)
            row.running = self._count(row.priority, Phase.RUNNING)
            row.dead = dead[row.priority]
        for lane in self.table.ready.lanes.values():
            row = stats.classes[lane.priority - P0]
            if not any(lane.name in each.task_names for each in self.instances.values()):
                stats.unoffered[lane.name] += lane.size
            if self._back_pressure(lane.stage):
                row.ready -= lane.size
                row.blocked += lane.size
            else:
                row.oldest_ready_s = max(row.oldest_ready_s, (now_ms - lane.oldest.due_ms) / 1000)
        if self.is_throttled(now_ms):
            for row in stats.classes:
                row.blocked, row.ready, row.oldest_ready_s = row.blocked + row.ready, 0, 0
        for name, each in sorted(self.instances.items()):
            reason = self._excluded_reason(each, now_s)
            stats.instances.add(
                id=name,
                slots=each.status.slots,
                running=len(each.running),
                excluded_reason=reason,
                is_dedicated=each.status.is_dedicated,
                app_version=each.status.app_version[:VERSION_CHARS_MAX],
            )
        return stats
