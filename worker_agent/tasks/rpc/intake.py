"""Take submissions to their owners: authorize each, give it an id, validate it, admit it and charge its quota."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.dispatch_pb2 import AttemptReply, OutboxMessage, TaskStatus
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.task_pb2 import SubmitOutcome, SubmitTasksRequest, TaskSubmission
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
)
from coordinator.common.model.keys import SYSTEM_PREFIX, check_key, key_hash
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import Identity, Role
from coordinator.fleet.quotas.client import AsyncQuotasClient
from coordinator.fleet.quotas.policy import QuotaRules
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.tasks.dispatcher.pool import Pool
from worker_agent.tasks.dispatcher.waiting_turns import Ticket
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.threads.rows import has_turn
from worker_agent.tasks.rpc.arguments.checker import ArgumentChecker
from worker_agent.tasks.rpc.callers import Caller, Callers, audit_refusal
from worker_agent.tasks.rpc.deliveries import Deliveries

QUOTA_TIMEOUT_S = 2.0
"""The timeout of a quota check. It is short, because the rest of the batch waits for it too."""
DELIVERY_TIMEOUT_S = 5.0
"""The timeout, in seconds, for looking up or storing a webhook delivery. It outlasts a failover of their shard."""
COMMIT_S = 2.0
"""The time kept for the commit, at most a quarter of the caller's timeout. A batch with less time left is refused, so
that overload does not leave outcomes unknown."""
STATUS_SLICE = 100
ACCEPT_SLICE = 20
"""How many submissions of a batch are stored between two checks of the event loop's budget."""


@dataclass(slots=True)
class _Item:
    """One submission of a batch. Each stage of `Intake.submit` either gives it an outcome or passes it on."""

    task: TaskSubmission
    outcome: SubmitOutcome | None = None
    is_webhook_event: bool = False
    """Whether the submission is a webhook event whose idempotency key is remembered for longer than its task."""
    needs_charge: bool = False
    gateway: str = ""
    """The id of the gateway instance whose submission quota is charged in addition to the user's, or ""."""
    refusal_if_new: CoordinatorError | None = None
    """A refusal by a quota or by admission control.

    It becomes the outcome unless the task exists already or is exempt.
    """
    is_new_turn: bool = False
    waited_s: float | None = None
    """Seconds for which the turn waited for admission control's decision, or None if it needed none."""


class Intake:
    """Passes all submissions and outbox messages to this worker's owners, and implements their `jobs.Cluster`."""

    def __init__(
        self,
        owners: Owners,
        router: TaskRouter,
        callers: Callers,
        quotas: AsyncQuotasClient,
        deliveries: Deliveries,
        settings: TaskSettings,
    ) -> None:
        self._owners = owners
        self._driver = owners.driver
        self._router = router
        self._callers = callers
        self._quotas = quotas
        self._deliveries = deliveries
        self._settings = settings
        self._waiting_turns: dict[str, asyncio.Event] = {}
        """By task id, an event for each turn in admission control. It is set once the turn is stored or given up."""
        self._budget = LoopBudget()
        self.arguments = ArgumentChecker(router.blobs)
        self._children_budget = LoopBudget()
        """One tick can start hundreds of checks, each of which goes on to store a child in the same iteration."""

    async def submit(
        self,
        request: SubmitTasksRequest,
        peer: Identity | None,
        constraints: WorkerConstraints | None,
        left_s: float | None,
    ) -> list[SubmitOutcome]:
        """Return the outcome of each submission. `left_s` is how long the caller waits.

        Raises:
            NotPrimary: The first submission has another owner. For any later one, this is only its outcome.
            Overloaded, TooFewReplicas: None was accepted.
            OutcomeUnknown: The owner was discarded. It may have stored only the first part of a large batch.
        """
        tasks = list(request.tasks)
        if not tasks:
            return []
        refuse_at_s = math.inf
        if left_s:
            refuse_at_s = asyncio.get_running_loop().time() + left_s - min(COMMIT_S, left_s / 4)
        for task in tasks:
            model.add_nonce(task)
            # Malformed names fail the whole call, because they decide which owner it is for.
            if task.user:
                check_key(task.user, "user")
            if task.parent_id:
                model.task_hash(task.parent_id)
        catalog = await self._router.catalog.get(lambda catalog: model.defines_all(catalog, tasks))
        credentials = [each.credential for each in tasks]
        callers = await self._callers.identify_each(peer, credentials, "SubmitTasks", constraints)
        policy = await self._quotas.policy_cache.get()
        # Last, because a router retries NotPrimary for the first submission only if the whole call fails with it.
        owner = await self._owners.at(key_hash(model.tenant_of(tasks[0])))

        gateway = peer.id if peer else request.instance_id
        items: list[_Item] = []
        for task, caller in zip(tasks, callers, strict=True):
            if items:
                await self._budget.wait()
            items.append(self._authorize(task, caller, owner=owner, catalog=catalog, policy=policy, gateway=gateway))
        await self._process(items, owner=owner, catalog=catalog, may_defer=request.may_defer, refuse_at_s=refuse_at_s)
        # Only gateways and the dashboard submit with a token. Without TLS, a gateway is known by naming its instance.
        may_be_dashboard = peer.role is Role.OPERATOR if peer else not request.instance_id
        if may_be_dashboard:
            _audit_submissions(items, callers)
        return [item.outcome for item in items]  # type: ignore[misc]  # Each has one by now.

    def _authorize(
        self,
        task: TaskSubmission,
        caller: Caller | CoordinatorError,
        *,
        owner: Owner,
        catalog: Catalog,
        policy: QuotaRules,
        gateway: str,
    ) -> _Item:
        """Check that the caller may submit a task, give the task its id, and note which later stages it needs."""
        if isinstance(caller, CoordinatorError):
            return _Item(task, SubmitOutcome(error=encode_error(caller)))
        task.ClearField("kept_key")
        if task.idempotency_key and owner.context.cluster_version() >= model.KEPT_KEYS_VERSION:
            _mark_key(task)  # Before `restrict` gives a user's key the reserved prefix.
        try:
            caller.restrict(task, catalog, self._settings)
            self._driver.apply(_identify, owner, task, caller)
        except CoordinatorError as error:
            audit_refusal(caller.name, "SubmitTasks", error)
            return _Item(task, SubmitOutcome(error=encode_error(error)))
        item = _Item(task, gateway=gateway if caller.kind == "token" else "")
        if not task.is_check:
            item.needs_charge = not task.is_counted and policy.is_limited(("submissions",), task.user, item.gateway)
            item.is_webhook_event = task.credential.is_webhook and task.remember_s > 0
        task.ClearField("credential")
        return item

    async def _process(
        self, items: list[_Item], *, owner: Owner, catalog: Catalog, may_defer: bool, refuse_at_s: float
    ) -> None:
        """Give every item an outcome: look up webhook events, validate, admit, charge, store, and record the events."""
        events = [item for item in items if item.is_webhook_event]
        if events:
            await asyncio.gather(*map(self._look_up_event, events))

        # Validation precedes the charge, because a deferred submission arrives again.
        unchecked = [item for item in items if item.outcome is None]
        refusals = await self.arguments.screen([item.task for item in unchecked], catalog, may_defer)
        valid = []
        for item, refusal in zip(unchecked, refusals, strict=True):
            item.outcome = refusal
            if refusal is None:
                valid.append(item)
        if not valid:
            return

        # A repeat through another gateway must not be told that nothing was stored, and its original be stored later.
        while valid[0].task.id in self._waiting_turns:
            await self._waiting_turns[valid[0].task.id].wait()
        ticket = self._driver.apply(_request_admission, owner, valid)
        if ticket:
            changed_tenants = await self._accept_if_admitted(valid, ticket, owner=owner, refuse_at_s=refuse_at_s)
        else:
            changed_tenants = await self._charge_and_accept(valid, owner, refuse_at_s)
        await self._driver.settle_all(changed_tenants)

        if events:
            await asyncio.gather(*(self._record_event(item) for item in valid if item.is_webhook_event))

    async def _accept_if_admitted(
        self, items: list[_Item], ticket: Ticket, *, owner: Owner, refuse_at_s: float
    ) -> set[Tenant]:
        """Wait until admission control admits or refuses a batch's new turns, then charge and store what may be stored.

        Always releases the ticket. Returns the `Tenant`s whose writes the caller must wait for.
        """
        has_left = self._waiting_turns.setdefault(ticket.entry.id, asyncio.Event())
        try:
            if not ticket.is_admitted and not ticket.refusal:
                await self._wait_for_admission(ticket, refuse_at_s)
            waited_s = owner.context.clock.monotonic() - ticket.arrived_s
            for item in items:
                if item.is_new_turn:
                    item.refusal_if_new = ticket.refusal
                    item.waited_s = waited_s
            if ticket.refusal:  # That needs no time for a commit.
                refuse_at_s = math.inf
            return await self._charge_and_accept(items, owner, refuse_at_s)
        finally:
            self._waiting_turns.pop(ticket.entry.id, None)
            has_left.set()
            self._driver.apply(self._pool_of(ticket).end_admission, ticket)

    async def _wait_for_admission(self, ticket: Ticket, refuse_at_s: float) -> None:
        """Return once a turn is admitted or refused."""
        decided = asyncio.Event()
        ticket.on_decided = decided.set
        try:
            async with asyncio.timeout_at(refuse_at_s if refuse_at_s < math.inf else None):
                await decided.wait()
        except TimeoutError:
            if not decided.is_set():
                self._driver.apply(self._pool_of(ticket).admission.refuse, ticket)

    def _pool_of(self, ticket: Ticket) -> Pool:
        return self._owners.node.dispatcher.pool(ticket.entry.pool)

    async def _charge_and_accept(self, valid: list[_Item], owner: Owner, refuse_at_s: float) -> set[Tenant]:
        # A refused turn is free, or a user would use up the quota by trying again.
        charges = [self._charge_item(item) for item in valid if item.needs_charge and not item.refusal_if_new]
        if charges:
            await asyncio.gather(*charges)
        try:
            if asyncio.get_running_loop().time() > refuse_at_s:
                raise Overloaded(f"worker {self._owners.worker_id} is overloaded; try again later", 1.0)
            self._owners.check_writable(owner, adds_tasks=True)
        except Overloaded:
            # The caller may have given up on a slow commit. Refusing its retry would leave the outcome unknown.
            if not self._driver.apply(_are_stored, owner, valid):
                raise
        now_ms = owner.context.clock.wall_ms()
        accept = partial(_accept, owner, now_ms, set())
        tenants = self._driver.apply(accept, valid[:ACCEPT_SLICE])
        for start in range(ACCEPT_SLICE, len(valid), ACCEPT_SLICE):
            await self._budget.wait()
            try:
                tenants |= self._driver.apply(accept, valid[start : start + ACCEPT_SLICE])
            except NotPrimary as error:
                raise OutcomeUnknown(f"the first tasks of the batch may have been stored: {error}") from None
        return tenants

    async def _look_up_event(self, item: _Item) -> None:
        """Answer a webhook event as a duplicate if it has been delivered before."""
        try:
            task_id = await asyncio.wait_for(self._deliveries.find_task(item.task), DELIVERY_TIMEOUT_S)
        except (CoordinatorError, TimeoutError) as error:
            item.outcome = _deliveries_unavailable(error)
            return
        if task_id:
            item.outcome = SubmitOutcome(id=task_id, is_duplicate=True)

    async def _record_event(self, item: _Item) -> None:
        """Remember a webhook event, if it has become a task."""
        if item.outcome is None or not item.outcome.id:
            return
        try:
            await asyncio.wait_for(self._deliveries.record(item.task, item.outcome.id), DELIVERY_TIMEOUT_S)
        except (CoordinatorError, TimeoutError) as error:
            item.outcome = _deliveries_unavailable(error)

    async def _charge_item(self, item: _Item) -> None:
        item.refusal_if_new = await self._charge(item.task, item.gateway)

    async def _charge(self, task: TaskSubmission, gateway: str) -> CoordinatorError | None:
        """Charge one submission to the quota. Return the error if it is refused, or else None."""
        try:
            async with asyncio.timeout(QUOTA_TIMEOUT_S):
                decision = await self._quotas.check(task.user, "submissions", instance=gateway)
        except TimeoutError:
            return Overloaded("timed out checking the submission quota; try again later", retry_after_s=1.0)
        except CoordinatorError as error:
            return error
        if not decision.allowed:
            delay_s = decision.throttle_delay_ms / 1000
            return QuotaExceeded(f"{decision.reason}; try again later", delay_s, is_user_limit=decision.scope == "user")
        return None

    async def apply_outbox_messages(self, place: int, sent: Sequence[OutboxMessage]) -> list[AttemptReply]:
        """Apply outbox messages for one key hash durably, and return their replies. Raises CoordinatorError."""
        submissions = [each.submission for each in sent if each.HasField("submission")]
        await self._router.catalog.get(lambda catalog: model.defines_all(catalog, submissions))
        owner = await self._owners.at(place)
        replies, tenants = self._driver.apply(owner.inbox.apply_all, sent)
        await self._driver.settle_all(tenants)
        return replies

    async def local_statuses(self, task_ids: Sequence[str]) -> list[TaskStatus]:
        """Return the statuses of those tasks that this worker would own, once they are durable."""
        statuses: list[tuple[Tenant, TaskStatus]] = []
        for count, task_id in enumerate(task_ids, 1):
            owner = self._owners.node.owner_at(model.task_hash(task_id))
            if owner:
                tenant = self._driver.apply(owner.table.gate_of, task_id)
                statuses.append((tenant, self._driver.apply(owner.queries.status_of, task_id)))
            if count % STATUS_SLICE == 0:
                await asyncio.sleep(0)
        await asyncio.gather(*map(self._driver.settle, {tenant for tenant, _ in statuses}))
        return [status for _, status in statuses]

    # The implementation of `jobs.Cluster`

    async def check_arguments(self, submission: TaskSubmission) -> None:
        catalog = await self._router.catalog.get(lambda catalog: model.defines_all(catalog, [submission]))
        await self._children_budget.wait()
        (refusal,) = await self.arguments.screen([submission], catalog, may_defer=False)
        if refusal:
            raise error_of_detail(refusal.error)

    async def charge(self, submission: TaskSubmission) -> None:
        policy = await self._quotas.policy_cache.get()
        if policy.is_limited(("submissions",), submission.user, ""):
            refusal = await self._charge(submission, gateway="")
            if refusal:
                raise refusal

    async def deliver(self, key_hash: int, sent: Sequence[OutboxMessage]) -> Sequence[AttemptReply]:
        if self._owners.node.owner_at(key_hash):
            return await self.apply_outbox_messages(key_hash, sent)
        return await self._router.deliver(key_hash, sent)

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, TaskStatus]:
        return await self._router.statuses(task_ids)


def _audit_submissions(items: list[_Item], callers: list[Caller | CoordinatorError]) -> None:
    """Add the accepted tasks that came with a token to the audit log."""
    for item, caller in zip(items, callers, strict=True):
        if isinstance(caller, Caller) and caller.kind == "token" and item.outcome and item.outcome.id:
            details = f"id={item.outcome.id} name={item.task.name} user={item.task.user}"
            audit.record(caller.name, audit.SUBMIT_ACTION, "ok", details)


def _mark_key(task: TaskSubmission) -> None:
    """Set `kept_key` if a submission's idempotency key must outlast its task's history."""
    is_recorded_elsewhere = task.credential.is_webhook and task.remember_s > 0  # See deliveries.py.
    if task.has_proxy_key or task.is_check or is_recorded_elsewhere:
        return
    task.kept_key.SetInParent()
    # The keys of brokers and cron have the reserved prefix.
    task.kept_key.is_bound = not task.credential.is_webhook and not task.idempotency_key.startswith(SYSTEM_PREFIX)


def _identify(owner: Owner, task: TaskSubmission, caller: Caller) -> None:
    """Set a submission's task id and user generation.

    Raises NotPrimary if the submission has another owner, and the errors of `Caller.check_access`.
    """
    tenant_name = model.tenant_of(task)
    if owner.is_closed or not owner.first_hash <= key_hash(tenant_name) <= owner.last_hash:
        raise NotPrimary("the task belongs to another shard")
    tenant = owner.tenant(tenant_name)
    caller.check_access(tenant)
    if task.thread:
        owner.threads.find(tenant, task.thread, caller.scope)
    # With the generation, an erasure from now on refuses this id.
    task.generation = tenant.generation.number
    task.id = model.new_task_id(task, owner.context.grants.keys().task_id_key, task.generation)


def _request_admission(owner: Owner, items: Iterable[_Item]) -> Ticket | None:
    """Set `is_new_turn` on a batch's new turns, and return an admission ticket for the first, if it needs one.

    Any later turns belong to the same thread, and share that ticket.
    """
    first = None
    for item in items:
        if item.task.is_interactive and not owner.is_closed:
            with suppress(CoordinatorError):  # Accepting it fails in the same way.
                entry = owner.acceptance.describe_new_turn(item.task)
                first = first or entry
                if first and entry:
                    item.is_new_turn = entry.priority >= first.priority  # A more urgent one is not refused with it.
    return owner.context.dispatcher.pool(first.pool).request_admission(first) if first else None


def _are_stored(owner: Owner, items: Iterable[_Item]) -> bool:
    task_ids = [item.task.id for item in items]
    return not owner.is_closed and all(owner.table.row(owner.table.gate_of(task_id), task_id) for task_id in task_ids)


def _accept(owner: Owner, now_ms: int, new_nonces: set[str], items: Iterable[_Item]) -> set[Tenant]:
    """Store the submissions that no quota or admission control has refused, and set the outcome of every item.

    All slices of a batch pass the same `now_ms` and `new_nonces`, to which this adds the nonces of the new tasks.
    Returns the `Tenant`s (each one user's stored rows) whose writes must be durable before the caller is answered.
    """
    if owner.is_closed:
        raise NotPrimary("the tasks' shard has another owner now")
    tenants: set[Tenant] = set()
    for item in items:
        task = item.task
        try:
            tenant = owner.tenant(model.tenant_of(task))
            tenants.add(tenant)
            tenant.cut()
            # A refusal would tell the caller that no task exists, which is untrue for a repeat of an accepted one.
            refusal = item.refusal_if_new
            if refusal and not (
                owner.table.row(tenant, task.id) or owner.acceptance.is_exempt_from_limits(tenant, task)
            ):
                item.outcome = SubmitOutcome(error=encode_error(refusal))
                continue
            is_in_order = not task.after_nonce or task.after_nonce in new_nonces
            is_new = owner.acceptance.accept(task, is_in_order=is_in_order, now_ms=now_ms, waited_s=item.waited_s)
            if is_new:
                new_nonces.add(task.nonce)
            item.outcome = SubmitOutcome(id=task.id, is_duplicate=not is_new)
            row = owner.table.row(tenant, task.id) if task.thread else None
            if row:
                if not is_new and not has_turn(tenant, row.task):
                    raise InvalidRequest("the message was posted to a thread that is deleted now; give it another id")
                item.outcome.thread_position = row.task.thread_position
        except CoordinatorError as error:
            item.outcome = SubmitOutcome(error=encode_error(error))
    return tenants


def _deliveries_unavailable(error: Exception) -> SubmitOutcome:
    problem = f"the record of webhook events is unavailable ({type(error).__name__}); deliver the event again"
    return SubmitOutcome(error=encode_error(OutcomeUnknown(problem)))
