"""One pool in one dispatcher: it moves tasks between phases, and gives the free slots to the ready ones. No I/O.

Invariant: a task is claimed only for a slot that an instance has reported as free or has allotted. The report can be
out of date, and the instance then declines. While tasks remain that no slot is left for, the pool announces its demand
to each instance that could run them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P6 as BACKGROUND
from coordinator.api.v1.dispatch_pb2 import AttemptResult, PoolLoad, PoolOffer
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.fleet.tasks.model import RETRIED_OUTCOMES, Priority
from worker_agent.tasks.dispatcher import demand, usage
from worker_agent.tasks.dispatcher.admission import AdmissionControl
from worker_agent.tasks.dispatcher.context import PoolContext
from worker_agent.tasks.dispatcher.counts import TaskCounts
from worker_agent.tasks.dispatcher.deadlines import Forecast
from worker_agent.tasks.dispatcher.entries import Phase, QueueEntry, RunTiming
from worker_agent.tasks.dispatcher.instances import VERSION_CHARS_MAX, AttachedInstance, Claim
from worker_agent.tasks.dispatcher.limits import SlotLimits
from worker_agent.tasks.dispatcher.load import LoadMeter
from worker_agent.tasks.dispatcher.lookahead import Lookahead
from worker_agent.tasks.dispatcher.obstacles import Obstacles, ended_attempts
from worker_agent.tasks.dispatcher.pacing import StartPacer
from worker_agent.tasks.dispatcher.queue_limits import QueueLimits
from worker_agent.tasks.dispatcher.queues import Lane, ReadyQueues
from worker_agent.tasks.dispatcher.routing import Routing, is_fit
from worker_agent.tasks.dispatcher.surges import SurgeDamper
from worker_agent.tasks.dispatcher.symptoms import FailureStreaks
from worker_agent.tasks.dispatcher.throttles import FlowGates
from worker_agent.tasks.dispatcher.waiting_turns import Ticket

RECHECK_S = demand.RENEW_S
"""How soon to look again at tasks that cannot start."""
SKIPPED_RETRIES_MAX = 16
"""How many retries one call of `fill` skips while they wait for a better instance. It bounds the call's time."""
FAILURES_KEPT = 8
"""How many of its failed attempts a task remembers for routing."""
CLAIMS_PER_TICK = 500
"""The maximum number of tasks that one call of `fill` tries to start.

It bounds how long `fill` blocks the event loop, which also serves heartbeats and replication.
"""


class Pool:
    """The tasks of one pool that are in this worker's memory, and the instances that serve it.

    Other modules may read its fields, and change them only through its methods.
    """

    def __init__(self, name: str, settings: PoolSettings, context: PoolContext) -> None:
        self.name = name
        self.settings = settings
        self.context = context
        self.needs_fill = False
        """Whether `fill` must run. See `request_fill`."""
        self.wake_at_s = math.inf
        """The monotonic time at which `fill` must run even if nothing changes."""
        self.claims: dict[Claim, None] = {}
        """The running attempts, as an ordered set."""
        self.counts = TaskCounts()
        self.ready = ReadyQueues(context.user_weight)
        self.routing = Routing(settings, context)
        self.forecast = Forecast()
        self.obstacles = Obstacles()
        self.meter = LoadMeter(context.observer, context.clock.monotonic())
        self.streaks = FailureStreaks(context.releases)
        self.limits = SlotLimits(
            name,
            settings,
            context,
            routing=self.routing,
            counts=self.counts,
            obstacles=self.obstacles,
            claims=self.claims,
        )
        self.pacer = StartPacer(
            name,
            context,
            routing=self.routing,
            damper=SurgeDamper(context.clock, self.claims),
            count_running=self._count_running,
            on_credit=self.request_fill,
        )
        self.admission = AdmissionControl(
            context, pacer=self.pacer, ready=self.ready, limits=self.limits, meter=self.meter
        )
        self.queue_limits = QueueLimits(
            name,
            settings,
            context,
            counts=self.counts,
            ready=self.ready,
            routing=self.routing,
            may_start=self.admission.may_start,
            forecast=self.forecast,
            meter=self.meter,
        )
        self.lookahead = Lookahead(ready=self.ready, routing=self.routing, limits=self.limits)
        self._gates = FlowGates()
        self._clock = context.clock
        self._announcer = demand.Announcer(name, self.routing, reserved_slots=settings.reserved_slots)

    # Tasks

    def request_admission(self, entry: QueueEntry) -> Ticket | None:
        """Return a new turn's ticket, either admitted or waiting, or None if admission control does not apply.

        Pass every ticket to `end_admission` later.
        """
        self.needs_fill = True
        return self.admission.enter(entry)

    def end_admission(self, ticket: Ticket) -> None:
        """Give back a turn's ticket, because the turn has been stored or refused, or its caller has gone."""
        self.needs_fill = True
        self.admission.leave(ticket)

    def on_submitted(self, entry: QueueEntry) -> None:
        """Count a task that has been accepted."""
        self.meter.on_submitted(entry)

    def release(self, entry: QueueEntry) -> None:
        """Make a runnable task READY, or THROTTLED if similar tasks of its user are being held back."""
        self.move(entry, Phase.THROTTLED if self._gates.park(entry) else Phase.READY)

    def move(self, entry: QueueEntry, phase: Phase | None) -> None:
        """Change a task's phase. None stands for a task that is not in memory."""
        old = entry.phase
        self.counts.on_move(entry, phase)
        if entry.stage:
            self.context.pipelines.on_move(entry, phase)
        # An item waits for its buffer and a resident for memory, so neither predicts the wait for a slot.
        is_backlog = not entry.stage and not entry.is_resident

        if old is Phase.READY:
            self.ready.remove(entry)
            if is_backlog:
                self.forecast.count(entry, -1)
        elif old is Phase.RUNNING and phase is not Phase.RUNNING:
            self.obstacles.retrying.discard(entry)

        entry.phase = phase
        if phase is Phase.READY:
            self.ready.add(entry)
            if is_backlog:
                self.forecast.count(entry, 1)
        elif phase is Phase.RUNNING and entry.is_in_outage and not entry.is_resident:
            self.obstacles.retrying.add(entry)
        elif phase is None and entry.has_run:
            self.obstacles.remove(entry)
        self.needs_fill = True

    def promote(self, entry: QueueEntry, priority: Priority) -> None:
        """Dispatch a READY or SERIAL task in a more urgent class.

        The stored task keeps its class, and still counts towards the size limit of its original queue.
        """
        phase = entry.phase
        self.move(entry, Phase.SERIAL)  # It leaves the lane of its old class.
        self.counts.on_promoted(entry, priority)
        entry.priority = priority
        self.move(entry, phase)

    def track(self, entry: QueueEntry, task: Task) -> None:
        """Update `obstacles` for a task that has run before. Resume a paused task on any untried app version."""
        self.obstacles.update(entry, task)
        if task.pauses:
            tried = {attempt.app_version for attempt in ended_attempts(task)[-task.pauses :]}
            untried = self.routing.versions_for(entry) - tried
            if untried:
                entry.owner.resume(entry, min(untried))

    # Attempts

    def add_claim(self, claim: Claim) -> None:
        """Count an attempt that has got a slot."""
        self.claims[claim] = None

    def remove_claim(self, claim: Claim) -> None:
        """Forget an attempt that has ended."""
        del self.claims[claim]

    def set_idle(self, entry: QueueEntry, *, is_idle: bool) -> None:
        """Record that a running task has begun or stopped to wait without using its slot."""
        self.counts.set_idle(entry, is_idle)
        self.needs_fill = True

    def on_started(self, claim: Claim) -> None:
        """Record that a task's handler has started for the first time."""
        self.meter.on_started(claim, self._clock.wall_ms())

    def on_first_output(self, claim: Claim) -> None:
        """Record an attempt's first output."""
        self.meter.on_first_output(claim, self._clock.wall_ms())

    def on_progress(self, entry: QueueEntry) -> None:
        """Clear a running task's outage or pause, because it has finished a step or committed."""
        self.obstacles.remove(entry)
        if entry.is_in_outage:
            entry.is_in_outage = False
            self.obstacles.note_recovery(entry.name, self._clock.wall_ms())
            self.needs_fill = True  # Another task in the outage may now try.

    def before_end(self, claim: Claim, result: AttemptResult) -> None:
        """Update the metrics, balancer and forecast with an attempt's result. Call it before the task is updated."""
        entry = claim.entry
        has_failed = result.outcome in RETRIED_OUTCOMES
        entry.failed_on = (*entry.failed_on, claim.instance.id)[-FAILURES_KEPT:] if has_failed else ()
        if entry.is_resident or claim.task.is_listener:  # How long these run says nothing about an instance or a pool.
            return
        now_s = self._clock.monotonic()
        now_ms = self._clock.wall_ms()
        started_ms = claim.task.attempts[-1].started_unix_ms
        duration_ms = max(0, now_ms - started_ms)
        busy_ms = duration_ms - claim.idle_ms(now_ms)
        has_succeeded = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
        was_stopped_at_deadline = (
            result.outcome == task_pb2.ATTEMPT_OUTCOME_TIMED_OUT
            and entry.has_deadline
            and entry.expires_ms < started_ms + 1000 * claim.task.timeout_s
        )

        self.meter.on_end(claim, result, duration_ms=duration_ms, now_ms=now_ms)
        self.lookahead.on_end(duration_ms=duration_ms, now_s=now_s)
        entry.version = ""
        if has_succeeded:
            self.obstacles.note_recovery(entry.name, now_ms)

        # A missed deadline may be due to queueing, and a loss to this worker's own stall. If the instance is silent
        # instead, it is excluded for as long as that lasts.
        is_excused = was_stopped_at_deadline or result.is_child_late or result.outcome == task_pb2.ATTEMPT_OUTCOME_LOST
        if has_succeeded or (has_failed and not is_excused):
            # The length of a streamed reply depends on the question, and not on the instance.
            response_ms = busy_ms if claim.first_output_ms is None else claim.first_output_ms
            self._tell_balancer(claim, response_ms, has_succeeded=has_succeeded, now_s=now_s)
        self.forecast.on_attempt_end(
            entry,
            result.outcome,
            busy_ms=busy_ms,
            was_stopped=was_stopped_at_deadline,
            now_s=now_s,
            now_ms=now_ms,
        )

    def _tell_balancer(self, claim: Claim, response_ms: float, *, has_succeeded: bool, now_s: float) -> None:
        entry = claim.entry
        balancer = self.routing.balancer
        is_counted = balancer.record(claim.instance.id, response_ms, has_succeeded, now_s=now_s, user=entry.user)
        if has_succeeded:
            for instance_id in entry.excused_on:
                balancer.confirm_failure(instance_id, now_s)
            entry.excused_on = ()
        elif not is_counted and claim.instance.id not in entry.excused_on:
            entry.excused_on += (claim.instance.id,)

    def after_end(self, claim: Claim, result: AttemptResult) -> None:
        """Count a final result and apply a throttle, once the attempt's task has been queued again or has ended."""
        entry = claim.entry
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED:
            self.streaks.on_success(entry.name, self._clock.wall_ms())
        elif claim.task.state == task_pb2.TASK_STATE_FAILED and claim.instance.id in self.routing.offers:
            status = self.routing.offers[claim.instance.id].status
            self.streaks.on_final_failure(
                claim, result, instance=status, now_s=self._clock.monotonic(), now_ms=self._clock.wall_ms()
            )
        if not result.throttle:
            successor = self._gates.release_successor(entry)
            if successor:
                self.move(successor, Phase.READY)
        elif result.throttle == dispatch_pb2.THROTTLE_SCOPE_USER:
            self._gates.close(entry, self._clock.wall_ms(), result.retry_after_s)
        elif entry.phase is Phase.READY and entry.pool == self.name:
            # Only that instance was full, so the task keeps its turn.
            self.ready.move_to_front(entry)

    def throttled_with(self, entry: QueueEntry) -> Iterator[QueueEntry]:
        """Yield the tasks that wait for the same quota as a throttled one, without being tried themselves."""
        return self._gates.parked_with(entry)

    # Instances

    def set_offer(self, instance: AttachedInstance, sent: PoolOffer) -> None:
        """Store an instance's handlers and status. If its app has changed or reloaded, retry the paused tasks on it."""
        old = self.routing.offers.get(instance.id)
        # A reload may restore a library, a data file or a variable, none of which is part of the version.
        has_reloaded = old is not None and sent.status.reloads > old.status.reloads
        new_version = self.routing.set_offer(instance, sent)
        if new_version or has_reloaded:
            offer = self.routing.offers[instance.id]
            version = offer.status.app_version[:VERSION_CHARS_MAX]
            for entry, pause in self.obstacles.paused.items():
                if (has_reloaded or pause.version != version) and is_fit(offer, entry):
                    entry.owner.resume(entry, version)
        self.needs_fill = True

    def set_load(self, instance_id: str, load: PoolLoad) -> None:
        """Store the slot counts that an instance has reported. `set_offer` must have been called for it."""
        offer = self.routing.offers[instance_id]
        offer.load.CopyFrom(load)
        offer.note_change()
        if load.free or offer.status.unpaced_slots:  # Otherwise it lets no task start, and no turn be admitted.
            self.needs_fill = True

    def remove_offer(self, instance_id: str) -> None:
        """Forget an instance that has disconnected."""
        if instance_id in self.routing.offers:
            self.routing.remove_offer(instance_id)
            self.needs_fill = True

    def on_instance_round(self, instance_id: str, *, is_background: bool) -> None:
        """Renew the credit of an instance that has answered a request for it."""
        self.pacer.on_instance_round(self.routing.offers[instance_id], is_background=is_background)

    def regroup_instances(self) -> None:
        """Work out again which instances may run which tasks."""
        self.routing.forget_groups()
        self.needs_fill = True

    # Filling slots

    def request_fill(self) -> None:
        """Have `fill` run, after a change that may let a task start or alter the demand for slots."""
        self.needs_fill = True

    def _count_running(self) -> int:
        return len(self.claims) - self.counts.idle

    def fill(self) -> None:
        """Claim tasks for the free slots, admit turns, announce the demand that remains, and set `wake_at_s`."""
        now_s = self._clock.monotonic()
        now_ms = self._clock.wall_ms()
        for entry in self._gates.release_due(now_ms):
            self.move(entry, Phase.READY)

        if self.admission.waiting_count:
            self.admission.check_waits(now_s)
        is_done = True
        if self.ready.lanes:
            is_done = self._claim_slots(now_s, now_ms)
        if self.ready.lanes or self._announcer.has_demand or self.settings.reserved_slots:
            self._announce(now_s, now_ms)
        if self.admission.waiting_count:
            self.admission.admit_turns(now_s, before=self._find_rival_for_slot())

        self.needs_fill = False  # What has changed meanwhile is the result of this call.
        self.wake_at_s = min(now_s + (self._gates.next_timer_ms - now_ms) / 1000, self._announcer.renew_at_s)
        if not is_done:
            self.wake_at_s = min(self.wake_at_s, now_s)
        if self.ready.lanes:
            self.wake_at_s = min(self.wake_at_s, now_s + RECHECK_S)
            if self.limits.background_at_s > now_s:
                self.wake_at_s = min(self.wake_at_s, self.limits.background_at_s)
        if self.ready.lanes or self.admission.waiting_count:
            self.wake_at_s = min(self.wake_at_s, self.pacer.wake_at_s(now_s), self.admission.expires_s)

    def _claim_slots(self, now_s: float, now_ms: int) -> bool:
        """Start tasks in order until no slot or no task is left. Return False if CLAIMS_PER_TICK came first."""
        blocked: set[Lane] = set()
        skipped: set[QueueEntry] = set()
        for _ in range(CLAIMS_PER_TICK):
            lanes = [lane for lane in self.ready.lanes.values() if lane not in blocked]
            if not lanes or not self.routing.routable().count_free_slots():
                return True
            lane = lanes[0] if len(lanes) == 1 else min(lanes, key=Lane.rank)
            entry = lane.head
            if self.admission.waiting_count:
                self.admission.admit_turns(now_s, before=lane)

            # Each branch takes the task out of its lane, lets another user go first, or blocks the lane.
            if self._set_aside(entry, now_ms):
                continue
            if self._is_held_back(entry):
                blocked.add(lane)
                continue
            if self._expire_if_late(entry, lane, now_ms):
                continue
            is_additional = self.limits.is_additional(entry)
            free = self.pacer.select_current(entry, is_additional=is_additional)
            if is_additional and not free.positive and self.has_only_kept_slots(entry):
                if not self._skip_to_first_task(lane):
                    blocked.add(lane)
                continue
            most_urgent = min([each.priority for each in lanes])  # An aged lane takes the slot of a more urgent one.
            offer = self.routing.pick(entry, free, now_s, most_urgent=most_urgent)
            if offer is None:
                # A retry may turn down a free slot that another user's task would take.
                has_declined_slot = entry.failed_on and free.positive
                if has_declined_slot and entry not in skipped and len(skipped) < SKIPPED_RETRIES_MAX:
                    skipped.add(entry)
                    self.ready.skip_user(lane)
                else:
                    blocked.add(lane)
                continue
            self.ready.record_claim(lane, now_ms)
            self.pacer.on_start(entry, offer, now_s)
            if not entry.is_admitted and entry.priority != P0:
                self.forecast.starts_s.append(now_s)
            if entry.priority == BACKGROUND:
                self.limits.on_background_claim(now_s)
            entry.run = entry.run or RunTiming(started_ms=now_ms)
            entry.owner.start(entry, offer.instance.id)
            self.admission.on_start(entry)
        return False

    def has_only_kept_slots(self, entry: QueueEntry) -> bool:
        """Return whether a non-P0 task finds free slots, but all are kept for users who have nothing running."""
        if self.pacer.select_current(entry, is_additional=True).positive:
            return False
        return bool(self.pacer.select_current(entry, is_additional=False).positive)

    def _find_rival_for_slot(self) -> Lane | None:
        """Return the lane of stored tasks that gets the next slot unless another turn is admitted.

        Return None if the pool has a free unreserved slot, or no such lane could start a task.
        """
        lanes = [lane for lane in self.ready.lanes.values() if not lane.key.is_admitted]
        if not lanes or self.routing.usable().count_free_slots(is_urgent=False):
            return None
        return min((lane for lane in lanes if not self._is_held_back(lane.head)), key=Lane.rank, default=None)

    def _is_held_back(self, entry: QueueEntry) -> bool:
        """Return whether a ready task must wait even if a slot is free."""
        return bool(self.limits.hold_reason(entry)) or not self.admission.may_start(entry)

    def _skip_to_first_task(self, lane: Lane) -> bool:
        """Let a lane's next user who has nothing running go first. Return False if it has no such user."""
        if not self.limits.count_first_tasks(lane):
            return False
        while self.limits.is_additional(lane.head):
            self.ready.skip_user(lane)
        return True

    def _set_aside(self, entry: QueueEntry, now_ms: int) -> bool:
        """Take a task out of its lane if its own shard or user holds it up, since the tasks behind it can still run."""
        if entry.next_stage and self.context.pipelines.is_user_backed_up(entry):
            self._gates.close(entry, now_ms, RECHECK_S)
        if entry.owner.is_stalled:
            entry.owner.park(entry)
            return True
        if self._gates.park(entry):
            self.move(entry, Phase.THROTTLED)
            return True
        return False

    def _expire_if_late(self, entry: QueueEntry, lane: Lane, now_ms: int) -> bool:
        """End a task that is out of time, or a new one that would miss its deadline while another can run instead."""
        if entry.expires_ms <= now_ms:
            entry.owner.expire(entry)
            return True
        if not entry.has_deadline or entry.has_run:
            return False
        if not self.forecast.is_too_late(entry, self._clock.monotonic(), self._clock.wall_ms()):
            return False
        # The prediction can be wrong, so it never leaves a slot unused.
        if not entry.owner.has_tasks_behind(entry):
            free_slots = self.routing.usable_for(entry).count_free_slots(is_urgent=entry.priority == P0)
            starts = min(free_slots, self.pacer.count_starts(entry))
            if not 0 < starts < lane.size:
                return False
        left_s = (entry.expires_ms - now_ms) / 1000
        entry.owner.expire(entry, f"it was not started, because only {left_s:.3g} s were left until its deadline")
        return True

    def _announce(self, now_s: float, now_ms: int) -> None:
        lanes = [lane for lane in self.ready.lanes.values() if not self._is_held_back(lane.head)]
        first_tasks = {lane: self.limits.count_first_tasks(lane) for lane in lanes}
        self._announcer.announce(first_tasks, now_s=now_s, now_ms=now_ms)

    # The other dispatchers

    def usage(self) -> Counter[str]:
        """Return this pool's part of `Dispatcher.usage`."""
        used = Counter[str]()
        for queue, size in self.counts.by_queue.items():
            used[usage.queue_size(self.name, queue)] = size
        for instance_id, failures in self.routing.balancer.failures(self._clock.monotonic()).items():
            used[usage.failures(self.name, instance_id)] = failures
        used[usage.slots_in_outage(self.name)] = self.limits.slots_in_outage()
        for lane in self.ready.lanes.values():
            used[usage.waiting_users(self.name, lane.priority)] += round(lane.weight)
            if lane.priority == BACKGROUND:
                used[usage.background_dispatchers(self.name)] = 1
        return used

    def on_others_changed(self) -> None:
        """React to new usage totals of the other dispatchers: pass their failure counts to the balancer, and refill."""
        others = self.context.others
        self.routing.balancer.set_other_failures(
            lambda instance_id: others.use(usage.failures(self.name, instance_id)), self._clock.monotonic()
        )
        self.needs_fill = True
