"""The tasks of one partition: which exist, and which of them are ready to run. Pure.

    submitted -> DELAYED -> SERIAL -> THROTTLED -> READY -> RUNNING -> SEALING -> FORWARDING -> finished

A task skips the phases that do not apply to it. A serial task joins its user's line when it is first due, and stays at
the head through its retries. A task that is SUSPENDED at a commit point leaves its line, and joins it again when it
wakes. Finished tasks leave memory, except for the ids of dead letters.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Iterable, Iterator
from copy import copy
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from coordinator.api.v1.dispatch_pb2 import AttemptNotice, AttemptPause, DispatcherFrame
from coordinator.api.v1.task_pb2 import Task, TaskWaits
from coordinator.features.tasks.model import CLASSES, FINAL_STATES, Priority
from worker_agent.tasks.dispatcher.decisions import lifecycle
from worker_agent.tasks.dispatcher.decisions.deadlines import Forecast
from worker_agent.tasks.dispatcher.decisions.holdings import Holding, Holdings
from worker_agent.tasks.dispatcher.decisions.queues import HELD_PHASES, WAITING_PHASES, Entry, Phase, ReadyQueues
from worker_agent.tasks.dispatcher.decisions.throttles import FlowGates, ThrottledTasks

CACHED_TASKS_MAX = 2_000
CACHED_RECORD_BYTES_MAX = 8 << 10
"""A waiting task keeps its record in memory only within both limits: 16 MiB in all."""
TIMERS_PER_TURN = 200
_UNCOUNTED = (None, Phase.SUSPENDED)


class DeadLetter(NamedTuple):
    """The index entry of a failed task."""

    finished_ms: int
    priority: Priority
    holding: Holding


@dataclass(slots=True)
class Turn:
    """The output of one turn. Changes and removals must be durable before anything else takes effect."""

    changed: dict[str, Task] = field(default_factory=dict)
    journaled: dict[str, Task] = field(default_factory=dict)
    """The changed tasks whose success is already durable in their journals. Callers may learn of it at once."""
    removed_dead: dict[str, DeadLetter] = field(default_factory=dict)
    removed_expired: dict[str, Task] = field(default_factory=dict)
    """The records as they are stored."""
    frames: defaultdict[str, DispatcherFrame] = field(default_factory=lambda: defaultdict(DispatcherFrame))
    """By instance id."""
    disconnects: list[str] = field(default_factory=list)
    """Instances that have lost attempts by their silence."""
    overdue: list[Task] = field(default_factory=list)
    """Running tasks whose journals must be read, because their instances are silent."""
    forwards: list[Task] = field(default_factory=list)
    seals: list[Task] = field(default_factory=list)
    checks: dict[str, Task] = field(default_factory=dict)
    """Taken messages whose journals must be read, by id."""
    emitted: set[str] = field(default_factory=set)
    """Tasks with new output."""
    observations: list[tuple[str, Entry, float]] = field(default_factory=list)
    """Metric name, task and value."""
    parents: list[str] = field(default_factory=list)
    """Tasks that have entered or left `TaskTable.parents`."""

    def notice(self, task: Task) -> AttemptNotice:
        """Add an empty notice for a running task, and return it."""
        attempt = task.attempts[-1]
        return self.frames[attempt.instance_id].notices.add(task_id=task.id, attempt=attempt.number)


class TaskTable:
    """Keeps the indexes consistent with the task records, and collects the changes in `turn`."""

    def __init__(self, user_bytes_max: int) -> None:
        self.entries: dict[str, Entry] = {}
        self.dead: dict[str, DeadLetter] = {}
        self.holdings = Holdings(user_bytes_max)
        self.ready = ReadyQueues()
        self.forecast = Forecast()
        self.gates = FlowGates(self.entries)
        self.throttled = ThrottledTasks()
        self.class_counts: Counter[tuple[Priority, Phase | None]] = Counter()
        self.stage_counts: Counter[tuple[str, Phase | None]] = Counter()
        self.queue_sizes: Counter[str] = Counter()
        self.user_sizes: Counter[tuple[str, str]] = Counter()
        """By queue and user, the unfinished tasks that are not suspended; by stage and user, the queued ones; by "" and
        user, the running ones."""
        self.held_items: defaultdict[str, Counter[str]] = defaultdict(Counter)
        """By stage and user, the queued items that a free slot would not start."""
        self.pauses: dict[Entry, AttemptPause] = {}
        """The last report of each running attempt that has waited."""
        self.parents: dict[str, TaskWaits] = {}
        """The suspended tasks that await children."""
        self.turn = Turn()
        self._lines: dict[tuple[str, str], OrderedDict[Entry, None]] = {}
        """Serial tasks by user and stage. With a shared line, back pressure between stages could deadlock."""
        self._held_until_ms: dict[tuple[str, str], int] = {}
        """For a line whose head has asked to wait: when that wait ends."""
        self._taken: dict[str, dict[Entry, None]] = {}
        """Taken messages by the id of their taker."""
        self._timers: list[tuple[int, int, str]] = []
        """A heap of (time, sequence, task id). Obsolete items are skipped."""
        self._recovered: list[tuple[bool, bool, int, str, bool, bool, bool]] = []
        self._sequence = 0

    # Recovery

    def recover(self, task: Task) -> Entry:
        """Add a stored unfinished task. Call `place_recovered` after the last one."""
        entry = self.entries[task.id] = Entry(task)
        self.measure(entry)
        self._sequence = max(self._sequence, entry.sequence)
        self.throttled.recover(entry, task)
        is_waiting = task.state == lifecycle.WAITING
        is_taken = task.state == lifecycle.TAKEN
        has_delay = task.due_unix_ms > task.submitted_unix_ms
        # Tasks that have started return to the head of their lines.
        is_in_line, is_suspended = is_taken or (bool(task.attempts) and not task.has_left_line), task.HasField("wait")
        is_head = is_in_line and (task.failures or task.has_waited or any(each.is_idle for each in task.attempts))
        place = (is_waiting or is_taken, not is_head, entry.sequence, entry.id, has_delay, is_in_line, is_suspended)
        heapq.heappush(self._recovered, place)
        if is_waiting:
            self._note_children(task)
            entry.record = None
        return entry

    def place_recovered(self, now_ms: int, count: int) -> None:
        """Queue up to `count` recovered tasks in their original order."""
        for _ in range(min(count, len(self._recovered))):
            is_waiting, _, _, task_id, has_delay, is_in_line, is_suspended = heapq.heappop(self._recovered)
            entry = self.entries[task_id]
            if not has_delay:  # The previous dispatcher's clock may have been ahead.
                entry.due_ms = min(entry.due_ms, now_ms)
            if entry.is_serial and is_in_line:
                self._join_line(entry)
            if is_waiting and entry.record is None:
                self._enqueue(entry, now_ms, is_suspended)
            else:
                self._activate(entry)

    # Changes

    def add(self, entry: Entry, now_ms: int) -> None:
        """Add a waiting task behind all others."""
        self._number(entry, now_ms)
        self.entries[entry.id] = entry
        self.measure(entry)
        self.update(entry, now_ms)

    def measure(self, entry: Entry) -> None:
        """Count a record's current size against its user. The end of a turn does this for all that have changed."""
        old, entry.holding = entry.holding, Holding.of(entry.task)
        self.holdings.replace(old, entry.holding)

    def add_dead(self, task_id: str, letter: DeadLetter) -> None:
        """Index a dead letter."""
        self.pop_dead(task_id)
        self.dead[task_id] = letter
        self.holdings.replace(None, letter.holding)

    def pop_dead(self, task_id: str) -> DeadLetter | None:
        """Take a dead letter out of the index, if it is there."""
        if letter := self.dead.pop(task_id, None):
            self.holdings.replace(letter.holding, None)
        return letter

    def _number(self, entry: Entry, now_ms: int) -> None:
        self._sequence = entry.sequence = entry.task.sequence = max(self._sequence + 1, now_ms * 1000)

    def update(self, entry: Entry, now_ms: int) -> None:
        """Store and reindex a task whose state has changed."""
        task = self.turn.changed[entry.id] = entry.task
        if task.state == lifecycle.WAITING:
            entry.due_ms, entry.expires_ms = task.due_unix_ms, task.expires_unix_ms
            if task.has_left_line:
                self.leave_line(entry, now_ms)
            self._enqueue(entry, now_ms, task.HasField("wait"))
            if entry.phase is Phase.SUSPENDED:
                self._note_children(task)
        elif task.state in FINAL_STATES:
            self._remove(entry, now_ms)
        else:
            self._activate(entry)

    def postpone_expiry(self, entry: Entry, now_ms: int) -> bool:
        """Keep a task alive whose time to live ran out while the head of its line had asked to wait. Return whether."""
        if entry.task.has_deadline or entry not in self._lines.get(key := (entry.user, entry.stage), ()):
            return False
        pause = self.pauses.get(head := self.line_head(entry))
        is_held = head.phase is Phase.SUSPENDED or (pause and pause.is_idle)
        held_until_ms = now_ms if is_held else self._held_until_ms.get(key, 0)
        if (expires_ms := held_until_ms + round(1000 * CLASSES[entry.priority].ttl_s)) <= now_ms:
            return False
        entry.expires_ms = entry.task.expires_unix_ms = expires_ms
        self.turn.changed[entry.id] = entry.task
        heapq.heappush(self._timers, (expires_ms, entry.sequence, entry.id))
        return True

    def step_aside(self, entry: Entry, now_ms: int) -> None:
        """Give up a serial task's place, so that `update` puts it at the end of its line."""
        entry.task.has_left_line = True
        self._number(entry, now_ms)

    def leave_line(self, entry: Entry, now_ms: int) -> None:
        """Take a task out of its user's line, if it is in one, and let the next one go ahead."""
        if entry.is_serial and entry in (line := self._lines.get((entry.user, entry.stage), OrderedDict())):
            del line[entry]
            if not line:
                del self._lines[entry.user, entry.stage]
                self._held_until_ms.pop((entry.user, entry.stage), None)
            elif (head := self.line_head(entry)).phase is Phase.SERIAL:
                self._release(head, now_ms)
            elif head.phase is Phase.TAKEN:
                self.turn.checks[head.id] = head.task

    def hold_for_taker(self, entry: Entry) -> None:
        """Store and index a task that has been taken. It keeps its place in line."""
        self._set_phase(entry, Phase.TAKEN)
        self.forecast.merging.add(entry.name)
        self._taken.setdefault(entry.task.taker_id, {})[entry] = None
        self.turn.changed[entry.id] = entry.task
        self.turn.emitted.add(entry.id)

    def drop_from_taker(self, entry: Entry) -> None:
        """Undo the indexing of `hold_for_taker`. Call it before `taker_id` changes."""
        del (held := self._taken[entry.task.taker_id])[entry]
        if not held:
            del self._taken[entry.task.taker_id]
        self.turn.emitted.add(entry.id)

    def taken_by(self, task_id: str) -> Iterable[Entry]:
        """Return the messages that a task has taken."""
        return self._taken.get(task_id, ())

    def remove_replayable(self, task: Task) -> bool:
        """Delete a stored dead letter or expired task. Return False if the task is neither."""
        if letter := self.pop_dead(task.id):
            self.turn.removed_dead[task.id] = letter
        elif task.state == lifecycle.EXPIRED:
            self.turn.removed_expired[task.id] = copy(task)
        else:
            return False
        return True

    def park(self, entry: Entry) -> bool:
        """Take a ready task out of its queue if its flow is throttled. Return whether it is."""
        if is_parked := self.gates.park(entry):
            self._set_phase(entry, Phase.THROTTLED)
        return is_parked

    def unpark_successor(self, finished: Entry) -> None:
        """Make one parked task ready after another task of its flow has run."""
        if entry := self.gates.release_successor(finished):
            self._set_phase(entry, Phase.READY)

    def fire_timers(self, now_ms: int) -> list[Entry]:
        """Release tasks that are due, and return waiting tasks that have expired. The caller must finish those."""
        expired: dict[Entry, None] = {}
        for _ in range(TIMERS_PER_TURN):
            if not self._timers or self._timers[0][0] > now_ms:
                break
            entry = self.entries.get(heapq.heappop(self._timers)[2])
            if entry is None or (entry.phase not in WAITING_PHASES and entry.phase is not Phase.SUSPENDED):
                continue
            if entry.expires_ms <= now_ms:
                expired[entry] = None
            elif entry.phase in (Phase.DELAYED, Phase.SUSPENDED) and entry.due_ms <= now_ms:
                self._release(entry, now_ms)
        for entry in self.gates.release_due(now_ms):
            self._set_phase(entry, Phase.READY)
        return list(expired)

    @property
    def next_timer_ms(self) -> float:
        """When `fire_timers` may next have work."""
        return min(self._timers[0][0] if self._timers and self.entries else math.inf, self.gates.next_timer_ms)

    def line_head(self, entry: Entry) -> Entry:
        """Return the first task in a serial task's line."""
        return next(iter(self._lines[entry.user, entry.stage]))

    def line(self, entry: Entry) -> Iterator[Entry]:
        """Iterate over the line of a task's user and stage."""
        return iter(self._lines.get((entry.user, entry.stage), ()))

    def turn_ids(self, user: str) -> list[str]:
        """Return the id of the task at the head of a user's line outside pipelines, if there is one."""
        return [entry.id for entry in islice(self._lines.get((user, ""), ()), 1)]

    def names_in_line(self, user: str) -> set[str]:
        """Return the names of the tasks in a user's line outside pipelines."""
        return {entry.name for entry in self._lines.get((user, ""), ())}

    def line_length(self, entry: Entry) -> int:
        """Count the tasks in a serial task's line."""
        return len(self._lines[entry.user, entry.stage])

    def take_turn(self) -> Turn:
        """Return the output collected so far and start a new turn."""
        turn, self.turn = self.turn, Turn()
        is_crowded = len(self.entries) > CACHED_TASKS_MAX
        for task_id, task in turn.changed.items():
            if task.state not in FINAL_STATES:
                self.measure(self.entries[task_id])
            if task.state == lifecycle.WAITING and (
                is_crowded or task.HasField("wait") or task.ByteSize() > CACHED_RECORD_BYTES_MAX
            ):
                self.entries[task_id].record = None
        if len(self._timers) > 4 * len(self.entries) + 1000 or not self.entries:
            live = ((timer, self.entries.get(timer[2])) for timer in set(self._timers))
            self._timers = [timer for timer, entry in live if entry and timer[0] in (entry.due_ms, entry.expires_ms)]
            heapq.heapify(self._timers)
        return turn

    def _note_children(self, task: Task) -> None:
        if task.wait.children:
            attempt = task.attempts[-1].number
            self.parents[task.id] = TaskWaits(id=task.id, name=task.name, attempt=attempt, waits_for=task.wait.children)
            self.turn.parents.append(task.id)

    def _enqueue(self, entry: Entry, now_ms: int, is_suspended: bool) -> None:
        if entry.expires_ms < lifecycle.NEVER_MS:
            heapq.heappush(self._timers, (entry.expires_ms, entry.sequence, entry.id))
        if entry.due_ms > now_ms:
            heapq.heappush(self._timers, (entry.due_ms, entry.sequence, entry.id))
            self._set_phase(entry, Phase.SUSPENDED if is_suspended else Phase.DELAYED)
            if not is_suspended:
                self.hold_line(entry, entry.due_ms)
        else:
            self._release(entry, now_ms)

    def _join_line(self, entry: Entry) -> None:
        self._lines.setdefault((entry.user, entry.stage), OrderedDict())[entry] = None

    def hold_line(self, entry: Entry, until_ms: int) -> None:
        """Note when a task's wait ends. If it is in a line, the time until then does not count against the others."""
        if entry.is_serial and entry in self._lines.get(key := (entry.user, entry.stage), ()):
            self._held_until_ms[key] = until_ms

    def _release(self, entry: Entry, now_ms: int) -> None:
        if entry.phase is Phase.SUSPENDED:
            self.hold_line(entry, now_ms)
        if entry.is_serial:
            self._join_line(entry)
        if entry.is_serial and self.line_head(entry) is not entry:
            self._set_phase(entry, Phase.SERIAL)
            if (head := self.line_head(entry)) in self.pauses:
                self.turn.notice(head.task).must_yield = True
        elif not self.park(entry):
            self._set_phase(entry, Phase.READY)

    def _activate(self, entry: Entry) -> None:
        if entry.task.state == lifecycle.RUNNING:
            self._set_phase(entry, Phase.RUNNING)
        elif entry.task.state == lifecycle.SEALING:
            self._set_phase(entry, Phase.SEALING)
            self.turn.seals.append(entry.task)
        elif entry.task.state == lifecycle.TAKEN:
            self.hold_for_taker(entry)
            self.turn.checks[entry.id] = entry.task
        else:
            self._set_phase(entry, Phase.FORWARDING)
            self.turn.forwards.append(entry.task)

    def _remove(self, entry: Entry, now_ms: int) -> None:
        self._set_phase(entry, None)
        del self.entries[entry.id]
        self.throttled.remove(entry)
        self.holdings.replace(entry.holding, None)
        if entry.task.state == lifecycle.FAILED:
            self.add_dead(entry.id, DeadLetter(now_ms, entry.priority, Holding.of(entry.task)))
        self.leave_line(entry, now_ms)
        for message in self.taken_by(entry.id):
            self.turn.checks[message.id] = message.task

    def _set_phase(self, entry: Entry, phase: Phase | None) -> None:
        if entry.phase is Phase.READY:
            self.ready.remove(entry)
        self.class_counts[entry.priority, entry.phase] -= 1
        self.class_counts[entry.priority, phase] += 1
        if entry.stage:
            self.stage_counts[entry.stage, entry.phase] -= 1
            self.stage_counts[entry.stage, phase] += 1
            self._count_user(entry.stage, entry.user, (phase in WAITING_PHASES) - (entry.phase in WAITING_PHASES))
            held = self.held_items[entry.stage]
            held[entry.user] += (phase in HELD_PHASES) - (entry.phase in HELD_PHASES)
            if not held[entry.user]:
                del held[entry.user]
        elif runnable := (phase is Phase.READY) - (entry.phase is Phase.READY):
            self.forecast.count(entry, runnable)
        change = (phase not in _UNCOUNTED) - (entry.phase not in _UNCOUNTED)
        self.queue_sizes[entry.queue] += change
        self._count_user(entry.queue, entry.user, change)
        self._count_user("", entry.user, (phase is Phase.RUNNING) - (entry.phase is Phase.RUNNING))
        if entry.phase is Phase.RUNNING:
            self.pauses.pop(entry, None)
        elif phase is not Phase.SUSPENDED and entry.id in self.parents:
            del self.parents[entry.id]
            self.turn.parents.append(entry.id)
        entry.phase = phase
        if phase is Phase.READY:
            self.ready.add(entry)

    def _count_user(self, name: str, user: str, change: int) -> None:
        if change:
            self.user_sizes[name, user] += change
            if not self.user_sizes[name, user]:
                del self.user_sizes[name, user]
