"""Send LLM requests through the real dispatcher and ledger machines, in virtual time and without I/O.

Of 50 users, one sends half of the requests. The pool is sized so that all requests together overload it by 10%. With
quotas, each user may take a tenth of the mean token rate and a quarter of the slots. A request reserves its prompt and
the longest reply, and runs for a time that depends on its tokens.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import NamedTuple

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.api.v1.quota_pb2 import QuotaDecision, QuotaOperation, ReserveQuota, SettleQuota
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.clock import ManualClock
from coordinator.fleet.quotas.model import TTL_S_MAX
from coordinator.fleet.quotas.policy import QuotaRules, Rule, Subject
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_PRIORITY, NEVER_MS
from worker_agent.tasks.dispatcher.entries import Phase, QueueEntry
from worker_agent.tasks.dispatcher.instances import Claim
from worker_agent.tasks.dispatcher.machine import Dispatcher
from worker_agent.tasks.executor.owners.slots import Slots
from worker_agent.tasks.quotas.instance import RECHECK_S_MAX
from worker_agent.tasks.quotas.ledger import Ledger

USERS = 50
LOAD = 1.1
THROTTLED_ATTEMPT_S = 0.02
"""How long a throttled attempt holds its slot."""
SLA_S = CLASSES[DEFAULT_PRIORITY].sla_s


class Request(NamedTuple):
    """One row of a trace."""

    at_s: float
    prompt_tokens: int
    reply_tokens: int

    @property
    def tokens(self) -> int:
        """What it is charged."""
        return self.prompt_tokens + self.reply_tokens

    @property
    def service_s(self) -> float:
        """How long the model takes."""
        return 0.2 + self.prompt_tokens / 10_000 + self.reply_tokens / 50


class QuotaSimulation:
    """One run over requests that are sorted by time, starting at zero. It stands in for the tasks' owner."""

    is_stalled = False

    def __init__(self, requests: Sequence[Request], has_quotas: bool) -> None:
        span_s, rng = requests[-1].at_s, Random(1)
        self.slots = math.ceil(sum(each.service_s for each in requests) / span_s / LOAD)
        self.tokens_per_min = sum(each.tokens for each in requests) / span_s * 60 / 10
        self.tokens: defaultdict[str, int] = defaultdict(int)
        self.throttled_attempts = 0
        self._reply_tokens_max = max(each.reply_tokens for each in requests)
        self.burst = max(self.tokens_per_min, max(each.prompt_tokens for each in requests) + self._reply_tokens_max)
        limits = {
            "concurrency": math.ceil(self.slots / 4),
            "tokens_burst": self.burst,
            "tokens_per_min": self.tokens_per_min,
        }
        rule = Rule(Subject("user"), tuple(limits.items()) if has_quotas else ())
        self._policy = QuotaRules([Rule(Subject("cluster"), profile="unlimited"), rule])
        self._clock, self._ledger = ManualClock(), Ledger()
        self._dispatcher = Dispatcher("w1", TaskSettings(), self._clock, rng)
        self._pool = self._dispatcher.pool("gpt")
        self._tasks: dict[str, task_pb2.Task] = {}
        self._rows: dict[str, bytes | None] = {}
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._order, self._now_ms = count(), 0
        self._requests = {str(index): each for index, each in enumerate(requests)}
        self._in_sla: set[str] = set()
        status = dispatch_pb2.InstanceStatus(slots=self.slots, health="healthy")
        offer = dispatch_pb2.PoolOffer(pool="gpt", task_names=["chat"], status=status)
        self._pool.set_offer(self._dispatcher.instance("w1"), offer)
        self._instance = Slots[str](rng)
        self._instance.slots = self.slots
        self._assignments: dict[str, dispatch_pb2.TaskAssignment] = {}
        self._report_load()
        for task_id, request in self._requests.items():
            user = "heavy" if rng.random() < 0.5 else f"user{rng.randrange(USERS - 1)}"
            self._after(request.at_s, partial(self._submit, task_id, user))
        while self._events and self._now_ms <= 1000 * (span_s + SLA_S):
            self._turn()

    def sla_share(self, *, heavy: bool) -> float:
        """Return the share of the heavy user's, or the others', requests that reached the model within the SLA."""
        ids = [task.id for task in self._tasks.values() if (task.user == "heavy") == heavy]
        return len(self._in_sla.intersection(ids)) / len(ids)

    def _after(self, delay_s: float, event: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self._now_ms + round(1000 * delay_s), next(self._order), event))

    def _turn(self) -> None:
        wake_ms = self._now_ms + 1000 * (self._dispatcher.wake_at_s - self._clock.monotonic())
        step_ms = max(1, math.ceil(min(self._events[0][0], wake_ms)) - self._now_ms)
        self._now_ms += step_ms
        self._clock.advance(step_ms / 1000)
        while self._events and self._events[0][0] <= self._now_ms:
            heapq.heappop(self._events)[2]()
        self._dispatcher.advance()

    def _submit(self, task_id: str, user: str) -> None:
        task = task_pb2.Task(id=task_id, name="chat", user=user, pool="gpt", priority=DEFAULT_PRIORITY)
        task.sequence, task.due_unix_ms, task.expires_unix_ms = int(task_id), self._clock.wall_ms(), NEVER_MS
        self._tasks[task_id], entry = task, QueueEntry(task, self)
        self._pool.on_submitted(entry)
        self._pool.release(entry)

    def _report_load(self) -> None:
        free = self._instance.free_for(None)
        load = dispatch_pb2.PoolLoad(
            busy=self._instance.busy,
            free=free.total,
            unreserved=free.unreserved,
            kept=free.unreserved - free.additional,
        )
        self._pool.set_load("w1", load)

    def start(self, entry: QueueEntry, instance_id: str) -> None:
        """Run an attempt, which first asks the ledger."""
        is_additional = self._pool.limits.is_additional(entry)
        assignment = dispatch_pb2.TaskAssignment(user=entry.user, priority=entry.priority, is_additional=is_additional)
        self._assignments[entry.id] = assignment
        self._pool.move(entry, Phase.RUNNING)
        self._instance.occupy(assignment, 1)
        self._report_load()
        request, result = self._requests[entry.id], dispatch_pb2.AttemptResult()
        hold = {"tokens": request.prompt_tokens + self._reply_tokens_max, "concurrency": 1}
        reserve = ReserveQuota(user=entry.user, hold=hold, ttl_s=TTL_S_MAX)
        decision = self._apply(QuotaOperation(reservation_id=entry.id, reserve=reserve))
        if decision.allowed:
            self.tokens[entry.user] += request.tokens
            if self._now_ms / 1000 - request.at_s <= SLA_S:
                self._in_sla.add(entry.id)
        else:
            self.throttled_attempts += 1
            result.throttle = dispatch_pb2.THROTTLE_SCOPE_USER
            result.retry_after_s = min(decision.throttle_delay_ms / 1000, RECHECK_S_MAX)
        claim = Claim(0, entry, self._tasks[entry.id], self._dispatcher.instance(instance_id), self._clock.monotonic())
        duration_s = request.service_s if decision.allowed else THROTTLED_ATTEMPT_S
        self._after(duration_s, partial(self._finish, claim, result))

    def claim_ahead(self, entry: QueueEntry) -> None:
        """Do nothing, because a start takes no time here."""

    def expire(self, entry: QueueEntry, error: str = "") -> None:
        raise AssertionError("no request expires")

    def resume(self, entry: QueueEntry, version: str = "") -> None:
        raise AssertionError("no request is paused")

    def park(self, entry: QueueEntry) -> None:
        raise AssertionError("the owner never stalls")

    def has_tasks_behind(self, entry: QueueEntry) -> bool:
        return False

    def _finish(self, claim: Claim, result: dispatch_pb2.AttemptResult) -> None:
        entry = claim.entry
        self._instance.occupy(self._assignments.pop(entry.id), -1)
        self._report_load()
        self._pool.move(entry, Phase.DELAYED if result.throttle else None)
        self._pool.after_end(claim, result)
        if result.throttle:
            entry.due_ms = self._clock.wall_ms() + round(1000 * result.retry_after_s)
            self._after(result.retry_after_s, partial(self._pool.release, entry))
        else:
            settle = SettleQuota(used={"tokens": self._requests[entry.id].tokens})
            self._apply(QuotaOperation(reservation_id=entry.id, settle=settle))

    def _apply(self, operation: QuotaOperation) -> QuotaDecision:
        self._ledger.supply(
            [self._rows.get(key) for key in self._ledger.begin(self._policy, self._now_ms, [operation])]
        )
        decision = self._ledger.apply(operation)
        assert not decision.HasField("error"), decision.error
        self._rows |= self._ledger.take_rows()
        return decision
