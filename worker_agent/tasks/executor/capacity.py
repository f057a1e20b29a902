"""Decide how many tasks an instance runs at once.

A turn that waits for a model costs almost nothing, so a pool has hundreds of slots unless its app says otherwise. Such
a pool is *elastic*. Its slots protect nothing, so what is scarce has a bound of its own:

    memory      permits, which grow in steps while there is room; slots are withdrawn while the machine is nearly full
    sandboxes   permits, by the machine's memory; residents.py has the rule for residents
    CPU         processes/growth.py starts more processes, and credit.py limits how fast attempts start
    isolation   processes, by the machine's memory

A plain handler has a thread for as long as it has a slot. Its only limit is the slots, from which waits are predicted.
"""

from __future__ import annotations

import logging

from coordinator.common.config.settings import WorkerSettings
from coordinator.fleet.tasks.model import DEFAULT_SLOTS
from worker_agent.common.protocol.commands import PoolNeeds
from worker_agent.tasks.executor.permits import Permits

ELASTIC_SLOTS = 500
SLOT_BYTES = 4 << 20
"""The machine memory required per slot of an elastic pool. Below about 2 GiB, a pool gets under ELASTIC_SLOTS."""
SHORT_SHARE = 0.1
RECOVERED_SHARE = 0.15
"""The fraction of memory that must be available to end a shortage, which begins below SHORT_SHARE."""
MEMORY_INTERVAL_S = 0.5
"""How often memory is measured while there are attempts."""
UNMEASURED_TASK_BYTES = 64 << 20
"""The memory that a task is assumed to need until it has run for MEMORY_INTERVAL_S and so has been measured.

With 4 GiB to spare, the number of running tasks thus grows by up to 128 a second, which is about as many turns as one
core can start.
"""
SANDBOX_BYTES = 256 << 20
"""The machine memory budgeted per concurrent sandbox. This is typical use, and far below a sandbox's limit."""
ISOLATED_BYTES = 512 << 20
"""The machine memory budgeted per active isolated process. It determines `Capacity.isolated_max`."""
ISOLATED_MIN = 4
ISOLATED_MAX = 16
"""The upper limit on active isolated handler processes, however much memory the machine has.

It is enough to find the cause of a crash among 500 tasks without making any of them wait.
"""

_log = logging.getLogger(__name__)


class Capacity:
    """The concurrency limits of one instance: slots per pool, and permits for memory and sandboxes.

    `memory_bytes` is the total memory of the machine or container.
    """

    def __init__(self, settings: WorkerSettings, memory_bytes: float) -> None:
        self.memory = Permits(DEFAULT_SLOTS)
        self.sandboxes = Permits(max(DEFAULT_SLOTS, int(memory_bytes // SANDBOX_BYTES)))
        self.isolated_max = min(max(ISOLATED_MIN, int(memory_bytes // ISOLATED_BYTES)), ISOLATED_MAX)
        self.elastic_pools: set[str] = set()
        self.available_bytes = memory_bytes
        """How much more memory the instance can use."""
        self._memory_bytes = memory_bytes
        self._pools: dict[str, PoolNeeds] = {}
        self._settings = settings
        self._elastic_slots = min(ELASTIC_SLOTS, int(memory_bytes // SLOT_BYTES))
        self._is_memory_short = False
        self._running_before = 0
        """How many attempts with a memory permit were running at the previous measurement."""

    def slots(self, pool: str, needs: PoolNeeds) -> int:
        """Return the slots that this instance registers for a pool."""
        if needs.is_sized:
            return needs.slots
        if self._settings.slots:
            return max(self._settings.slots, needs.batch_slots)
        return max(self._elastic_slots, needs.slots)

    def adopt(self, pools: dict[str, PoolNeeds]) -> None:
        """Store the pool requirements of a newly loaded app version, and update `elastic_pools`."""
        self._pools = pools
        self.elastic_pools = {name for name, needs in pools.items() if self.slots(name, needs) > needs.slots}

    def permits_share(self) -> float:
        """Return the fraction of the sandbox permits in use, or 1 if any attempt is waiting for a memory permit."""
        if self.memory.has_queue:  # Their limit follows the running tasks, so only a queue shows a shortage.
            return 1.0
        return self.sandboxes.count_running() / self.sandboxes.limit

    def note_memory(self, *, own_bytes: float, host_available_bytes: float, process_bytes: float = 0) -> None:
        """Record a memory measurement, decide whether memory is short, and resize the memory permits.

        A container runs out of memory at its own limit or when its host does. The threshold for a shortage is a
        fraction of the container's memory, because a tenth of a large host may be plenty.

        Args:
            own_bytes: The memory that the app's processes use, plus the worker's own or its reserve.
            host_available_bytes: The memory available on the host.
            process_bytes: The size of the largest shared handler process.
        """
        self.available_bytes = max(0, min(self._memory_bytes - own_bytes, host_available_bytes))
        needed_share = RECOVERED_SHARE if self._is_memory_short else SHORT_SHARE
        is_short = self.available_bytes < needed_share * self._memory_bytes
        if is_short and not self._is_memory_short and self.elastic_pools:
            available_mb = self.available_bytes / (1 << 20)
            _log.warning("only %.0f MiB of memory is available; pools have fewer slots meanwhile", available_mb)
        self._is_memory_short = is_short

        machine_room_bytes = self.available_bytes - SHORT_SHARE * self._memory_bytes
        process_room_bytes = self._settings.handler_memory_bytes_max - process_bytes
        self._resize_memory_permits(min(machine_room_bytes, process_room_bytes))

    def _resize_memory_permits(self, room_bytes: float) -> None:
        """Set the memory permits to the number of tasks already measured, plus those that fit in `room_bytes`."""
        measured = min(self._running_before, self.memory.count_running())
        fitting = int(room_bytes // UNMEASURED_TASK_BYTES)
        # As in `offered_slots`, a batch must be able to fill.
        tasks_min = max((self._pools[pool].slots for pool in self.elastic_pools), default=DEFAULT_SLOTS)
        if room_bytes < 0:  # Tasks that end are not replaced.
            self.memory.resize(base=0, extra=tasks_min)
        else:
            self.memory.resize(base=measured, extra=max(fitting, tasks_min - measured))
        self._running_before = self.memory.count_running()

    def offered_slots(self, pool: str, registered: int) -> int:
        """Return how many of a pool's slots may be used now."""
        if self._is_memory_short and pool in self.elastic_pools:
            return self.slots_min(pool)
        return registered

    def slots_min(self, pool: str) -> int:
        """Return the slots that an elastic pool keeps in any shortage. That is enough for its batches."""
        return self._pools[pool].slots
