"""One pool in one dispatcher: which ready task gets which slot, and what demand the instances are told of. Pure.

A task is claimed only for a slot that an instance has reported as free or has allotted. The report can be out of date,
and the instance then declines. While tasks remain that no slot is left for, the pool announces its demand to each
instance that could run them. ../executor/slots.py decides who gets the next slot.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P6 as BACKGROUND
from coordinator.api.v1.dispatch_pb2 import AttemptResult, PoolDemand, PoolOffer
from coordinator.api.v1.task_pb2 import Task
from coordinator.common.model.errors import QueueFull, WouldMissDeadline
from coordinator.features.tasks.balancing.pool import PoolBalancer, RouteRequest
from coordinator.features.tasks.model import CLASSES, RETRIED_OUTCOMES
from worker_agent.tasks.dispatcher import deadlines
from worker_agent.tasks.dispatcher.instances import AttachedInstance, Claim, Offer
from worker_agent.tasks.dispatcher.load import VERSION_CHARS_MAX, LoadMeter
from worker_agent.tasks.dispatcher.obstacles import Obstacles, ended_attempts
from worker_agent.tasks.dispatcher.queues import Lane, Phase, QueueEntry, ReadyQueues, RunTiming
from worker_agent.tasks.dispatcher.throttles import FlowGates

if TYPE_CHECKING:
    from worker_agent.tasks.dispatcher.machine import Dispatcher

RECHECK_S = 0.5
"""How soon to look again at tasks that cannot start. It also renews the demand."""
CLAIMS_PER_TICK = 500
BACKGROUND_BURST_S = 0.1
ROOM_FACTOR = 9
"""A user may hold this many times the free space left in a queue or buffer. One user alone can thus fill 90 %."""
SHARED_S = 600.0
"""A pool counts as shared by several users for this long after another user's submission."""


class Pool:
    """The tasks of one pool that are in this worker's memory, and the instances that serve it."""

    def __init__(self, name: str, dispatcher: Dispatcher) -> None:
        self.name = name
        self.settings = dispatcher.settings.pool(name)
        self.dispatcher = dispatcher
        self.offers: dict[str, Offer] = {}
        self.claims: dict[Claim, None] = {}
        self.ready = ReadyQueues(dispatcher.user_weight)
        self.forecast = deadlines.Forecast()
        self.gates = FlowGates()
        self.obstacles = Obstacles()
        self.balancer = PoolBalancer(dispatcher.rng, self.settings)
        self.meter = LoadMeter(self, dispatcher.clock.monotonic())
        self.counts = Counter[tuple[int, str, Phase | None]]()
        """The number of tasks, by class, stage and phase."""
        self.queue_sizes = Counter[str]()
        self.wake_at_s = math.inf
        """When `fill` is due if nothing happens."""
        self._clock = dispatcher.clock
        self._user_sizes = Counter[tuple[str, str]]()
        """The number of tasks by (queue, user). The key ("", user) counts the user's running tasks."""
        self._background_at_s = -math.inf
        self._submitters = [("", -math.inf)] * 2
        """The last two users who submitted, and when."""
        self._has_demand = False

    # Tasks

    def move(self, entry: QueueEntry, phase: Phase | None) -> None:
        """Change a task's phase. None stands for a task that is not in memory."""
        old = entry.phase
        if old is Phase.READY:
            self.ready.remove(entry)
        self.counts[entry.priority, entry.stage, old] -= 1
        self.counts[entry.priority, entry.stage, phase] += 1
        if entry.stage:
            self.dispatcher.count_item(entry, phase)
        elif (runnable := (phase is Phase.READY) - (old is Phase.READY)) and not entry.memory_mb:
            self.forecast.count(entry, runnable)
        if change := (phase is not None) - (old is not None):
            self.count_queued(entry.queue, entry.user, change)
        if change := (phase is Phase.RUNNING) - (old is Phase.RUNNING):
            add_count(self._user_sizes, ("", entry.user), change)
            if entry.is_in_outage and change > 0 and not entry.memory_mb:
                self.obstacles.retrying.add(entry)
            else:
                self.obstacles.retrying.discard(entry)
        entry.phase = phase
        if phase is Phase.READY:
            self.ready.add(entry)
        elif phase is None and entry.has_run:
            self.obstacles.remove(entry)
        self.dispatcher.changed_pools.add(self)

    def count_queued(self, queue: str, user: str, change: int) -> None:
        """Change the number of tasks that count towards a queue's size limit, in total and for the user."""
        self.queue_sizes[queue] += change
        add_count(self._user_sizes, (queue, user), change)

    def release(self, entry: QueueEntry) -> None:
        """Queue a task that needs only a slot."""
        self.move(entry, Phase.THROTTLED if self.gates.park(entry) else Phase.READY)

    def track(self, entry: QueueEntry, task: Task) -> None:
        """Update `obstacles` for a task that has run before. Resume a paused task on any untried app version."""
        self.obstacles.update(entry, task)
        if task.pauses:
            tried = {each.app_version for each in ended_attempts(task)[-task.pauses :]}
            if untried := self._versions_for(entry) - tried:
                entry.owner.resume(entry, min(untried))

    def on_progress(self, entry: QueueEntry) -> None:
        """Clear a running task's outage or pause, because it has finished a step or committed."""
        self.obstacles.remove(entry)
        if entry.is_in_outage:
            entry.is_in_outage = False
            self.obstacles.note_recovery(entry.name, self._clock.wall_ms())
            self.dispatcher.changed_pools.add(self)

    def admit(self, entry: QueueEntry, buffer: int, line_wait_s: float | None) -> None:
        """Raise QueueFull unless there is room for a new task.

        Args:
            buffer: The buffer size of the task's pipeline stage, or 0 to skip that check.
            line_wait_s: Its predicted wait for its user's earlier tasks, or None if its deadline is not checked.
        """
        dispatcher, queue, user = self.dispatcher, entry.queue, entry.user
        own, others = self.queue_sizes[queue], dispatcher.others[f"queue {self.name} {queue}"]
        if refusal := _lack_of_room(self.settings.waiting_max, own, others, self._user_sizes[queue, user]):
            problem = f"queue {queue} of pool {self.name} is full{refusal[0]} tasks); try again later or add instances"
            raise QueueFull(problem, is_user_limit=refusal[1])
        if buffer and (refusal := _lack_of_room(buffer, *dispatcher.buffer_use(entry))):
            problem = f"the buffer of pipeline stage {entry.name} is full{refusal[0]} items); try again later"
            raise QueueFull(problem, is_user_limit=refusal[1])
        if line_wait_s is not None:
            self._check_deadline(entry, line_wait_s)

    def on_submitted(self, entry: QueueEntry) -> None:
        """Count a task that has been accepted."""
        self._submitters = [
            self._submitters[self._submitters[1][0] != entry.user],
            (entry.user, self._clock.monotonic()),
        ]
        self.meter.on_submitted(entry)

    def _check_deadline(self, entry: QueueEntry, line_wait_s: float) -> None:
        now_s, left_s = self._clock.monotonic(), (entry.expires_ms - self._clock.wall_ms()) / 1000
        slot_wait_s = 0.0
        if not entry.continues and (usable := self._usable_for(entry)):
            names = frozenset.intersection(*{each.names for each in usable})
            weight = self.dispatcher.user_weight(entry.user)
            # The instances divide their slots among the dispatchers in proportion to the users who wait.
            own = weight + sum(lane.weight for lane in self.ready.lanes.values() if lane.priority <= entry.priority)
            others = sum(self.dispatcher.others[f"users {self.name} {each}"] for each in range(entry.priority + 1))
            slots = sum(each.status.slots for each in usable) * own / (own + others)
            slot_wait_s = self.forecast.queue_wait_s(entry, names, slots, _free_slots(usable), weight, now_s)
        wait_s = slot_wait_s + line_wait_s
        if wait_s and (1 + deadlines.MARGIN) * wait_s + (run_s := self.forecast.needed_s(entry, now_s)) > left_s:
            if 2 * slot_wait_s > wait_s:  # The autoscaler and alerts must see what is turned away for lack of slots.
                self.meter.observe("request_rate", entry, 1)
                self.meter.observe("sla_percent", entry, 0)
            raise WouldMissDeadline(
                f"task {entry.name} would probably miss its deadline of {left_s:.3g} s: it would wait about "
                f"{wait_s:.3g} s in pool {self.name} and run for {run_s:.3g} s; "
                "try again later, allow more time or add instances"
            )

    # Attempts

    def before_end(self, claim: Claim, result: AttemptResult) -> None:
        """Update the metrics, balancer and forecast with an attempt's result. Call it before the task is updated."""
        entry, task, now_s, now_ms = claim.entry, claim.task, self._clock.monotonic(), self._clock.wall_ms()
        started_ms = task.attempts[-1].started_unix_ms
        duration_ms = max(0, now_ms - started_ms)
        succeeded = result.outcome == task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
        # A timeout at the caller's deadline may be due to queueing, so it does not count against the instance.
        is_late = (
            result.outcome == task_pb2.ATTEMPT_OUTCOME_TIMED_OUT
            and entry.has_deadline
            and entry.expires_ms < started_ms + 1000 * task.timeout_s
        )
        if entry.memory_mb:  # How long a resident stays awake says nothing about its instance or its pool.
            return
        self.meter.on_end(claim, result, duration_ms, now_ms)
        has_failed = result.outcome in RETRIED_OUTCOMES
        entry.avoid, entry.version = claim.instance.id if has_failed else "", ""
        if succeeded:
            self.obstacles.note_recovery(entry.name, now_ms)
        # A silent instance is excluded while it is silent. A loss may also be due to this worker's own stall.
        is_lost = result.outcome == task_pb2.ATTEMPT_OUTCOME_LOST
        if succeeded or (has_failed and not (is_lost or is_late or result.is_child_late)):
            self.balancer.record(claim.instance.id, duration_ms, succeeded, now_s, entry.user)
        if (run := entry.run) is None:  # An adopted attempt's time includes the failover.
            return
        run.slot_ms += (busy_ms := duration_ms - claim.idle_ms(now_ms))
        if entry.continues and entry.continues is not run:
            entry.continues.slot_ms += busy_ms
        if result.outcome == task_pb2.ATTEMPT_OUTCOME_SUSPENDED and entry.has_deadline:
            entry.continues = deadlines.continue_run(entry)
            return
        entry.run = entry.continues = None
        if succeeded or is_late:
            # Without a deadline, count only busy time: the task's children may have queued behind the whole backlog.
            duration_ms = max(0, now_ms - run.started_ms) if entry.has_deadline else busy_ms
            self.forecast.record(entry, run.slot_ms / 1000, duration_ms / 1000, now_s, was_stopped=is_late)

    def after_end(self, claim: Claim, result: AttemptResult) -> None:
        """Apply an attempt's throttle, once its task has been queued again or has ended."""
        entry = claim.entry
        if not result.throttle:
            if successor := self.gates.release_successor(entry):
                self.move(successor, Phase.READY)
        elif result.throttle == dispatch_pb2.THROTTLE_SCOPE_USER:
            self.gates.close(entry, self._clock.wall_ms(), result.retry_after_s)
        elif entry.phase is Phase.READY and entry.pool == self.name:
            self.ready.move_to_front(entry)

    # Instances

    def set_offer(self, instance: AttachedInstance, sent: PoolOffer) -> None:
        """Store an instance's offer. If it starts serving an app version, resume tasks paused under other versions."""
        # Copy the status, because a reference to it would keep the whole received frame in memory.
        status = dispatch_pb2.InstanceStatus.FromString(sent.status.SerializeToString())
        offer = self.offers.setdefault(instance.id, Offer(instance, frozenset(), status))
        served = self._served_version(offer)
        offer.names, offer.status = frozenset(sent.task_names), status
        self.balancer.update(instance.id, status, self._clock.monotonic())
        if (version := self._served_version(offer)) and version != served:
            for entry, pause in self.obstacles.paused.items():
                if pause.version != version and _offers(offer, entry):
                    entry.owner.resume(entry, version)
        self.dispatcher.changed_pools.add(self)

    def remove_offer(self, instance_id: str) -> None:
        """Forget an instance that has disconnected."""
        if self.offers.pop(instance_id, None):
            self.balancer.remove(instance_id)
            self.dispatcher.changed_pools.add(self)

    def excluded_reason(self, offer: Offer) -> str:
        """Return why an instance gets no tasks, or ""."""
        if offer.instance.is_silent:
            return "not answering"
        return self.balancer.excluded_reason(offer.instance.id, self._clock.monotonic())

    def usable_offers(self) -> list[Offer]:
        """Return the instances that can receive tasks."""
        return [each for each in self.offers.values() if not self.excluded_reason(each)]

    def _usable_for(self, entry: QueueEntry) -> list[Offer]:
        return [each for each in self.usable_offers() if self._may_run(each, entry)]

    def _served_version(self, offer: Offer) -> str:
        """Return the version of an instance's app, or "" if it takes no tasks."""
        return (
            offer.status.app_version[:VERSION_CHARS_MAX]
            if offer.status.slots and not self.excluded_reason(offer)
            else ""
        )

    def _versions_for(self, entry: QueueEntry) -> set[str]:
        return {self._served_version(each) for each in self.offers.values() if _offers(each, entry)} - {""}

    def _may_run(self, offer: Offer, entry: QueueEntry) -> bool:
        if entry.version and entry.version != self._served_version(offer):
            return _offers(offer, entry) and entry.version not in self._versions_for(entry)
        return _offers(offer, entry)

    # Dispatch

    def fill(self) -> None:
        """Claim tasks for the free slots, and announce the demand that remains."""
        now_s, now_ms = self._clock.monotonic(), self._clock.wall_ms()
        for entry in self.gates.release_due(now_ms):
            self.move(entry, Phase.READY)
        self.wake_at_s = math.inf
        if self.ready.lanes or self._has_demand or self.settings.reserved_slots:
            usable = self.usable_offers()
            self._divide_reserve(usable)
            self._claim_slots([each for each in usable if each.free_slots(is_urgent=True) > 0], now_s, now_ms)
            self._announce(usable, now_s, now_ms)
        wakes_s = [self.wake_at_s, now_s + (self.gates.next_timer_ms - now_ms) / 1000]
        if self.ready.lanes or self._has_demand:
            wakes_s += [each for each in (now_s + RECHECK_S, self._background_at_s) if each > now_s]
        self.wake_at_s = min(wakes_s)

    def _claim_slots(self, free: list[Offer], now_s: float, now_ms: int) -> None:
        ready = self.ready
        skipped: set[Lane] = set()
        for _ in range(CLAIMS_PER_TICK):
            if not free or not (lanes := [lane for lane in ready.lanes.values() if lane not in skipped]):
                return
            lane = min(lanes, key=Lane.rank) if len(lanes) > 1 else lanes[0]
            entry = self._head(lane)
            if entry.next_stage and self.dispatcher.is_user_backed_up(entry):
                self.gates.close(entry, now_ms, RECHECK_S)
            if entry.owner.is_stalled:
                entry.owner.park(entry)
            elif self.gates.park(entry):
                self.move(entry, Phase.THROTTLED)
            elif self.hold_reason(entry):
                skipped.add(lane)
            elif entry.expires_ms <= now_ms:
                entry.owner.expire(entry)
            elif entry.has_deadline and self._is_too_late(entry, lane):
                left_s = (entry.expires_ms - now_ms) / 1000
                entry.owner.expire(
                    entry, f"it was not started, because only {left_s:.3g} s were left until its deadline"
                )
            elif offer := self._pick(entry, free, now_s):
                ready.record_claim(lane, now_ms)
                self._claim(entry, offer, now_s, now_ms)
                if offer.free_slots(is_urgent=True) <= 0:
                    free.remove(offer)
            else:
                skipped.add(lane)
        self.wake_at_s = now_s

    def _head(self, lane: Lane) -> QueueEntry:
        if len(lane.users) > 1 and self._has_full_share(lane.head.user):
            self.ready.skip_user(lane)
        return lane.head

    def _pick(self, entry: QueueEntry, free: list[Offer], now_s: float) -> Offer | None:
        is_urgent = entry.priority == P0
        allowed = [each for each in free if self._may_run(each, entry) and each.free_slots(is_urgent) > 0]
        if is_urgent:
            allowed = [each for each in allowed if each.status.is_dedicated] or allowed
        if entry.memory_mb:
            return _roomiest(allowed, entry.memory_mb)
        if not allowed:
            return None
        primary = self.dispatcher.worker_id if entry.user else ""
        request = RouteRequest(entry.user or entry.id, entry.priority - P0, entry.avoid, primary)
        running = {each.instance.id: each.load.busy + each.on_their_way for each in allowed}
        chosen = self.balancer.pick(self.settings.balancer or CLASSES[entry.priority].balancer, running, request, now_s)
        return self.offers[chosen] if chosen else None

    def _claim(self, entry: QueueEntry, offer: Offer, now_s: float, now_ms: int) -> None:
        if entry.priority == BACKGROUND:
            self._background_at_s = max(self._background_at_s, now_s - BACKGROUND_BURST_S) + self._background_interval_s
        entry.run = entry.run or RunTiming(now_ms)
        entry.owner.start(entry, offer)

    def _is_too_late(self, entry: QueueEntry, lane: Lane) -> bool:
        """Return whether to expire a new task that would miss its deadline, because another task can run instead."""
        if entry.has_run or not self.forecast.is_too_late(entry, self._clock.monotonic(), self._clock.wall_ms()):
            return False
        return entry.owner.has_followers_in_line(entry) or lane.size > _free_slots(self._usable_for(entry)) > 0

    def _announce(self, usable: list[Offer], now_s: float, now_ms: int) -> None:
        lanes = [lane for lane in self.ready.lanes.values() if not self.hold_reason(self._head(lane))]
        self._has_demand = False
        for offer in self.offers.values():
            old, new = offer.demand, PoolDemand(pool=self.name, reserved_slots=offer.reserved_slots)
            if waiting := [lane for lane in lanes if self._may_run(offer, lane.head)] if offer in usable else []:
                new.priority = min(lane.priority for lane in waiting)
                urgent = [lane for lane in waiting if lane.priority == new.priority]
                # Two digits are enough for the instance's weighted random choice, and avoid a new announcement for
                # every task of a long backlog.
                new.users = float(f"{sum(lane.weight for lane in urgent):.2g}")
                new.tasks = min(sum(lane.size for lane in urgent) + len(offer.unsent), offer.status.slots)
                new.is_overdue = any(lane.is_overdue(now_ms) for lane in waiting)
            # Unsent assignments may be using allotted slots, which the instance would take back if the demand became
            # less urgent. So keep the old priority for them.
            if old.priority and offer.unsent and not 0 < new.priority <= old.priority:
                if count := sum(not new.priority or each.entry.priority <= old.priority for each in offer.unsent):
                    new.priority, new.users, new.tasks = old.priority, old.users, min(old.tasks, count)
            if new != old or (new.priority and now_s >= offer.announced_s + RECHECK_S):
                offer.demand, offer.announced_s = new, now_s
                offer.instance.announce(new)
            self._has_demand |= bool(new.priority)

    def _divide_reserve(self, usable: list[Offer]) -> None:
        """Spread `reserved_slots` over the instances, in the same way as every other dispatcher does."""
        if not self.settings.reserved_slots:
            return
        ordered = sorted(usable, key=lambda each: (not each.status.is_dedicated, each.status.slots, each.instance.id))
        ordinary = sum(each.status.slots for each in ordered if not each.status.is_dedicated)
        dedicated = sum(each.status.slots for each in ordered) - ordinary
        left = max(0, min(self.settings.reserved_slots - dedicated, ordinary - 1))
        for index, offer in enumerate(ordered):
            share = 0 if offer.status.is_dedicated else left // (len(ordered) - index)
            offer.reserved_slots = min(share, offer.status.slots)
            left -= offer.reserved_slots

    # Limits

    def hold_reason(self, entry: QueueEntry) -> str:
        """Return why a ready task may not take a free slot, or ""."""
        if entry.is_in_outage and self._has_enough_retries():
            return "half of the slots are already trying a provider again"
        if entry.next_stage and self.dispatcher.is_backed_up(entry):
            return "back pressure: the buffer of the next stage is full"
        if entry.priority == BACKGROUND and self._background_at_s > self._clock.monotonic():
            return f"the background queue is limited to {self.settings.background_per_s:g} tasks per second"
        return "the remaining slots are kept for other users" if self._has_full_share(entry.user) else ""

    def _has_enough_retries(self) -> bool:
        """Return whether the retries of tasks in an outage hold half of the slots. The rest is kept for other tasks."""
        if not self.obstacles.retrying:  # Calls that wait in place must not shut out the retries of another provider.
            return False
        slots = sum(each.status.slots for each in self.usable_offers())
        return self.slots_in_outage() + self.dispatcher.others[f"retries {self.name}"] >= slots // 2

    def slots_in_outage(self) -> int:
        """Return how many running tasks try a provider again, in a new attempt or from inside a step."""
        in_place = {claim.entry for claim in self.claims if claim.report.provider_fault}
        return len(self.obstacles.retrying | in_place)

    def _has_full_share(self, user: str) -> bool:
        """Return whether a user already holds 90 % of the slots of a pool that others use too.

        Tasks are not preempted, so one user's long tasks could otherwise shut everyone else out.
        """
        if (running := self._user_sizes["", user]) < ROOM_FACTOR or not user:
            return False
        usable, now_s = self.usable_offers(), self._clock.monotonic()
        is_shared = any(name != user and now_s < at_s + SHARED_S for name, at_s in self._submitters)
        if not is_shared and not any(each.load.is_shared for each in usable):
            return False
        slots = sum(each.status.slots for each in usable)
        kept = slots // (ROOM_FACTOR + 1)
        if not kept or running < slots - kept:
            return False
        idle = sum(claim.entry.user == user for claim in self.claims if claim.report.idle_since_unix_ms)
        return running - idle >= slots - kept

    @property
    def _background_interval_s(self) -> float:
        return (1 + self.dispatcher.others[f"background {self.name}"]) / self.settings.background_per_s

    def is_rate_limited(self, lane: Lane, now_s: float) -> bool:
        """Return whether a lane waits for a provider or a rate limit, so that more instances would not help."""
        if lane.is_in_outage:
            return any(each.status.slots for each in self.usable_offers())
        # The rate limit lifts for a moment before each claim, so allow a margin. If a lane waits for slots instead,
        # `_background_at_s` falls a whole burst behind the clock.
        margin_s = max(0.0, BACKGROUND_BURST_S / 2 - self._background_interval_s)
        return lane.priority == BACKGROUND and self._background_at_s > now_s - margin_s

    def usage(self) -> Counter[str]:
        """Return this pool's part of `Dispatcher.usage`."""
        usage = Counter({f"queue {self.name} {queue}": size for queue, size in self.queue_sizes.items()})
        failures = self.balancer.failures(self._clock.monotonic())
        usage.update({f"failures {self.name} {name}": count for name, count in failures.items()})
        usage[f"retries {self.name}"] = self.slots_in_outage()
        for lane in self.ready.lanes.values():
            usage[f"users {self.name} {lane.priority}"] += round(lane.weight)
            usage[f"background {self.name}"] |= lane.priority == BACKGROUND
        return usage

    def waiting_reason(self, entry: QueueEntry) -> str:
        """Explain why a ready task has not started."""
        if reason := self.hold_reason(entry):
            return reason
        reasons = {
            name: self.excluded_reason(each) or _unfit_reason(each, entry)
            for name, each in self.offers.items()
            if entry.name in each.names and entry.instance_id in ("", name)
        }
        if not reasons and entry.instance_id:
            return f"its resident runs on {entry.instance_id}, which does not offer {entry.name} in pool {self.name}"
        if not reasons:
            advice = "start a worker with --app, unless the pool is autoscaled"
            return f"no instance in pool {self.name} offers {entry.name}; {advice}"
        if all(reasons.values()):
            return "no instance can take it: " + "; ".join(f"{name}: {why}" for name, why in list(reasons.items())[:5])
        if entry.priority != P0 and self.settings.reserved_slots and _free_slots(self._usable_for(entry)):
            return "the remaining slots are reserved for P0"
        queued = sum(lane.size for lane in self.ready.lanes.values() if lane.priority <= entry.priority) - 1
        return (
            f"no free slot in pool {self.name}; other tasks queued at this priority or higher on its worker: {queued}"
        )


def add_count(counts: Counter[tuple[str, str]], key: tuple[str, str], change: int) -> None:
    """Change a count, and forget it at zero, because users are unlimited in number."""
    if count := counts[key] + change:
        counts[key] = count
    else:
        counts.pop(key, None)


def _offers(offer: Offer, entry: QueueEntry) -> bool:
    return entry.name in offer.names and not _unfit_reason(offer, entry)


def _unfit_reason(offer: Offer, entry: QueueEntry) -> str:
    if entry.priority != P0 and offer.status.is_dedicated:
        return "dedicated to P0"
    if entry.instance_id and entry.instance_id != offer.instance.id:
        return "not where its resident runs"
    if entry.memory_mb and entry.memory_mb > offer.status.resident_room_mb:
        return f"it needs {entry.memory_mb} MiB, and sandbox.residents_bytes_max leaves {offer.status.resident_room_mb}"
    return ""


def _roomiest(offers: list[Offer], memory_mb: int) -> Offer | None:
    """Choose an instance for a resident, if possible one that need not put another to sleep."""
    free_mb = {}
    for offer in offers:
        claims = offer.instance.claims.values()
        unreported_mb = sum(each.entry.memory_mb for each in claims if not each.report.HasField("resident"))
        if offer.status.resident_room_mb - unreported_mb >= memory_mb:
            free_mb[offer] = offer.status.resident_free_mb - unreported_mb, offer.status.resident_room_mb
    return max(free_mb, key=free_mb.__getitem__, default=None)


def _free_slots(offers: Iterable[Offer]) -> int:
    return sum(max(0, each.free_slots(is_urgent=True)) for each in offers)


def _lack_of_room(limit: int, own: int, others: float, users: int) -> tuple[str, bool] | None:
    """Return None if a queue has room, or else part of the error message and whether this user has filled it.

    `own` counts the tasks on this worker, `others` those on other workers, and `users` those of this user. A worker
    without queued tasks always has room for one.
    """
    size = own + round(others)
    if not own or (size < limit and users < ROOM_FACTOR * (limit - size)):
        return None
    # A queue that many users have nearly filled also refuses small users, so blame only one with over half of it.
    return f"{'' if size >= limit else ' for this user'} ({size}", 2 * users > limit > size
