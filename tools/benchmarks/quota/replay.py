"""Replay LLM requests through the real dispatcher and ledger machines, in virtual time and without I/O.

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

from coordinator.api.v1 import catalog_pb2, dispatch_pb2, task_pb2
from coordinator.api.v1.quota_pb2 import QuotaDecision, QuotaOperation, ReserveQuota, SettleQuota
from coordinator.features.quotas.model import TTL_S_MAX
from coordinator.features.quotas.policy import Policy, Rule, Subject
from coordinator.features.tasks.model import CLASSES, DEFAULT_PRIORITY
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.quotas.instance import RECHECK_S_MAX
from worker_agent.quotas.ledger import Ledger
from worker_agent.tasks.dispatcher.machine import DispatchMachine
from worker_agent.tasks.owner.admission import admit

USERS = 50
LOAD = 1.1
THROTTLED_ATTEMPT_S = 0.02
"""How long a throttled attempt holds its slot."""
SLA_S = CLASSES[DEFAULT_PRIORITY].sla_s

_CATALOG = catalog_pb2.Catalog(tasks={"chat": catalog_pb2.TaskDefinition(name="chat", pool="gpt")})
_SETTINGS = TaskSettings(lease_s=3_600)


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


class Replay:
    """One run over requests that are sorted by time, starting at zero."""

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
        self._policy = Policy([Rule(Subject("cluster"), profile="unlimited"), rule])
        self._machine, self._ledger = DispatchMachine(_SETTINGS, "gpt", rng), Ledger()
        self._tasks: dict[str, task_pb2.Task] = {}
        self._rows: dict[str, bytes | None] = {}
        self._events: list[tuple[int, int, Callable[[], None]]] = []
        self._order, self._now_ms = count(), 0
        self._requests = {f"gpt.0.{index:024x}": each for index, each in enumerate(requests)}
        self._in_sla: set[str] = set()
        hello = dispatch_pb2.ExecutorHello(instance_id="w1", task_names=["chat"])
        status = dispatch_pb2.InstanceStatus(slots=self.slots, health="healthy")
        self._machine.on_frame("w1", dispatch_pb2.ExecutorFrame(hello=hello, status=status))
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
        machine = self._machine
        self._now_ms = max(self._now_ms + 1, math.ceil(min(self._events[0][0], 1000 * machine.wake_at_s)))
        machine.begin(self._now_ms / 1000, self._now_ms)
        while self._events and self._events[0][0] <= self._now_ms:
            heapq.heappop(self._events)[2]()
        while missing := machine.advance():
            machine.supply(self._tasks[entry.id] for entry in missing)
        turn = machine.table.take_turn()
        self._tasks |= turn.changed
        for assignment in turn.frames["w1"].assignments:
            self._start(assignment)

    def _submit(self, task_id: str, user: str) -> None:
        submission = task_pb2.TaskSubmission(id=task_id, name="chat", user=user)
        self._machine.submit(admit(submission, "gpt.0", _CATALOG, _SETTINGS, self._now_ms))

    def _start(self, assignment: dispatch_pb2.TaskAssignment) -> None:
        task_id, request = assignment.task_id, self._requests[assignment.task_id]
        hold = {"tokens": request.prompt_tokens + self._reply_tokens_max, "concurrency": 1}
        reserve = ReserveQuota(user=assignment.user, hold=hold, ttl_s=TTL_S_MAX)
        decision = self._apply(QuotaOperation(reservation_id=task_id, reserve=reserve))
        result = dispatch_pb2.AttemptResult(task_id=task_id, attempt=assignment.attempt)
        if decision.allowed:
            result.outcome = task_pb2.ATTEMPT_OUTCOME_SUCCEEDED
            self.tokens[assignment.user] += request.tokens
            if self._now_ms / 1000 - request.at_s <= SLA_S:
                self._in_sla.add(task_id)
        else:
            self.throttled_attempts += 1
            result.outcome, result.throttle = task_pb2.ATTEMPT_OUTCOME_RELEASED, dispatch_pb2.THROTTLE_SCOPE_USER
            result.retry_after_s = min(decision.throttle_delay_ms / 1000, RECHECK_S_MAX)
        self._after(request.service_s if decision.allowed else THROTTLED_ATTEMPT_S, partial(self._finish, result))

    def _finish(self, result: dispatch_pb2.AttemptResult) -> None:
        if not result.throttle:
            settle = SettleQuota(used={"tokens": self._requests[result.task_id].tokens})
            self._apply(QuotaOperation(reservation_id=result.task_id, settle=settle))
        self._machine.on_frame("w1", dispatch_pb2.ExecutorFrame(results=[result]))

    def _apply(self, operation: QuotaOperation) -> QuotaDecision:
        self._ledger.supply(
            [self._rows.get(key) for key in self._ledger.begin(self._policy, self._now_ms, [operation])]
        )
        decision = self._ledger.apply(operation)
        assert not decision.HasField("error"), decision.error
        self._rows |= self._ledger.take_rows()
        return decision
