"""The state machine for one shard's tasks: submission, queueing, storage, timers, signals and completion. Pure.

Methods change memory and add rows to their home's batch (see rows.py). A method that raises CoordinatorError has
changed nothing. The caller delays its reply with `Home.later`, submits the batches that `end_tick` returns, and reports
each durable one to `Home.complete`.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import cast

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.dispatch_pb2 import AttemptNotice, Letter
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.schedule_pb2 import ScheduleStatus
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.api.v1.task_pb2 import Task, TaskSignal, TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.errors import (
    CorruptData,
    Forbidden,
    Overloaded,
    QueueFull,
    RefusalReason,
    Refused,
    TaskFinished,
    TaskNotFound,
    UserErased,
    UserSuspended,
)
from coordinator.common.model.keys import JOURNAL_PREFIX, SCHEDULE_STATUS_PREFIX, TIMER_PREFIX
from coordinator.features.auth.keys.grants import Grants
from coordinator.features.schedules import status as schedule_status
from coordinator.features.tasks import model
from coordinator.features.tasks.waits import check_room, is_awaited
from worker_agent.data.state.generation import being_erased
from worker_agent.data.state.limits import Refusals, journal_bytes
from worker_agent.data.state.writes import Accept, Overlay
from worker_agent.data.storage.interface import Reader
from worker_agent.tasks.dispatcher import deadlines
from worker_agent.tasks.dispatcher.instances import Offer
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.dispatcher.queues import Phase, QueueEntry
from worker_agent.tasks.owner import (
    admission,
    letters,
    lifecycle,
    queries,
    questions,
    residents,
    retention,
    serial,
    threads,
)
from worker_agent.tasks.owner.attempts import OwnerAttempt
from worker_agent.tasks.owner.requests import Job, Recheck, VisitSchedule
from worker_agent.tasks.owner.rows import (
    ARGUMENTS,
    LIVE,
    PAGE_ROWS,
    RELATIVES,
    TASK,
    TOTALS,
    Home,
    RowBatch,
    index_key,
    log_prefix,
    token_of,
)
from worker_agent.tasks.owner.serial import LiveTask

INLINE_CHARS = 512
"""Longer arguments get a row of their own, because a running task's row is written with each step."""
IN_MEMORY_MS = 300_000
"""A task stays in memory through a retry's delay, or a wait under a deadline, of up to this length."""
RECHECK_MS_MIN, RECHECK_MS_MAX = 3_000, 3_600_000
"""Bounds of the interval at which a suspended task polls the tasks that it awaits. The interval doubles each time."""
TASK_OVERHEAD_BYTES = 256
"""Added to each task's size for the storage limits, to account for its keys and its memory."""
WATCHERS_MAX = 100
_NEW = "new"
_INDEXES = {lifecycle.FAILED: "failed", lifecycle.EXPIRED: "expired", lifecycle.WAITING: "waiting"}
_INDEXES |= {lifecycle.TAKEN: "waiting"}


@dataclass
class OwnerContext:
    """What all owners of a worker share."""

    dispatcher: Dispatcher
    grants: Grants
    state_settings: StateSettings
    overlay: Overlay = field(default_factory=Overlay)
    """The pending writes to users' state, including those of the State API."""
    refusals: Refusals = field(default_factory=Refusals)
    catalog: Catalog = field(default_factory=Catalog)
    delivery_tasks: dict[str, str] = field(default_factory=dict)
    """By thread id, the name of the task in the catalog that delivers its events."""
    jobs: list[Job] = field(default_factory=list)
    """Work that needs I/O."""
    has_state_writes: bool = False
    """Whether a batch changes a user's state. The batches must then be submitted before any other write."""
    corrupt: dict[str, CorruptData] = field(default_factory=dict)
    """The homes with corrupt rows, when the shard has no other replica to take over."""


class Owner:
    """The tasks of one shard, while this worker is its primary. Run `load` to its end before any other call."""

    def __init__(self, context: OwnerContext, first_hash: int, last_hash: int, reader: Callable[[], Reader]) -> None:
        self.context = context
        self.first_hash, self.last_hash = first_hash, last_hash
        self.reader = reader
        self.dispatcher = context.dispatcher
        self.clock = context.dispatcher.clock
        self.settings = context.dispatcher.settings
        self.homes: dict[str, Home] = {}
        self.entries: dict[str, LiveTask] = {}
        self.attempts: dict[OwnerAttempt, None] = {}
        self.loop_users: dict[str, set[str]] = {}
        """By task, the users who may have enabled its loop. Visits add to them, and `sync_loop` removes the others."""
        self.batches: list[RowBatch] = []
        """The batches that `end_tick` has not returned yet."""
        self.gate = Home(JOURNAL_PREFIX, self)
        """An empty home. Replies that concern no real home use its `later` to confirm that this owner is current."""
        self.is_loaded = self.is_closed = self.is_stalled = False
        self.stored_bytes = 0
        """The sum of `Home.stored_bytes`."""
        self.on_over_budget: Callable[[], None] = lambda: None
        self._homes_at: dict[int, list[Home]] = {}
        self._rows: dict[str, TaskRow] = {}
        """The rows read or written since the last `end_tick`, so that each task has only one row object."""
        self._timers: list[tuple[float, int, LiveTask | Home]] = []
        """A heap. Obsolete items are skipped."""
        self._unarmed: list[LiveTask] = []
        """Tasks queued since the last `end_tick`, which sets their timers. Most start before that and need none."""
        self._parked: list[QueueEntry] = []
        self._telling: deque[tuple[Home, str]] = deque()
        self._ticks = itertools.count()
        self._sequence = 1000 * self.clock.wall_ms()

    # Loading and closing

    def load(self) -> Iterator[None]:
        """Read the queued and running tasks, and each home's next timer. Yields between bounded pieces of work."""
        queued: list[tuple[int, LiveTask]] = []
        running: list[tuple[LiveTask, TaskRow]] = []
        after = ""
        while names := self.reader().users(after, 50):
            for name in names:
                if name not in self.context.corrupt and self.reader().keys(name, 1, JOURNAL_PREFIX):
                    yield from self._load_home(self.home(name), queued, running)
            after = names[-1]
            yield
        for entry, row in running:
            self.move(entry, Phase.RUNNING)
            OwnerAttempt.adopt(entry, row)
        queued.sort(key=lambda item: item[0])
        for count, (_, entry) in enumerate(queued, 1):
            if entry.phase is None and self.entries.get(entry.id) is entry:
                self._queue(entry)
            if count % (5 * PAGE_ROWS) == 0:
                yield
        self.is_loaded = True

    def _load_home(
        self, home: Home, queued: list[tuple[int, LiveTask]], running: list[tuple[LiveTask, TaskRow]]
    ) -> Iterator[None]:
        if home.generation.is_erasing:
            return
        retention.set_stored_bytes(home, home.read(lambda reader: journal_bytes(reader, home.name)))
        in_line: list[tuple[int, str, bool, LiveTask]] = []
        after, now_ms = "", self.clock.wall_ms()
        while page := home.scan(LIVE, after):
            for _, value in page:
                task = (row := TaskRow.FromString(value)).task
                entry = self.entries[task.id] = LiveTask(task, home)
                home.live_bytes += row.counted_bytes
                self.note_sequence(row.place)
                if entry.memory_mb:
                    home.residents[task.name] = residents.LiveResident(entry)
                if task.state == lifecycle.RUNNING:
                    running.append((entry, row))
                elif task.state == lifecycle.WAITING:
                    entry.pool = self._pool_of(task)
                    if not task.attempts:  # The previous owner's clock may have been ahead.
                        entry.due_ms = min(entry.due_ms, now_ms)
                    queued.append((row.place, entry))
                if task.attempts:
                    self.dispatcher.pool(entry.pool).track(entry, task)
                if row.line:
                    in_line.append((row.place, row.line, task.state == lifecycle.TAKEN, entry))
            after = page[-1][0]
            yield
        for _, name, is_taken, entry in sorted(in_line, key=lambda item: item[0]):
            serial.join(entry, name)
            if is_taken:
                home.lines[name].reserved[entry] = serial.UNSTORED_OUTPUTS_MAX
                self.move(entry, Phase.TAKEN)
        for key in home.keys(TIMER_PREFIX, 1):
            self.arm(home, _timer_ms(key))
        letters.resume(home)

    def close(self) -> None:
        """Forget everything. The instances keep their attempts for the next owner."""
        self.is_closed = True
        for attempt in list(self.attempts):
            attempt.detach()
        for entry in self.entries.values():
            self.move(entry, None)
        for batch in self.batches:
            for write in batch.state_writes:
                self.context.overlay.drop(write)
        for home in self.homes.values():
            self._count_totals(home, -1)
            for follower in [each for group in home.followers.values() for each in group]:
                follower.abandon()
        # Break the reference cycles, because a quiet worker can go for days without a full garbage collection.
        for home in self.homes.values():
            home.lines.clear()
            home.residents.clear()
        self.entries, self.homes, self._homes_at, self._timers, self.batches = {}, {}, {}, [], []

    def erase(self, user: str, generation: UserGeneration) -> None:
        """Forget a user whose rows are being deleted. Attempts are revoked, and readers see their tasks cancelled."""
        home = self.home(user)
        self._count_totals(home, -1)
        home.totals.Clear()
        home.is_suspended = False
        was_erasing, home.generation = home.generation.is_erasing, generation
        if was_erasing:
            return
        for follower in [each for group in home.followers.values() for each in group]:
            follower.end_erased()
        for entry in [each for each in self.entries.values() if each.home is home]:
            if entry.attempt:
                entry.attempt.revoke("its user was erased")
                entry.attempt.detach()
            self.move(entry, None)
            del self.entries[entry.id]
        retention.set_stored_bytes(home, 0)
        home.lines, home.visits, home.destinations, home.live_bytes, home.timer_ms = {}, {}, {}, 0, math.inf
        home.unborn.clear()
        home.residents.clear()
        self._rows.clear()

    def _count_totals(self, home: Home, sign: int) -> None:
        for key, count in home.totals.counts.items():
            self.dispatcher.count_resting(key, home.user, sign * count)

    # Finding tasks

    def home(self, name: str) -> Home:
        """Return a home, which must be in this shard. Raises CorruptData."""
        if (home := self.homes.get(name)) is None:
            if name in self.context.corrupt:
                raise CorruptData(str(self.context.corrupt[name]))
            (home := Home(name, self)).load()
            self.homes[name] = home
            self._homes_at.setdefault(home.hash, []).append(home)
            self._count_totals(home, 1)
        return home

    def drop_home(self, home: Home) -> None:
        """Forget a home that has no tasks."""
        del self.homes[home.name]
        self._homes_at[home.hash].remove(home)
        if not self._homes_at[home.hash]:
            del self._homes_at[home.hash]

    def gate_of(self, task_id: str) -> Home:
        """Return the home whose writes must be durable before a reply about a task, even "not found", is sent."""
        homes = self._homes_at.get(model.task_hash(task_id), [self.gate])
        return homes[0] if len(homes) == 1 else next((each for each in homes if self.row(each, task_id)), homes[0])

    def row(self, home: Home, task_id: str) -> TaskRow | None:
        """Return the row of one of a home's tasks."""
        if (entry := self.entries.get(task_id)) and entry.attempt:
            return entry.attempt.row if entry.home is home else None
        if (entry and entry.home is not home) or home.generation.is_erasing or home is self.gate:
            return None
        if (row := self._rows.get(task_id)) is None and (
            value := home.get((LIVE if entry else TASK) + token_of(task_id))
        ):
            row = self._rows[task_id] = TaskRow.FromString(value)
        return row if row and row.task.id == task_id and row.task.user == home.user else None

    def row_of(self, entry: LiveTask) -> TaskRow:
        """Return the row of a task in memory."""
        row = self.row(entry.home, entry.id)
        assert row is not None
        return row

    def remember(self, row: TaskRow) -> None:
        """Cache a row object, so that `row` returns it until the next `end_tick`."""
        self._rows[row.task.id] = row

    def discard(self, home: Home, row: TaskRow) -> None:
        """Forget a row that is being deleted, and its timer."""
        self._set_timer(home, row, math.inf)
        self._rows.pop(row.task.id, None)

    def find(self, task_id: str) -> tuple[Home, TaskRow]:
        """Return one task, or one stage of a pipeline item. Raises TaskNotFound."""
        if (row := self.row(home := self.gate_of(task_id), task_id)) is None:
            raise self.not_found(task_id)
        return home, row

    def current(self, home: Home, row: TaskRow) -> TaskRow:
        """Follow a pipeline item to its current stage."""
        while row.task.next_task_id and (later := self.row(home, row.task.next_task_id)):
            row = later
        return row

    def not_found(self, task_id: str) -> TaskNotFound:
        """Return the error for a task that has no row."""
        return TaskNotFound(
            f"task {task_id} not found; it may have been dropped or its user erased, and results expire after "
            f"{self.settings.result_ttl_s:g} s, or sooner beyond tasks.history_bytes_max"
        )

    # Accepting tasks

    def accept(self, submission: TaskSubmission, *, is_in_order: bool = True, now_ms: int = 0) -> bool:
        """Store a submission that has an id. Return False if the task already exists.

        A submission with `is_check` is only validated. One with `is_committed` comes from a task that has already
        committed, so the checks of storage, queue size and deadline are skipped. The submissions of one batch pass the
        same `now_ms` as their submission time.

        Raises:
            InvalidRequest, QueueFull, Overloaded: It is refused.
            Refused: It is new, and not `is_in_order`.
        """
        home, catalog = self.home(model.home_of(submission)), self.context.catalog
        now_ms = now_ms or self.clock.wall_ms()
        if submission.HasField("generation") and submission.generation < home.generation.number:
            raise UserErased.of(home.user)
        if home.generation.is_erasing:
            raise being_erased(home.user)
        row = admission.admit(submission, catalog, self.settings, now_ms)
        row.index = _NEW
        if submission.is_check or self.row(home, submission.id):
            return submission.is_check
        task, interrupts = row.task, admission.interrupts(submission, catalog)
        if home.is_suspended and row.traits.is_refused_while_suspended:
            raise UserSuspended(f"user {home.user[:100]!r} is suspended; an operator can resume them")
        entry = LiveTask(task, home)
        if task.has_deadline and (parent := self.entries.get(task.caller_id)) and parent.attempt:
            entry.continues = deadlines.continue_run(parent)
        if not submission.is_committed:
            self.check_bytes(home, admission.CHILD_SHARES if task.caller_id else 1)
            buffer = task.pipeline.definition.stages[0].buffer or model.DEFAULT_STAGE_BUFFER if entry.stage else 0
            is_predicted = task.has_deadline and not interrupts and not submission.delay_s
            line_wait_s = self._line_wait_s(entry, row) if is_predicted else None
            self.dispatcher.pool(task.pool).admit(entry, 0 if submission.delay_s else buffer, line_wait_s)
        if not is_in_order:
            raise Refused(RefusalReason.PRECONDITION, "the submission that it follows was not accepted with it")
        if task.thread and (attachments := threads.check_post(home, submission)):
            home.apply(attachments)
        self._add(entry, row, submission.message if task.thread else None)
        if interrupts:
            serial.interrupt(entry, task)
        return True

    def add_resident(self, home: Home, task: Task) -> None:
        """Store and queue the task of a resident that has none."""
        home.residents[task.name] = residents.LiveResident(entry := LiveTask(task, home))
        self._add(entry, TaskRow(task=task, index=_NEW))

    def _add(self, entry: LiveTask, row: TaskRow, message: ThreadEvent | None = None) -> None:
        home, task = entry.home, row.task
        entry.sequence = task.sequence = self.next_sequence(task.submitted_unix_ms)
        if message is not None:
            threads.begin_turn(home, task, message)
        if len(task.arguments) > INLINE_CHARS:
            home.put(log_prefix(row) + ARGUMENTS, arguments := task.arguments.encode())
            row.log_bytes, task.arguments = len(arguments), ""
        self.entries[task.id] = entry
        self.dispatcher.pool(task.pool).on_submitted(entry)
        self.place(home, row)

    def next_sequence(self, at_ms: int = 0) -> int:
        """Return a new, increasing sequence number. It is at least `at_ms` in microseconds, so it sorts by time."""
        self._sequence = max(self._sequence + 1, 1000 * at_ms)
        return self._sequence

    def note_sequence(self, sequence: int) -> None:
        """Make later numbers exceed a stored one."""
        self._sequence = max(self._sequence, sequence)

    def check_bytes(self, home: Home, shares: int) -> None:
        """Raise QueueFull if a home's unfinished tasks and dead letters use `shares` times tasks.user_bytes_max."""
        if (used_bytes := home.live_bytes + home.totals.bytes) >= shares * self.settings.user_bytes_max:
            whose = f"of user {home.user!r}" if home.user else "without a user that share a key"
            raise QueueFull(
                f"the unfinished tasks and dead letters {whose} hold {used_bytes} bytes, and the limit is "
                f"{self.settings.user_bytes_max} (tasks.user_bytes_max); let tasks finish, cancel some, or have an "
                "operator drop the dead letters or raise the limit",
                is_user_limit=True,
            )

    def _line_wait_s(self, entry: LiveTask, row: TaskRow) -> float:
        line = entry.home.lines.get(serial.line_name(entry, row)) if row.task.serial else None
        ahead = (
            itertools.islice(line.tasks, 1, deadlines.LINE_COUNTED_MAX) if line else ()
        )  # The head may be about to end.
        return self.dispatcher.pool(entry.pool).forecast.line_wait_s(ahead, entry.user, self.clock.monotonic())

    # Placing and storing tasks

    def place(self, home: Home, row: TaskRow) -> None:
        """Store a task that has changed state and is not running, and put it where its new state belongs.

        A finished task is ended. A task that is due is queued. Any other is left on disk with a timer, unless
        `_stays_in_memory` applies.
        """
        task, now_ms, entry = row.task, self.clock.wall_ms(), self.entries.get(row.task.id)
        if task.state in model.FINAL_STATES:
            self._end(home, row, entry)
            return
        is_due, is_suspended = task.due_unix_ms <= now_ms, task.HasField("wait")
        if is_due and is_suspended:
            lifecycle.wake(task, now_ms)
            is_suspended = False
        recheck_ms: float = math.inf
        if task.wait.children:
            recheck_ms = now_ms + min(max(now_ms - task.attempts[-1].finished_unix_ms, RECHECK_MS_MIN), RECHECK_MS_MAX)
        if not is_due and not (entry and _stays_in_memory(entry, task, now_ms)):
            if entry:
                self.forget(entry)
            self._set_timer(home, row, min(task.due_unix_ms, task.expires_unix_ms, recheck_ms))
            self.store(home, row)
            return
        task.pool = self._pool_of(task)
        if entry is None:
            entry = self.entries[task.id] = LiveTask(task, home)
        elif entry.pool != task.pool:
            self.move(entry, None)
            entry.pool = task.pool
        entry.due_ms, entry.expires_ms, entry.is_suspended = task.due_unix_ms, task.expires_unix_ms, is_suspended
        if task.attempts:
            entry.resident = task.awaited_resident
            self.dispatcher.pool(entry.pool).track(entry, task)
        if is_suspended and not entry.line:
            row.place, row.line = 0, ""
        elif not row.place or (task.serial and not entry.line):
            row.place = self.next_sequence()
            if task.serial:
                row.line = serial.line_name(entry, row)
                serial.join(entry, row.line)
        self._set_timer(home, row, recheck_ms)
        self.store(home, row)
        self._queue(entry)

    def _queue(self, entry: LiveTask) -> None:
        self._unarmed.append(entry)
        if entry.due_ms <= self.clock.wall_ms() and not entry.is_suspended:  # Only `place` ends a wait.
            self.release(entry)
            return
        self.move(entry, Phase.SUSPENDED if entry.is_suspended else Phase.DELAYED)
        if entry.line and not entry.is_suspended:
            entry.line.held_until_ms = entry.due_ms

    def release(self, entry: LiveTask) -> None:
        """Make a due task ready, unless it is behind another task in its line or its user is suspended."""
        if entry.line and entry.phase is Phase.SUSPENDED:
            entry.line.held_until_ms = self.clock.wall_ms()
        if entry.line and (head := entry.line.head) is not entry:
            self.move(entry, Phase.SERIAL)
            if head.attempt:
                head.attempt.ask_to_yield()
            if self.is_loaded and (head.attempt.awaited if head.attempt else head.phase is Phase.SUSPENDED):
                self.context.jobs.append(Recheck(self, [head.id]))  # The head may be waiting for this task.
        elif entry.home.is_suspended:
            self.move(entry, Phase.HELD)
        elif entry.resident or entry.instance_id or entry.home.residents:
            residents.route(entry)
        else:
            self.dispatcher.pool(entry.pool).release(entry)

    def move(self, entry: QueueEntry, phase: Phase | None) -> None:
        """Change the phase of a task in memory."""
        self.dispatcher.pool(entry.pool).move(entry, phase)

    def forget(self, entry: LiveTask, outputs: int = 0) -> None:
        """Take a task out of memory. `outputs` is as for `serial.leave`."""
        self.move(entry, None)
        del self.entries[entry.id]
        for resident in entry.home.residents.values():
            resident.turns.pop(entry, None)
        serial.leave(entry, outputs)

    def save(self, home: Home, row: TaskRow) -> None:
        """Store a change to a task's row that needs no `place`. A running attempt's unsaved entries are stored too."""
        if (entry := self.entries.get(row.task.id)) and entry.attempt:
            entry.attempt.save()
        else:
            self.store(home, row)

    def store(self, home: Home, row: TaskRow) -> None:
        """Write a task's row, and update its index entry and its home's totals. A task in memory goes under `live/`."""
        task, old = row.task, row.index
        token, is_live = token_of(task.id), task.id in self.entries
        self._rows[task.id] = row
        new = "" if is_live else _INDEXES.get(task.state, "done")
        self.uncount(home, row)
        if old != new and old != _NEW:
            home.put(index_key(row) if old else LIVE + token, None)
            if is_live:
                home.put(TASK + token, None)
        row.index, size_bytes = new, row.ByteSize() + row.log_bytes + TASK_OVERHEAD_BYTES
        if is_live:
            row.counted_bytes = size_bytes
            home.live_bytes += size_bytes
            home.put(LIVE + token, row.SerializeToString())
            return
        row.place, row.line = 0, ""
        if new != "done":
            stage = f"{task.pipeline.definition.name}/{task.pipeline.stage}" if task.HasField("pipeline") else ""
            is_delayed = task.state == lifecycle.WAITING and not task.HasField("wait")
            kind = "delayed" if is_delayed else model.state_name(task.state)
            row.counted_as = f"{task.pool} {task.priority} {kind} {stage}"
            row.counted_bytes = size_bytes if new != "expired" else 0
            self.count(home, row, 1)
        if old != new:
            retention.add_to_index(home, row, size_bytes)
        home.put(TASK + token, row.SerializeToString())

    def uncount(self, home: Home, row: TaskRow) -> None:
        """Take a task's row, as it was last stored, out of its home's totals."""
        if row.counted_as:
            self.count(home, row, -1)
        else:
            home.live_bytes -= row.counted_bytes
        row.counted_as, row.counted_bytes = "", 0

    def count(self, home: Home, row: TaskRow, sign: int) -> None:
        """Add a row to its home's totals (`sign` is 1), or remove it (-1)."""
        totals, key = home.totals, row.counted_as
        totals.bytes += sign * row.counted_bytes
        totals.counts[key] += sign
        self.dispatcher.count_resting(key, home.user, sign)
        if not totals.counts[key]:
            del totals.counts[key]
        home.put(TOTALS, totals.SerializeToString() or None)

    def _pool_of(self, task: Task) -> str:
        tasks = self.context.catalog.tasks
        return tasks[task.name].pool if task.name in tasks else task.pool

    def follow_pools(self) -> None:
        """Move the queued tasks whose names a deployment has moved to another pool, and update residents' memory."""
        pools = {name: each.pool for name, each in self.context.catalog.tasks.items()}
        for entry in self.entries.values():
            if entry.memory_mb:
                residents.update_memory(entry)
            if (pool := pools.get(entry.name, entry.pool)) != entry.pool and not entry.attempt:
                phase = Phase.READY if entry.phase is Phase.THROTTLED else entry.phase
                if entry in self.dispatcher.pool(entry.pool).obstacles.paused:
                    self.resume(entry)
                self.move(entry, None)
                entry.pool = pool
                self.move(entry, phase)

    def notify(self, home: Home, task_id: str) -> None:
        """Tell a task's followers that it has changed."""
        for follower in list(home.followers.get(task_id, ())):
            follower.on_change()

    # The dispatcher's calls

    def start(self, entry: QueueEntry, offer: Offer) -> None:
        """Claim a ready task for an instance."""
        OwnerAttempt.start(cast(LiveTask, entry), offer)

    def expire(self, entry: QueueEntry, error: str = "") -> None:
        """Expire a queued task, or extend its time to live if it was only held up by its line or a user suspension."""
        live, now_ms = cast(LiveTask, entry), self.clock.wall_ms()
        row = self.row_of(live)
        if not live.has_deadline:
            held_ms = now_ms if live.home.is_suspended else live.home.resumed_ms
            if live.line:
                head = live.line.head
                is_idle = head.attempt and head.attempt.is_waiting
                is_held = head.phase is Phase.SUSPENDED or head.is_in_outage or is_idle
                held_ms = max(held_ms, now_ms if is_held else live.line.held_until_ms)
            expires_ms = held_ms + round(1000 * model.CLASSES[live.priority].ttl_s)
            if expires_ms > now_ms:
                live.expires_ms = row.task.expires_unix_ms = expires_ms
                self._unarmed.append(live)
                self.store(live.home, row)
                return
        self._expire(live.home, row, error)

    def _expire(self, home: Home, row: TaskRow, error: str = "") -> None:
        task = row.task
        entry = self.entries.get(task.id) or LiveTask(task, home)
        self.dispatcher.pool(entry.pool).meter.on_expired(entry, task)
        limit = "deadline" if task.has_deadline else "time to live"
        error = error or f"the {limit} passed while it was waiting: {queries.waiting_reason(self, task)}"
        lifecycle.finish(row, lifecycle.EXPIRED, self.clock.wall_ms(), error)
        self.place(home, row)
        home.cut()

    def resume(self, entry: QueueEntry, version: str = "") -> None:
        """Try a paused task again now, on an instance with this version of the app if there is one."""
        if (live := cast(LiveTask, entry)).is_suspended:
            live.due_ms, live.version = self.clock.wall_ms(), version
            self._unarmed.append(live)
        elif live.attempt and version:
            live.attempt.ask_to_yield()

    def park(self, entry: QueueEntry) -> None:
        """Take a ready task out of its queue while this owner is stalled."""
        self.move(entry, Phase.STALLED)
        self._parked.append(entry)

    def set_stalled(self, is_stalled: bool) -> None:
        """Stop or resume starting tasks. While a shard's writes hang, its new attempts would only block slots."""
        self.is_stalled = is_stalled
        if not is_stalled:
            parked, self._parked = self._parked, []
            for entry in parked:
                if entry.phase is Phase.STALLED:
                    self.move(entry, Phase.READY)

    def has_followers_in_line(self, entry: QueueEntry) -> bool:
        """Return whether other serial tasks wait for a task."""
        line = cast(LiveTask, entry).line
        return line is not None and len(line.tasks) > 1

    # Requests

    def signal(self, home: Home, row: TaskRow, signal: TaskSignal) -> None:
        """Store a signal, and notify or wake its task. Raises TaskFinished, Forbidden, QueueFull or Refused."""
        row = self.current(home, row)
        if row.task.state == lifecycle.TAKEN:
            row = self.row(home, row.task.taker_id) or row
        task, entry = row.task, self.entries.get(row.task.id)
        if signal.id in row.signal_ids or any(each.id == signal.id for each in task.signals):
            return
        if task.state in model.FINAL_STATES:
            state = model.state_name(task.state)
            raise TaskFinished(f"task {task.id} has already ended as {state}, so it cannot take signal {signal.name!r}")
        attempt = entry.attempt if entry else None
        wait = attempt.report.wait if attempt else task.wait
        if signal.name in wait.signals and not is_awaited(wait, signal):
            raise Forbidden(
                f"task {task.id} does not take signal {signal.name!r} from sender {signal.sender!r}; "
                "its handler says who may answer, with `senders=`"
            )
        pending = [each for each in task.signals if not attempt or each.id not in attempt.consumed]
        check_room(task.id, pending, signal, wait)
        self.check_bytes(home, admission.AWAITED_SIGNAL_SHARES if is_awaited(wait, signal) else 1)
        if signal.answers:
            questions.take_answer(task, signal, threads.open_approval(home, task, signal.name))
        # Give each signal a distinct time, because a wait for several names takes the earliest signal.
        sent_ms = max(self.clock.wall_ms(), task.signals[-1].sent_unix_ms + 1 if task.signals else 0)
        stored = task.signals.add(id=signal.id, name=signal.name, value=signal.value, sent_unix_ms=sent_ms)
        stored.sender = signal.sender
        if attempt:
            attempt.notify(AttemptNotice(signals=[stored]))
        elif is_awaited(wait, signal):
            lifecycle.wake(task, self.clock.wall_ms())
            self.place(home, row)
            return
        self.save(home, row)

    def cancel(self, home: Home, row: TaskRow, *, is_descendant: bool = False) -> None:
        """Cancel a task and its descendants. If the task has ended, do nothing unless `is_descendant` is set."""
        task = (row := self.current(home, row)).task
        if task.state in model.FINAL_STATES and not is_descendant:
            return
        stage: TaskRow | None = row
        while stage:
            if stage.has_relatives and not stage.cancels_children:
                stage.cancels_children = True
                self._tell_relatives(home, stage)
                self.save(home, stage)
            stage = self.row(home, stage.task.parent_id) if stage.task.pipeline.stage else None
        if task.state in model.FINAL_STATES or task.cancel_requested:
            return
        task.cancel_requested = True
        if task.state == lifecycle.WAITING:
            lifecycle.finish(row, lifecycle.CANCELLED, self.clock.wall_ms(), lifecycle.CANCEL_REASON)
            self.place(home, row)
            return
        self.save(home, row)
        if (entry := self.entries.get(task.id)) and entry.attempt:
            entry.attempt.notify(AttemptNotice(is_cancelled=True))

    def wake(self, home: Home, task_id: str, awaited_id: str) -> None:
        """Tell a task that one it awaits may have ended: a running task asks again, and a suspended one is woken."""
        if (entry := self.entries.get(task_id)) and entry.attempt:
            entry.attempt.ask_again(awaited_id)
        elif (row := self.row(home, task_id)) and awaited_id in row.task.wait.children:
            lifecycle.wake(row.task, self.clock.wall_ms())
            self.place(home, row)

    def add_watcher(self, home: Home, row: TaskRow, watcher_id: str) -> None:
        """Register a task to be woken when the task in `row` ends. Watchers beyond `WATCHERS_MAX` rely on polling."""
        is_implied = watcher_id == row.task.caller_id and model.task_hash(watcher_id) == home.hash
        if not is_implied and watcher_id not in row.watchers and len(row.watchers) < WATCHERS_MAX:
            row.watchers.append(watcher_id)
            self.save(home, row)

    def redrive(self, home: Home, row: TaskRow) -> None:
        """Queue a dead letter or an expired task again. Raises Refused if its schedule has an unfinished run."""
        task, now_ms = row.task, self.clock.wall_ms()
        if task.resident_memory_mb:  # A newer task may be running it.
            retention.delete(home, row)
            residents.restart(home, task.name)
            return
        if task.schedule:
            key = SCHEDULE_STATUS_PREFIX + task.schedule
            status = ScheduleStatus.FromString(home.get(key) or b"")
            last = self.row(home, status.last_run.task_id) if status.last_run.task_id else None
            if last and self.current(home, last).task.state not in model.FINAL_STATES:
                raise Refused(
                    RefusalReason.PRECONDITION,
                    f"did not redrive task {task.id}, because schedule {task.schedule!r} of user {task.user!r} has an "
                    "unfinished run; any other tasks were redriven. Try again after that run, or drop the task",
                )
            schedule_status.claim_redrive(status, task, now_ms)
            mutation = Mutation(key=key, put=status.SerializeToString())
            verdict = home.evaluate(WriteRequest(user=home.name, mutations=[mutation], include_hidden=True))
            if not isinstance(verdict, Accept):
                raise Overloaded(f"schedule {task.schedule!r} is being changed; try again", retry_after_s=0.1)
            home.apply(verdict)
        lifecycle.redrive(task, now_ms)
        if task.thread:
            threads.reopen_turn(home, task)
        row.cancels_children = False
        row.ClearField("told_until")
        self.place(home, row)

    # Finishing tasks

    def _end(self, home: Home, row: TaskRow, entry: LiveTask | None) -> None:
        task = row.task
        self.dispatcher.observer("finished", entry or LiveTask(task, home), task.state)
        self.remember(row)
        if task.thread:
            threads.end_turn(home, row, entry)
        if entry:
            self.forget(entry, task.outputs)
        if not row.HasField("told_until"):
            self._set_timer(home, row, math.inf)
        if task.state == lifecycle.FORWARDED:
            self._forward(home, row)
            self.notify(home, task.id)
            return
        if row.has_relatives:
            self._tell_relatives(home, row)
        watchers, item_id = list(row.watchers), row.item_id or task.id
        del row.watchers[:]
        self.store(home, row)
        self.notify(home, task.id)
        if task.caller_id and model.task_hash(task.caller_id) == home.hash:
            watchers.append(task.caller_id)
        for watcher in watchers:
            for awaited_id in dict.fromkeys((item_id, task.id)):
                letters.post(home, Letter(wake=watcher, sender_id=awaited_id))
        if task.schedule:
            self.touch_schedule(home, task.schedule)
        if task.resident_memory_mb:
            residents.on_task_end(home, task)

    def _forward(self, home: Home, row: TaskRow) -> None:
        """Submit a pipeline item's next stage. This stage has committed, so a refusal fails the next stage instead."""
        task, catalog, now_ms = row.task, self.context.catalog, self.clock.wall_ms()
        submission = lifecycle.next_stage(task, now_ms)
        task.next_task_id = submission.id = model.new_task_id(submission, self.context.grants.keys().task_id_key)
        later = admission.admit(submission, catalog, self.settings, now_ms)
        later.index = _NEW
        later.item_id = row.item_id or task.id
        later.task.signals.extend(task.signals)
        later.signal_ids.extend(row.signal_ids)
        later.watchers.extend(row.watchers)
        del task.signals[:], row.watchers[:]
        task.result = ""
        self.store(home, row)
        try:
            if pool := task.pipeline.instance_pool:
                admission.check_instance(submission.name, pool, catalog, self.settings)
        except Forbidden as error:
            lifecycle.finish(later, lifecycle.FAILED, now_ms, f"the next stage rejected the result: {error}")
        self._add(LiveTask(later.task, home), later)

    def _tell_relatives(self, home: Home, row: TaskRow) -> None:
        """Start passing a task's cancellation to its children, and its outcome to the messages that it has taken."""
        row.told_until = ""
        self._set_timer(home, row, self.clock.wall_ms())
        self._telling.append((home, row.task.id))

    def _tell_page(self, home: Home, row: TaskRow) -> int:
        task, prefix, now_ms = row.task, log_prefix(row) + RELATIVES, self.clock.wall_ms()
        page = home.scan(prefix, prefix + row.told_until)
        for key, kind in page:
            relative_id = key.removeprefix(prefix)
            if kind == b"child" and row.cancels_children:
                letters.post(home, Letter(cancel=relative_id, sender_id=task.id))
            elif kind == b"taken" and task.state in model.FINAL_STATES:
                message = self.row(home, relative_id)
                if message and message.task.state == lifecycle.TAKEN and message.task.taker_id == task.id:
                    error = f"task {task.id}, which took it, {model.state_name(task.state)}: {task.error}"
                    lifecycle.finish(message, task.state, now_ms, error if task.state != lifecycle.SUCCEEDED else "")
                    message.task.outputs, message.task.finish_reason = task.outputs, task.finish_reason
                    if task.error_code:
                        message.task.error, message.task.error_code = task.error, task.error_code
                    self.place(home, message)
        if len(page) == PAGE_ROWS:
            row.told_until = page[-1][0].removeprefix(prefix)
        else:
            row.ClearField("told_until")
        self._set_timer(home, row, now_ms if row.HasField("told_until") else math.inf)
        self.save(home, row)
        home.cut()
        return len(page) + 1

    # Timers

    def _set_timer(self, home: Home, row: TaskRow, at_ms: float) -> None:
        new_ms = int(at_ms) if at_ms < model.NEVER_MS else 0
        if new_ms != row.timer_unix_ms:
            # Tasks that are due together wake in the order of their submission.
            name = f"t{row.task.sequence:014x}/{token_of(row.task.id)}"
            if row.timer_unix_ms:
                home.put(f"{TIMER_PREFIX}{row.timer_unix_ms:014d}/{name}", None)
            if new_ms:
                home.put(f"{TIMER_PREFIX}{new_ms:014d}/{name}", b"")
            row.timer_unix_ms = new_ms
        self.arm(home, new_ms or math.inf)  # Even an unchanged timer may just have fired.

    def arm(self, home: Home, at_ms: float) -> None:
        """Make `fire_timers` check a home's timer rows no later than `at_ms`."""
        if at_ms < home.timer_ms:
            home.timer_ms = at_ms
            heapq.heappush(self._timers, (at_ms, next(self._ticks), home))

    def touch_schedule(self, home: Home, name: str, at_ms: int = 0) -> None:
        """Write a timer row that makes the scheduler evaluate a schedule at `at_ms`, or at once for 0."""
        home.put(schedule_status.timer_key(name, at_ms), b"")
        self.on_schedule_written(home, name, at_ms)

    def on_schedule_written(self, home: Home, name: str, at_ms: int = 0) -> None:
        """Arm the home's timer for a schedule's new timer row."""
        if name in home.visits:
            home.touched_schedules.add(name)
        self.arm(home, at_ms)

    @property
    def wake_at_ms(self) -> float:
        """When `fire_timers` may next have work."""
        return self._timers[0][0] if self._timers and self.is_loaded else math.inf

    def fire_timers(self) -> None:
        """Process the due timers and the pending notifications of relatives, about one page of them per call."""
        now_ms, room = self.clock.wall_ms(), PAGE_ROWS
        while room > 0 and self._telling:
            home, task_id = self._telling.popleft()
            if (row := self.row(home, task_id)) and row.HasField("told_until"):
                room -= self._tell_page(home, row)
        self._telling.clear()  # The remaining tasks have timer rows, which continue this work.
        while room > 0 and self.wake_at_ms <= now_ms:
            at_ms, _, item = heapq.heappop(self._timers)
            room -= 1
            if isinstance(item, Home):
                room -= self._fire_home(item, now_ms) if item.timer_ms == at_ms else 0
            elif item.phase not in (None, Phase.RUNNING, Phase.TAKEN):
                if item.expires_ms <= now_ms:
                    self.expire(item)
                elif item.phase is Phase.SUSPENDED and item.due_ms <= now_ms:
                    lifecycle.wake((row := self.row_of(item)).task, now_ms)
                    self.place(item.home, row)
                elif item.phase is Phase.DELAYED and item.due_ms <= now_ms:
                    self.release(item)

    def _fire_home(self, home: Home, now_ms: int) -> int:
        """Act on a page of a home's due timers, and return how many there were."""
        home.timer_ms, count = math.inf, 0
        visits: dict[str, list[str]] = {}
        awaiting: list[str] = []
        keys = home.keys(TIMER_PREFIX, limit := PAGE_ROWS + 3 * len(home.visits))
        for key in keys:
            if (at_ms := _timer_ms(key)) > now_ms or count >= PAGE_ROWS:
                self.arm(home, at_ms)
                break
            kind, name = key[len(TIMER_PREFIX) + 15], key[len(TIMER_PREFIX) + 16 :]
            if kind == "s":
                if name in home.visits:  # The row stays until the visit ends, and must not block later timers.
                    continue
                if home.is_suspended:  # Resuming visits every schedule.
                    home.put(key, None)
                else:
                    visits.setdefault(name, []).append(key)
            elif kind == "h":
                home.put(key, None)
                count += threads.continue_deletion(home, name)
            elif kind == "r":
                home.put(key, None)
                residents.wake(home, name)
            elif kind == "d":
                count += retention.delete_rows(home, name)
            elif (
                not (row := self.row(home, f"{home.hash:016x}-{name.rpartition('/')[2]}")) or row.timer_unix_ms != at_ms
            ):
                home.put(key, None)
            elif row.HasField("told_until"):
                count += self._tell_page(home, row)
            elif row.task.expires_unix_ms <= now_ms:
                self._expire(home, row)
            else:
                self.place(home, row)
                awaiting += [row.task.id] if row.task.wait.children else []
            count += 1
            home.cut()
        else:
            self.arm(home, now_ms if len(keys) == limit else math.inf)
        for name, fired in visits.items():
            home.visits[name] = fired
            home.later(self.context.jobs.append, VisitSchedule(home, name))
        if awaiting:
            self.context.jobs.append(Recheck(self, awaiting))
        return count

    def end_tick(self) -> list[RowBatch]:
        """Set the timers of newly queued tasks, and return the batches to submit, in order."""
        now_ms = self.clock.wall_ms()
        for entry in self._unarmed:
            if entry.phase not in (None, Phase.RUNNING):
                for at_ms in (
                    entry.expires_ms,
                    entry.due_ms if entry.due_ms > now_ms or entry.phase in _TIMED else math.inf,
                ):
                    if at_ms < model.NEVER_MS:
                        heapq.heappush(self._timers, (at_ms, next(self._ticks), entry))
        if len(self._timers) > 4 * (len(self.entries) + len(self.homes)) + 1000:
            self._timers = [timer for timer in self._timers if _is_current(timer)]
            heapq.heapify(self._timers)
        batches, self.batches, self._unarmed = self.batches, [], []
        self._rows.clear()
        for batch in batches:
            batch.home.close_batch()
        return batches

    @staticmethod
    def due(owners: list[Owner], now_ms: float) -> list[Owner]:
        """Return the owners with changes or a timer due by `now_ms`. This is a hot path, so it calls no methods."""
        return [
            each
            for each in owners
            if each.batches
            or each._unarmed
            or each._rows
            or each._telling
            or (each._timers and each._timers[0][0] <= now_ms and each.is_loaded)
        ]

    @staticmethod
    def first_timer_ms(owners: list[Owner]) -> float:
        """Return the earliest `wake_at_ms`."""
        return min([each._timers[0][0] for each in owners if each._timers and each.is_loaded], default=math.inf)


_TIMED = (Phase.DELAYED, Phase.SUSPENDED)


def _stays_in_memory(entry: LiveTask, task: Task, now_ms: int) -> bool:
    """Return whether a task that is not due stays in memory, because it is in a line or is needed again soon."""
    # Turns look for their resident's task in memory. Alerts need the tasks that are in an outage or paused, and a
    # deployment resumes the paused ones.
    if entry.line or entry.memory_mb or task.outage_unix_ms or task.pauses:
        return True
    # Serial tasks are excluded: in memory, one would rejoin its line before it is due.
    if entry.continues and task.attempts and not task.serial:
        return task.expires_unix_ms - now_ms <= IN_MEMORY_MS
    return bool(task.attempts) and not task.HasField("wait") and task.due_unix_ms - now_ms <= IN_MEMORY_MS


def _timer_ms(key: str) -> int:
    return int(key[len(TIMER_PREFIX) : len(TIMER_PREFIX) + 14])


def _is_current(timer: tuple[float, int, LiveTask | Home]) -> bool:
    at_ms, _, item = timer
    if isinstance(item, Home):
        return item.timer_ms == at_ms
    return item.phase is not None and at_ms in (item.due_ms, item.expires_ms)
