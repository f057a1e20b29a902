"""One shard worker's dispatcher, over all the shards that it owns. Pure.

Owners add their ready tasks to its pools, and it calls them back to claim a task for a slot. It stores nothing, and
knows of the other dispatchers only through the sums that the leader returns. Limits of a whole pool are therefore
approximate. Those of one user are exact, because each user has one owner.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from random import Random

from coordinator.api.v1.dispatch_pb2 import InstanceFrame
from coordinator.common.model import Clock
from coordinator.features.tasks.model import CLASSES, Priority
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.tasks.dispatcher.instances import AttachedInstance
from worker_agent.tasks.dispatcher.pool import Pool, add_count
from worker_agent.tasks.dispatcher.queues import HELD_PHASES, Phase, QueueEntry

Observer = Callable[[str, QueueEntry, float], None]
"""Takes a metric's name, a task and a value."""


class Dispatcher:
    """Call `advance` after any change, and at `wake_at_s`."""

    def __init__(
        self,
        worker_id: str,
        settings: TaskSettings,
        clock: Clock,
        rng: Random,
        user_weight: Callable[[str], float] = lambda _: 1,
        observer: Observer = lambda *_: None,
    ) -> None:
        self.worker_id = worker_id
        self.settings = settings
        self.clock = clock
        self.rng = rng
        self.user_weight = user_weight
        self.observer = observer
        self.pools: dict[str, Pool] = {}
        self.changed_pools: set[Pool] = set()
        self.instances: dict[str, AttachedInstance] = {}
        self.others: Mapping[str, float] = Counter()
        """The sums of the other dispatchers' `usage`. Without masters, the last ones hold."""
        self.resting = Counter[str]()
        """The counts of the tasks that are not in memory: the sum of the owners' `TaskTotals.counts`."""
        self._ready_items = Counter[str]()
        """The number of ready items, by pipeline stage."""
        self._user_items = Counter[tuple[str, str]]()
        """By stage and user, all queued items."""
        self._held_items = Counter[tuple[str, str]]()
        """By stage and user, the queued items that a free slot would not start."""

    def pool(self, name: str) -> Pool:
        """Return a pool, which is created on first use."""
        if (pool := self.pools.get(name)) is None:
            pool = self.pools[name] = Pool(name, self)
        return pool

    def instance(self, instance_id: str) -> AttachedInstance:
        """Return an instance, which is created on first use."""
        if (instance := self.instances.get(instance_id)) is None:
            instance = self.instances[instance_id] = AttachedInstance(instance_id)
        return instance

    def advance(self) -> None:
        """Fill the free slots of the pools that have changed or are due."""
        now_s: float = self.clock.monotonic()
        while due := [each for each in self.pools.values() if each in self.changed_pools or each.wake_at_s <= now_s]:
            for pool in due:
                pool.fill()
                self.changed_pools.discard(pool)
            now_s = -math.inf  # A pool that has reached CLAIMS_PER_TICK continues in the next call.

    @property
    def wake_at_s(self) -> float:
        """When `advance` is due if nothing happens."""
        return min([each.wake_at_s for each in self.pools.values()], default=math.inf)

    def count_resting(self, key: str, user: str, change: int) -> None:
        """Update the count of tasks that are not in memory.

        Delayed tasks also count towards their queue's size limit, because they can all become due at once.
        """
        name, priority, kind, _ = key.split(" ")
        pool = self.pool(name)
        self.resting[key] += change
        if kind == "delayed":
            pool.count_queued(CLASSES[Priority(int(priority))].queue, user, change)

    # Instances

    def on_frame(self, instance: AttachedInstance, frame: InstanceFrame) -> None:
        """Apply the part of a frame that concerns slots."""
        instance.heard_at_s, instance.heard_sent_s = self.clock.monotonic(), frame.sent_s
        if instance.is_silent:
            self.set_silent(instance, False)
        for sent in frame.offers:
            self.pool(sent.pool).set_offer(instance, sent)
        for load in frame.loads:
            if (pool := self.pools.get(load.pool)) and (offer := pool.offers.get(instance.id)):
                offer.load.CopyFrom(load)
                self.changed_pools.add(pool)

    def set_silent(self, instance: AttachedInstance, is_silent: bool) -> None:
        """Stop or resume offering tasks to an instance that is still connected."""
        instance.is_silent = is_silent
        self.changed_pools.update(self.pools.values())

    def disconnect(self, instance: AttachedInstance) -> None:
        """Stop assigning to an instance. It keeps its attempts."""
        instance.set_stream(None)
        for pool in self.pools.values():
            pool.remove_offer(instance.id)

    # Pipelines

    def count_item(self, entry: QueueEntry, phase: Phase | None) -> None:
        """Count a pipeline item that is about to enter a phase."""
        ready = (phase is Phase.READY) - (entry.phase is Phase.READY)
        held = (phase in HELD_PHASES) - (entry.phase in HELD_PHASES)
        self._ready_items[entry.stage] += ready
        add_count(self._held_items, (entry.stage, entry.user), held)
        add_count(self._user_items, (entry.stage, entry.user), ready + held)
        if ready < 0:  # The stage before it may be in another pool.
            self.changed_pools.update(self.pools.values())

    def buffer_use(self, entry: QueueEntry) -> tuple[int, float, int]:
        """Return how much of a new item's buffer is used here, at the other dispatchers, and by its user.

        The blocked items of other users do not count, or one user could block a pipeline for everyone.
        """
        key = entry.stage, entry.user
        own = self._ready_items[entry.stage] + self._held_items[key]
        return own, self.others[f"ready {entry.stage}"], self._user_items[key]

    def is_backed_up(self, entry: QueueEntry) -> bool:
        """Return whether an item's next stage has a full buffer.

        Only items that wait for a slot count. Others may wait for a task that has yet to pass through this stage.
        """
        own = self._ready_items[entry.next_stage]
        return own > 0 and own + self.others[f"ready {entry.next_stage}"] >= entry.next_buffer

    def is_user_backed_up(self, entry: QueueEntry) -> bool:
        """Return whether the blocked items of an item's user would fill half of its next stage's buffer."""
        return 2 * self._held_items[entry.next_stage, entry.user] >= entry.next_buffer

    # The other dispatchers

    def usage(self) -> dict[str, float]:
        """Return what this dispatcher uses of the limits that all of them share."""
        usage = Counter({f"ready {stage}": count for stage, count in self._ready_items.items()})
        for pool in self.pools.values():
            usage.update(pool.usage())
        return dict(+usage)

    def set_others(self, usage: Mapping[str, float]) -> None:
        """Store the summed `usage` of the other dispatchers, and pass their failure counts to the balancers."""
        if usage or self.others:
            others = self.others = Counter(dict(usage))
            for name, pool in self.pools.items():
                prefix = f"failures {name} "
                pool.balancer.set_other_failures(lambda each: others[prefix + each], self.clock.monotonic())  # noqa: B023
            self.changed_pools.update(self.pools.values())
