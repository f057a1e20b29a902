"""All owners of one worker, their dispatcher, and the streams of the instances. Pure.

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
from contextlib import suppress
from operator import attrgetter
from typing import cast

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.dispatch_pb2 import Confirmation, InstanceFrame, InstanceHello, OwnerMessage
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.common.model.errors import TaskNotFound
from coordinator.features.tasks.model import task_hash
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.owner.attempts import OwnerAttempt
from worker_agent.tasks.owner.machine import Owner, OwnerContext
from worker_agent.tasks.owner.requests import Probe, Recheck
from worker_agent.tasks.owner.rows import RowBatch

CHECK_S = 0.25
"""The period of the checks of running attempts."""
STALLED_S = 2.0
"""An owner starts no tasks while the write that starts one of its attempts has been pending for this long."""
SUSPECTS_S = 5.0
"""How long the leader's list of suspected workers stays valid without being repeated."""
CLOCK_CHECK_S = 10.0
"""Bounds a timer's delay after the cluster's time has jumped."""


class TaskNode:
    """The pure part of a worker's task handling. `suspect_s` is the session setting of that name."""

    def __init__(self, context: OwnerContext, suspect_s: float) -> None:
        self.context = context
        self.dispatcher = context.dispatcher
        self.owners: list[Owner] = []
        self.wake_at_s = math.inf
        self._clock = context.dispatcher.clock
        self._suspect_s = suspect_s
        self._suspects: Collection[str] = ()
        self._suspected_at_s = -math.inf
        self._check_at_s = math.inf
        self._probed: set[AttachedInstance] = set()

    def owner_at(self, key_hash: int) -> Owner | None:
        """Return the owner of a key hash, if it is here and has loaded its tasks."""
        for owner in self.owners:
            if owner.first_hash <= key_hash <= owner.last_hash and owner.is_loaded:
                return owner
        return None

    def close(self, owner: Owner) -> None:
        """Discard an owner."""
        self.owners.remove(owner)
        owner.close()

    def set_catalog(self, catalog: Catalog) -> None:
        """Switch to a new catalog, and move the queued tasks whose pools have changed."""
        old, self.context.catalog = self.context.catalog.tasks, catalog
        self.context.delivery_tasks = {
            each.traits.delivers_thread: name for name, each in catalog.tasks.items() if each.traits.delivers_thread
        }
        for name in catalog.pools:
            self.dispatcher.pool(name)
        needs = attrgetter("pool", "resident_memory_mb")
        if any(name not in old or needs(old[name]) != needs(each) for name, each in catalog.tasks.items()):
            for owner in self.owners:
                owner.follow_pools()

    def on_leader(self, others_usage: Mapping[str, float], suspects: Collection[str]) -> None:
        """Apply a lease grant's data: the other dispatchers' usage, and the workers that the leader suspects."""
        self.dispatcher.set_others(others_usage)
        if suspects or self._suspects:
            self._suspects, self._suspected_at_s = set(suspects), self._clock.monotonic()
            self._check_at_s = min(self._check_at_s, self._suspected_at_s)

    @property
    def has_news_of_leader(self) -> bool:
        """Whether data from an earlier `on_leader` is stored, so that a call with empty arguments is still needed."""
        return bool(self._suspects or self.dispatcher.others)

    # Instances

    def connect(self, hello: InstanceHello, is_stateless: bool, wake: Callable[[], None]) -> AttachedInstance:
        """Start an instance's stream. `wake` is called whenever `AttachedInstance.take_frame` has something."""
        instance = self.dispatcher.instance(hello.instance_id)
        self.dispatcher.disconnect(instance)
        if instance.incarnation != hello.incarnation:
            instance.incarnation, instance.address = hello.incarnation, ""
        instance.is_stateless = is_stateless
        instance.set_stream(wake)
        for attempt in _attempts(instance):
            if attempt.is_current and not self._has_restarted(attempt):
                attempt.reclaim()
        return instance

    def _has_restarted(self, attempt: OwnerAttempt) -> bool:
        instance = attempt.instance
        is_old = (
            bool(instance.wake) and not attempt.offer and attempt.task.attempts[-1].incarnation != instance.incarnation
        )
        if is_old:
            attempt.lose("restarted")
        return is_old

    def disconnect(self, instance: AttachedInstance) -> None:
        """End an instance's stream. It keeps its attempts until its lease ends or it is found dead."""
        self.dispatcher.disconnect(instance)
        self._check_at_s = min(self._check_at_s, self._clock.monotonic())

    def on_refused(self, instance: AttachedInstance, incarnation: str) -> None:
        """End the attempts of an instance whose address has refused a connection, unless it has reconnected."""
        if not instance.wake and instance.incarnation == incarnation:
            for attempt in _attempts(instance):
                if attempt.is_current and not attempt.offer:
                    attempt.lose("is dead: it refused a connection")

    def end_probe(self, instance: AttachedInstance) -> None:
        """Note that a `Probe` has ended."""
        self._probed.discard(instance)

    def on_frame(self, instance: AttachedInstance, frame: InstanceFrame) -> None:
        """Apply a frame from an instance's current stream."""
        self.dispatcher.on_frame(instance, frame)
        claims = cast(dict[int, OwnerAttempt], instance.claims)
        for message in frame.messages:
            # Ignore unknown attempts, which may have a new owner. If not, the instance lists them in `strays`.
            if (attempt := claims.get(message.attempt_id)) and not attempt.offer:
                attempt.receive(message)
        if frame.is_heartbeat:
            instance.confirm(Confirmation(sent_s=frame.sent_s))
            held: defaultdict[Owner, list[int]] = defaultdict(list)
            for attempt in filter(None, map(claims.get, set(frame.held))):
                attempt.heard_at_s = instance.heard_at_s
                held[attempt.owner].append(attempt.id)
            for owner, ids in held.items():
                owner.gate.later(instance.confirm, Confirmation(sent_s=frame.sent_s, attempt_ids=ids))
        for attempt_id, task_id in frame.strays.items():
            if attempt := claims.get(attempt_id):
                attempt.heard_at_s = instance.heard_at_s
                if instance.heard_at_s >= attempt.reclaimed_at_s + self._suspect_s:
                    attempt.reclaim()
                continue
            with suppress(TaskNotFound):
                if current := self.owner_at(task_hash(task_id)):
                    revocation = OwnerMessage(attempt_id=attempt_id, revocation="the attempt is no longer current")
                    current.gate_of(task_id).later(instance.send, revocation)

    # Ticks

    def end_tick(self) -> list[RowBatch]:
        """Fire the timers, fill the free slots, and return the batches to submit, in order."""
        now_s, now_ms = self._clock.monotonic(), self._clock.wall_ms()
        if now_s >= self._check_at_s:
            self._check(now_s)
        for owner in Owner.due(self.owners, now_ms):
            owner.fire_timers()
        self.dispatcher.advance()
        batches: list[RowBatch] = []
        for owner in Owner.due(self.owners, -math.inf):
            batches += owner.end_tick()
        if self._check_at_s == math.inf and any(each.attempts for each in self.owners):
            self._check_at_s = now_s + CHECK_S
        wake_ms = Owner.first_timer_ms(self.owners)
        timer_s = now_s + min((wake_ms - now_ms) / 1000, CLOCK_CHECK_S) if wake_ms < math.inf else math.inf
        self.wake_at_s = min(timer_s, self._check_at_s, self.dispatcher.wake_at_s)
        return batches

    def _check(self, now_s: float) -> None:
        # After this process was paused, the frames that show the instances to be alive are still unread.
        is_on_time = now_s < self._check_at_s + self._suspect_s / 2
        if now_s > self._suspected_at_s + SUSPECTS_S:
            self._suspects = ()
        for owner in self.owners:
            awaiting, is_stalled = [], False
            for attempt in list(owner.attempts):
                if attempt.is_current and attempt.offer:
                    if now_s >= attempt.heard_at_s + STALLED_S:
                        is_stalled = True
                        attempt.offer.unsent.pop(attempt, None)
                        self.dispatcher.changed_pools.add(attempt.pool)
                elif attempt.is_current and not (is_on_time and self._is_lost(attempt, now_s)):
                    self._keep(attempt, now_s)
                    if now_s >= attempt.recheck_at_s:
                        attempt.note_recheck(now_s)
                        awaiting += [attempt.task.id] if attempt.awaited else []
            if is_stalled != owner.is_stalled:
                owner.set_stalled(is_stalled)
            if awaiting:
                self.context.jobs.append(Recheck(owner, awaiting))
        for instance in list(self.dispatcher.instances.values()):
            self._check_instance(instance, now_s, is_on_time)
        self._check_at_s = now_s + CHECK_S if self._suspects or any(each.attempts for each in self.owners) else math.inf

    def _is_lost(self, attempt: OwnerAttempt, now_s: float) -> bool:
        quiet_s = now_s - attempt.heard_at_s
        is_silent = quiet_s >= LEASE_MARGIN * self._suspect_s
        if quiet_s >= LEASE_MARGIN * self.dispatcher.settings.lease_s:
            attempt.lose("did not renew its lease", backs_off=True)
        elif is_silent and attempt.instance.id in self._suspects:
            attempt.lose("fell silent, and the masters suspect it")
        elif is_silent and attempt.entry.has_deadline and attempt.entry.expires_ms <= self._clock.wall_ms():
            attempt.lose("was silent at the deadline")
        else:
            return self._has_restarted(attempt)
        return True

    def _keep(self, attempt: OwnerAttempt, now_s: float) -> None:
        if now_s >= attempt.store_at_s:
            attempt.save()
        if attempt.instance.wake:
            if now_s >= max(attempt.heard_at_s, attempt.reclaimed_at_s) + self._suspect_s:
                attempt.reclaim()
            if now_s >= attempt.granted_at_s + self.dispatcher.settings.lease_s:
                attempt.renew_grant()

    def _check_instance(self, instance: AttachedInstance, now_s: float, is_on_time: bool) -> None:
        if instance.wake:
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


def _attempts(instance: AttachedInstance) -> list[OwnerAttempt]:
    return cast(list[OwnerAttempt], list(instance.claims.values()))
