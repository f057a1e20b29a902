"""One shard worker's dispatcher, over all the shards that it owns. No I/O.

Invariant: it stores nothing, so the owners' rows and the instances' offers are enough to rebuild it.

Owners add their ready tasks to its pools, and it calls them back to claim a task for a slot. It knows of the other
dispatchers only through the sums that the leader returns. Limits of a whole pool are therefore approximate. Those of
one user are exact, because each user has one owner.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from random import Random

from coordinator.api.v1.dispatch_pb2 import InstanceFrame
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model import Clock
from worker_agent.tasks.dispatcher.context import CreditSource, Foreground, Hold, Observer, PoolContext
from worker_agent.tasks.dispatcher.counts import RestingKey
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.dispatcher.pipelines import PipelineBuffers
from worker_agent.tasks.dispatcher.pool import Pool
from worker_agent.tasks.dispatcher.usage import OtherDispatchers, ready_items


class Dispatcher:
    """Assigns the ready tasks of this worker's shards to free slots on instances, in all pools.

    Call `advance` after any change, and at `wake_at_s`.
    """

    def __init__(
        self,
        worker_id: str,
        settings: TaskSettings,
        clock: Clock,
        rng: Random,
        user_weight: Callable[[str], float] = lambda _: 1,
        observer: Observer = lambda *_: None,
        *,
        request_own_credit: CreditSource = lambda _, answer: answer(),
    ) -> None:
        self.worker_id = worker_id
        self.settings = settings
        self.clock = clock
        self.rng = rng
        self.observer = observer
        self.pools: dict[str, Pool] = {}
        self.instances: dict[str, AttachedInstance] = {}
        self.others = OtherDispatchers()
        # The stage that an item's leaving unblocks may be in any pool.
        self.pipelines = PipelineBuffers(self.others, on_room=self._refill_all)
        self.hold = Hold()
        self.foreground = Foreground()
        self.ttls_restarted_ms = 0
        """The Unix time in ms at which the time to live of all tasks was last restarted.

        That happens when the hold of a restored cluster ends, and when the clock steps forward.
        """
        self._releases: dict[str, int] = {}
        self._context = PoolContext(
            releases=self._releases,
            worker_id=worker_id,
            clock=clock,
            rng=rng,
            user_weight=user_weight,
            observer=observer,
            request_own_credit=request_own_credit,
            others=self.others,
            pipelines=self.pipelines,
            hold=self.hold,
            foreground=self.foreground,
        )

    # Pools

    def pool(self, name: str) -> Pool:
        """Return a pool, which is created on first use."""
        if name not in self.pools:
            self.pools[name] = Pool(name, self.settings.pool(name), self._context)
        return self.pools[name]

    def advance(self) -> None:
        """Fill the free slots of the pools that have changed or are due, and claim the next tasks ahead."""
        now_s = self.clock.monotonic()
        due = [pool for pool in self.pools.values() if pool.needs_fill or pool.wake_at_s <= now_s]
        while due:
            for pool in due:
                pool.fill()
            # Filling one pool can change another. One that is only due again has reached CLAIMS_PER_TICK, and continues
            # in the next call.
            due = [pool for pool in self.pools.values() if pool.needs_fill]
        for pool in self.pools.values():
            if pool.lookahead.is_due:
                pool.lookahead.claim()

    @property
    def wake_at_s(self) -> float:
        """The monotonic time at which `advance` must be called even if nothing changes."""
        return min([pool.wake_at_s for pool in self.pools.values()], default=math.inf)

    def count_resting(self, counted_as: str, user: str, change: int) -> None:
        """Change the count of a user's tasks that are not in memory. `counted_as` is an encoded `RestingKey`."""
        key = RestingKey.parse(counted_as)
        self.pool(key.pool).counts.count_resting(key, user, change)

    def set_on_hold(self, is_on_hold: bool) -> None:
        """Set whether the cluster is on hold after a restore. Ending the hold restarts every task's time to live."""
        if self.hold.is_on and not is_on_hold:
            self.ttls_restarted_ms = self.clock.wall_ms()
            self._refill_all()
        self.hold.is_on = is_on_hold

    def set_releases(self, numbers: Mapping[str, int]) -> None:
        """Store the current release number of each app. If one has changed, recompute where tasks may run."""
        if numbers != self._releases:
            self._releases.clear()
            self._releases.update(numbers)
            self._regroup_all()

    def _regroup_all(self) -> None:
        for pool in self.pools.values():
            pool.regroup_instances()

    def _refill_all(self) -> None:
        for pool in self.pools.values():
            pool.request_fill()

    # Instances

    def instance(self, instance_id: str) -> AttachedInstance:
        """Return an instance, which is created on first use."""
        if instance_id not in self.instances:
            self.instances[instance_id] = AttachedInstance(instance_id)
        return self.instances[instance_id]

    def on_frame(self, instance: AttachedInstance, frame: InstanceFrame) -> None:
        """Apply the part of a frame that concerns slots and credit."""
        instance.heard_at_s = self.clock.monotonic()
        instance.heard_sent_s = frame.sent_s
        if frame.is_heartbeat:
            instance.has_listed_attempts = not instance.claims.keys().isdisjoint(frame.held)
        if instance.is_silent:
            self.set_silent(instance, False)
        for sent in frame.offers:
            self.pool(sent.pool).set_offer(instance, sent)
        for load in frame.loads:
            pool = self.pools.get(load.pool)
            if pool and instance.id in pool.routing.offers:
                pool.set_load(instance.id, load)
        for request in frame.credits:
            pool = self.pools.get(request.pool)
            if pool and instance.id in pool.routing.offers:
                pool.on_instance_round(instance.id, is_background=request.is_background)

    def set_silent(self, instance: AttachedInstance, is_silent: bool) -> None:
        """Stop or resume offering tasks to an instance that is still connected."""
        instance.is_silent = is_silent
        self._regroup_all()

    def disconnect(self, instance: AttachedInstance) -> None:
        """Stop assigning to an instance. It keeps its attempts."""
        instance.set_stream(None)
        for pool in self.pools.values():
            pool.remove_offer(instance.id)

    # The other dispatchers

    def usage(self) -> dict[str, float]:
        """Return what this dispatcher uses of the limits that all of them share. Zeros are left out."""
        used = Counter({ready_items(stage): count for stage, count in self.pipelines.ready_by_stage.items()})
        for pool in self.pools.values():
            used.update(pool.usage())
        return {name: amount for name, amount in used.items() if amount > 0}

    def set_others(self, sums: Mapping[str, float]) -> None:
        """Store the summed `usage` of the other dispatchers."""
        if not sums and not self.others.sums:  # An idle cluster wakes no pool.
            return
        self.others.sums = dict(sums)
        for pool in self.pools.values():
            pool.on_others_changed()
