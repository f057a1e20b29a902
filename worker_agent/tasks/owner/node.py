"""All owners of one worker, their dispatcher, and the streams of the instances. No I/O.

One *tick* is any number of calls followed by `end_tick`. The caller submits the batches, starts `context.jobs`, and
calls `end_tick` again at `wake_at_s`.

An instance loses an attempt in these cases:

- It is known to be dead: another incarnation has connected, or an address that once worked refuses connections.
- It has not mentioned the attempt for `suspect_s`, and the leader suspects it or the task's deadline has passed.
- It has not mentioned the attempt for a whole lease.

Both times are multiplied by `LEASE_MARGIN`. A firewall can make a live instance look dead. A step in flight may then
run twice at the same time, but only the current attempt can commit.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from typing import cast

from coordinator.api.v1.catalog_pb2 import Catalog, TaskDefinition
from coordinator.api.v1.dispatch_pb2 import Confirmation, InstanceFrame, InstanceHello, OwnerMessage
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.common.model.errors import TaskNotFound
from coordinator.fleet.tasks.model import task_hash
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.dispatcher.pool import Pool
from worker_agent.tasks.owner.attempts.awaits import schedule_recheck
from worker_agent.tasks.owner.clock_steps import ClockSteps
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.loops import find_loop
from worker_agent.tasks.owner.machine import Owner, first_timer_ms, owners_with_work
from worker_agent.tasks.owner.requests import Probe, Recheck
from worker_agent.tasks.owner.store.live import OwnerAttempt
from worker_agent.tasks.owner.store.tenant import RowBatch, Shard

CHECK_S = 0.25
"""The interval at which running attempts are checked for expired leases, unsaved output and long waits."""
STALLED_S = 2.0
"""An owner starts no tasks while the write that starts one of its attempts has been pending for this long."""
SUSPECTS_S = 5.0
"""How long the leader's list of suspected workers stays valid without being repeated."""
CLOCK_CHECK_S = 10.0
"""The longest that the node sleeps while a timer is set. It bounds how late the timer fires after a clock jump."""
TIMERS_SLICE_S = 0.01
"""How long the node fires due timers before it pauses."""
TIMERS_PAUSE_S = 0.04
"""The pause after timers have fired for `TIMERS_SLICE_S`. It leaves time for turns when thousands of tasks are due."""
TIMERS_LONG_PAUSE_S = 0.2
"""Replaces `TIMERS_PAUSE_S` while admission control delays turns.

Committing the writes of fired timers takes longer than firing them.
"""


class TaskNode:
    """The state machine of a worker's task handling: its owners, its dispatcher and the connected instances.

    `suspect_s` is the setting session.suspect_s.
    """

    def __init__(self, context: OwnerContext, suspect_s: float) -> None:
        self.context = context
        self.dispatcher = context.dispatcher
        self.owners: list[Owner] = []
        self.owner_of: dict[Shard, Owner] = {}
        """The owner of each shard, for tenants, attempts and jobs, which refer only to their shard."""
        self.wake_at_s = math.inf
        self._clock = context.clock
        self._clock_steps = ClockSteps(context)
        self._suspect_s = suspect_s
        self._suspects: Collection[str] = ()
        self._suspected_at_s = -math.inf
        self._check_at_s = math.inf
        self._timers_paused_until_s = -math.inf
        self._probed: set[AttachedInstance] = set()

    # Owners

    def add(self, owner: Owner) -> None:
        """Register an owner, so that `end_tick` fires its timers and collects its writes. Idempotent."""
        if not self.owners:  # The worker's clock may have been set since the last tick, which is no step.
            self._clock_steps.reset()
        self.owner_of[owner.shard] = owner
        self.owners = list(self.owner_of.values())

    def close(self, owner: Owner) -> None:
        """Discard an owner."""
        del self.owner_of[owner.shard]
        self.owners.remove(owner)
        owner.close()

    def owner_at(self, key_hash: int) -> Owner | None:
        """Return the owner of a key hash, if it is here and has loaded its tasks."""
        for owner in self.owners:
            if owner.first_hash <= key_hash <= owner.last_hash and owner.shard.is_loaded:
                return owner
        return None

    # News from the masters

    def set_catalog(self, catalog: Catalog) -> None:
        """Switch to a new catalog, and move the queued tasks whose pools have changed."""
        old = self.context.catalog.tasks
        for owner in self.owners:
            for task in list(owner.schedules.loop_users):
                if find_loop(self.context.catalog, task) != find_loop(catalog, task):
                    del owner.schedules.loop_users[task]
        self.context.catalog = catalog
        self.dispatcher.set_on_hold(catalog.is_on_hold)
        self.dispatcher.set_releases(dict(catalog.releases))
        self.context.delivery_tasks = {
            each.traits.delivers_thread: name for name, each in catalog.tasks.items() if each.traits.delivers_thread
        }
        for name in catalog.pools:
            self.dispatcher.pool(name)  # This creates it, so that an idle pool has statistics too.
        # Following the catalog looks at every queued task, and most changes only concern the instances.
        if not all(name in old and _needs_same_slots(old[name], each) for name, each in catalog.tasks.items()):
            for owner in self.owners:
                owner.placement.follow_catalog()

    def on_leader(self, others_usage: Mapping[str, float], suspects: Collection[str]) -> None:
        """Apply a lease grant's data: the other dispatchers' usage, and the workers that the leader suspects."""
        self.dispatcher.set_others(others_usage)
        if suspects or self._suspects:
            self._suspects = set(suspects)
            self._suspected_at_s = self._clock.monotonic()
            self._check_at_s = min(self._check_at_s, self._suspected_at_s)

    def on_clock_set_back(self, reached_ms: int) -> None:
        """Note that the leader's clock has shown this time before it was set back."""
        self._clock_steps.note_reached(reached_ms)

    @property
    def has_news_of_leader(self) -> bool:
        """Whether data from an earlier `on_leader` is stored, so that a call with empty arguments is still needed."""
        return bool(self._suspects or self.dispatcher.others.sums)

    # Instances

    def connect(self, hello: InstanceHello, is_stateless: bool, wake: Callable[[], None]) -> AttachedInstance:
        """Start an instance's stream. `wake` is called whenever `AttachedInstance.take_frame` has something."""
        instance = self.dispatcher.instance(hello.instance_id)
        self.dispatcher.disconnect(instance)
        if instance.incarnation != hello.incarnation:
            instance.incarnation = hello.incarnation
            instance.address = ""
        instance.is_stateless = is_stateless
        instance.set_stream(wake)
        for attempt in _attempts(instance):
            if not attempt.is_current:
                continue
            leases = self.owner_of[attempt.tenant.shard].leases
            if _has_restarted(attempt):
                leases.lose(attempt, "restarted")
            else:
                leases.reclaim(attempt)
        return instance

    def disconnect(self, instance: AttachedInstance) -> None:
        """End an instance's stream. It keeps its attempts until its lease ends or it is found dead."""
        self.dispatcher.disconnect(instance)
        self._check_at_s = min(self._check_at_s, self._clock.monotonic())

    def on_refused(self, instance: AttachedInstance, incarnation: str) -> None:
        """End the attempts of an instance whose address has refused a connection, unless it has reconnected."""
        if instance.wake or instance.incarnation != incarnation:
            return
        for attempt in _attempts(instance):
            if attempt.is_current and not attempt.offer:  # One that was never sent is withdrawn, and not lost.
                self.owner_of[attempt.tenant.shard].leases.lose(attempt, "is dead: it refused a connection")

    def end_probe(self, instance: AttachedInstance) -> None:
        """Record that the TCP probe of a disconnected instance has ended, so that another may start."""
        self._probed.discard(instance)

    def on_frame(self, instance: AttachedInstance, frame: InstanceFrame) -> None:
        """Apply a frame from an instance's current stream."""
        self.dispatcher.on_frame(instance, frame)
        attempts = cast(dict[int, OwnerAttempt], instance.claims)
        for message in frame.messages:
            attempt = attempts.get(message.attempt_id)
            # Ignore unknown attempts, which may have a new owner. If not, the instance lists them in `strays`.
            if attempt and not attempt.offer:
                self.context.operations[attempt.tenant.name] += 1
                self.owner_of[attempt.tenant.shard].receiver.receive(attempt, message)
        if frame.is_heartbeat:
            held = [attempts[each] for each in set(frame.held) if each in attempts]
            self._on_heartbeat(instance, held, frame.sent_s)
        for attempt_id, task_id in frame.strays.items():
            if attempt_id in attempts:
                self._on_stray(attempts[attempt_id])
            else:
                self._on_unknown_stray(instance, attempt_id, task_id)
        for load in frame.loads:
            pool = self.dispatcher.pools.get(load.pool)
            if pool and pool.lookahead.size and load.free:
                self._fill_at_once(pool)

    def _fill_at_once(self, pool: Pool) -> None:
        """Start the tasks that are claimed ahead. The end of the tick may be delayed for a group commit."""
        self._clock_steps.follow(self.owners, now_ms=self._clock.wall_ms(), monotonic_s=self._clock.monotonic())
        pool.fill()

    def _on_heartbeat(self, instance: AttachedInstance, held: list[OwnerAttempt], sent_s: float) -> None:
        instance.confirm(Confirmation(sent_s=sent_s))
        ids_by_shard: defaultdict[Shard, list[int]] = defaultdict(list)
        for attempt in held:
            attempt.heard_at_s = instance.heard_at_s
            ids_by_shard[attempt.tenant.shard].append(attempt.id)
        # A confirmation lets attempts start steps, so only an owner that is known to be current may send it.
        for shard, ids in ids_by_shard.items():
            self.owner_of[shard].tenants.gate.later(instance.confirm, Confirmation(sent_s=sent_s, attempt_ids=ids))

    def _on_stray(self, attempt: OwnerAttempt) -> None:
        """Reclaim an attempt whose instance does not know which worker owns it, at most once per `suspect_s`."""
        attempt.heard_at_s = attempt.instance.heard_at_s
        if attempt.heard_at_s >= attempt.reclaimed_at_s + self._suspect_s:
            self.owner_of[attempt.tenant.shard].leases.reclaim(attempt)

    def _on_unknown_stray(self, instance: AttachedInstance, attempt_id: int, task_id: str) -> None:
        """Revoke an attempt that is not current, if its task's owner is here and is not searching for it."""
        try:
            owner = self.owner_at(task_hash(task_id))
        except TaskNotFound:  # The id is malformed.
            return
        if owner is None:
            return
        current = owner.table.attempt_of(task_id)
        if current and current.id == attempt_id and current.row.candidates:
            owner.leases.on_found(current, instance)
            return
        revocation = OwnerMessage(attempt_id=attempt_id, revocation="the attempt is no longer current")
        owner.table.gate_of(task_id).later(instance.send, revocation)

    # Ticks

    def end_tick(self) -> list[RowBatch]:
        """Fire the timers, fill the free slots, and return the batches to submit, in order."""
        now_s = self._clock.monotonic()
        now_ms = self._clock.wall_ms()
        self._clock_steps.follow(self.owners, now_ms=now_ms, monotonic_s=now_s)
        if now_s >= self._check_at_s:
            self._check(now_s)
        self._fire_timers(now_s, now_ms)
        self.dispatcher.advance()
        batches: list[RowBatch] = []
        for owner in owners_with_work(self.owners, -math.inf):
            batches += owner.end_tick()

        if self._check_at_s == math.inf and self._has_attempts():
            self._check_at_s = now_s + CHECK_S
        self.wake_at_s = min(self._check_at_s, self.dispatcher.wake_at_s)
        timer_ms = first_timer_ms(self.owners)
        if timer_ms < math.inf:
            delay_s = min((timer_ms - now_ms) / 1000, CLOCK_CHECK_S)
            self.wake_at_s = min(self.wake_at_s, max(now_s + delay_s, self._timers_paused_until_s))
        return batches

    def _fire_timers(self, now_s: float, now_ms: int) -> None:
        owners = owners_with_work(self.owners, now_ms)
        if not owners:
            return
        if len(owners) > 1:  # The slice may not last for all.
            owners.sort(key=lambda owner: first_timer_ms([owner]))
        is_paused = now_s < self._timers_paused_until_s
        until_s = now_s if is_paused else now_s + TIMERS_SLICE_S
        for owner in owners:
            owner.wakeups.fire(until_s=until_s)
        ended_s = self._clock.monotonic()
        if not is_paused and ended_s >= until_s:
            pause_s = TIMERS_LONG_PAUSE_S if self.dispatcher.foreground.is_delayed(ended_s) else TIMERS_PAUSE_S
            self._timers_paused_until_s = ended_s + pause_s

    def _has_attempts(self) -> bool:
        return any(each.leases.running for each in self.owners)

    # The periodic check

    def _check(self, now_s: float) -> None:
        # After this process was paused, the frames that show the instances to be alive are still unread.
        is_on_time = now_s < self._check_at_s + self._suspect_s / 2
        if now_s > self._suspected_at_s + SUSPECTS_S:
            self._suspects = ()
        for owner in self.owners:
            self._check_owner(owner, now_s, is_on_time=is_on_time)
        for instance in list(self.dispatcher.instances.values()):
            self._check_instance(instance, now_s, is_on_time=is_on_time)
        self._check_at_s = now_s + CHECK_S if self._suspects or self._has_attempts() else math.inf

    def _check_owner(self, owner: Owner, now_s: float, *, is_on_time: bool) -> None:
        awaiting_ids = []
        is_stalled = False
        for attempt in list(owner.leases.running):
            if not attempt.is_current:
                continue
            if attempt.offer:  # Its claim is not durable yet.
                if now_s >= attempt.heard_at_s + STALLED_S:
                    is_stalled = True
                    attempt.offer.remove_unsent(attempt)  # Let another shard's task have the slot.
                    attempt.pool.request_fill()
                continue
            if is_on_time and self._lose_if_gone(owner, attempt, now_s):
                continue
            self._keep(owner, attempt, now_s)
            if now_s >= attempt.recheck_at_s and now_s >= attempt.recheck_paused_until_s:
                schedule_recheck(attempt, now_s)
                if attempt.awaited:
                    awaiting_ids.append(attempt.task.id)
        if is_stalled != owner.is_stalled:
            owner.set_stalled(is_stalled)
        if awaiting_ids:
            self.context.jobs.append(Recheck(owner.shard, awaiting_ids))

    def _lose_if_gone(self, owner: Owner, attempt: OwnerAttempt, now_s: float) -> bool:
        """End an attempt if its instance has lost it, and return whether it has."""
        quiet_s = now_s - attempt.heard_at_s
        is_silent = quiet_s >= LEASE_MARGIN * self._suspect_s
        if quiet_s >= LEASE_MARGIN * self.dispatcher.settings.lease_s:
            owner.leases.lose(attempt, "did not renew its lease", backs_off=True)
        elif is_silent and attempt.instance.id in self._suspects:
            owner.leases.lose(attempt, "fell silent, and the masters suspect it")
        elif is_silent and attempt.entry.has_deadline and attempt.entry.expires_ms <= self._clock.wall_ms():
            owner.leases.lose(attempt, "was silent at the deadline")
        elif _has_restarted(attempt):
            owner.leases.lose(attempt, "restarted")
        return not attempt.is_current

    def _keep(self, owner: Owner, attempt: OwnerAttempt, now_s: float) -> None:
        if now_s >= attempt.store_at_s:
            owner.table.save(attempt.tenant, attempt.row)
        if not attempt.instance.wake:
            return
        # A connected instance that does not mention an attempt may think that another worker owns it.
        if now_s >= max(attempt.heard_at_s, attempt.reclaimed_at_s) + self._suspect_s:
            owner.leases.reclaim(attempt)
        if now_s >= attempt.granted_at_s + self.dispatcher.settings.lease_s:
            owner.leases.renew_grant(attempt)

    def _check_instance(self, instance: AttachedInstance, now_s: float, *, is_on_time: bool) -> None:
        if instance.wake:
            # An instance without attempts sends no heartbeats, so its silence alone means nothing.
            since_s = now_s - LEASE_MARGIN * self._suspect_s
            is_overdue = any(not each.offer and each.heard_at_s < since_s for each in _attempts(instance))
            is_silent = instance.heard_at_s < since_s and (is_overdue or instance.id in self._suspects)
            if is_silent != instance.is_silent and is_on_time:
                self.dispatcher.set_silent(instance, is_silent)
        elif not instance.claims:
            del self.dispatcher.instances[instance.id]
        elif instance.address and instance not in self._probed:
            self._probed.add(instance)
            self.context.jobs.append(Probe(instance))


def _needs_same_slots(old: TaskDefinition, new: TaskDefinition) -> bool:
    return old.pool == new.pool and old.resident_memory_mb == new.resident_memory_mb


def _has_restarted(attempt: OwnerAttempt) -> bool:
    """Return whether an attempt was sent to another incarnation of its instance than the one that is connected."""
    instance = attempt.instance
    was_sent = attempt.offer is None
    return was_sent and bool(instance.wake) and attempt.task.attempts[-1].incarnation != instance.incarnation


def _attempts(instance: AttachedInstance) -> list[OwnerAttempt]:
    return cast(list[OwnerAttempt], list(instance.claims.values()))
