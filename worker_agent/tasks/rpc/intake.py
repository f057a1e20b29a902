"""Take submissions to their owners: authorize each, give it an id, validate it and charge its quota."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Mapping, Sequence

from coordinator.api.v1.dispatch_pb2 import AttemptReply, Letter, TaskStatus
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.task_pb2 import SubmitOutcome, SubmitTasksRequest, TaskSubmission
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    QuotaExceeded,
)
from coordinator.common.model.keys import check_key, key_hash
from coordinator.common.rpc.errors import error_of_detail
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.tls.certificates import Identity
from coordinator.features.quotas.client import AsyncQuotasClient
from coordinator.features.tasks import model
from coordinator.features.tasks.router import TaskRouter
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.tasks.owner import letters, queries, threads
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.rows import Home
from worker_agent.tasks.rpc.arguments.checker import ArgumentChecker
from worker_agent.tasks.rpc.callers import Caller, Callers, audit_refusal
from worker_agent.tasks.rpc.deliveries import Deliveries

QUOTA_TIMEOUT_S = 2.0
"""The timeout of a quota check. It is short, because the rest of the batch waits for it too."""
DELIVERY_TIMEOUT_S = 5.0
"""The timeout for the record of webhook events. It outlasts a failover of the shard that stores the record."""
COMMIT_S = 2.0
"""The time kept for the commit, at most a quarter of the caller's timeout. A batch with less time left is refused, so
that overload does not leave outcomes unknown."""
STATUS_SLICE = 100


class Intake:
    """Passes all submissions and letters to this worker's owners, and implements their `jobs.Cluster`."""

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
        self.arguments = ArgumentChecker(router.blobs)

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
            OutcomeUnknown: The owner was discarded.
        """
        tasks, loop = list(request.tasks), asyncio.get_running_loop()
        refuse_at_s = loop.time() + left_s - min(COMMIT_S, left_s / 4) if left_s else float("inf")
        for task in tasks:
            model.add_nonce(task)
            if task.user:
                check_key(task.user, "user")
            if task.parent_id:
                model.task_hash(task.parent_id)
        if not tasks:
            return []
        catalog = await self._router.catalog.get(lambda catalog: model.defines_all(catalog, tasks))
        credentials = [each.credential for each in tasks]
        callers = await self._callers.identify_each(peer, credentials, "SubmitTasks", constraints)
        policy = await self._quotas.policy_cache.get()
        # Last, because a router retries NotPrimary for the first submission only if the whole call fails with it.
        owner = await self._owners.at(key_hash(model.home_of(tasks[0])))
        outcomes: dict[int, SubmitOutcome] = {}
        gateways: dict[int, str] = {}
        events: list[int] = []
        pending = dict(enumerate(tasks))
        for index, (task, caller) in enumerate(zip(tasks, callers, strict=True)):
            if isinstance(caller, CoordinatorError):
                outcomes[index] = SubmitOutcome(error=encode_error(caller))
                continue
            try:
                caller.restrict(task, catalog, self._settings)
                self._driver.apply(_identify, owner, task, caller)
            except CoordinatorError as error:
                outcomes[index] = SubmitOutcome(error=encode_error(error))
                audit_refusal(caller.name, "SubmitTasks", error)
                continue
            gateway = (peer.id if peer else request.instance_id) if caller.kind == "token" else ""
            if not task.is_check and not task.is_counted and policy.is_limited(("submissions",), task.user, gateway):
                gateways[index] = gateway
            if task.credential.is_webhook and task.remember_s > 0 and not task.is_check:
                events.append(index)
            task.ClearField("credential")
        if events:
            outcomes |= await _delivery_outcomes({index: self._deliveries.find_task(tasks[index]) for index in events})
        # This precedes the charge, because a deferred submission arrives again.
        if outcomes:
            pending = {index: task for index, task in pending.items() if index not in outcomes}
        screened = await self.arguments.screen(list(pending.values()), catalog, request.may_defer)
        for index, outcome in zip(list(pending), screened, strict=True):
            if outcome:
                outcomes[index] = outcome
                del pending[index]
        refusals: dict[int, CoordinatorError | None] = {}
        if gateways and (indexes := [index for index in gateways if index in pending]):
            charged = await asyncio.gather(*(self._charge(tasks[index], gateways[index]) for index in indexes))
            refusals = dict(zip(indexes, charged, strict=True))
        if pending:
            try:
                if loop.time() > refuse_at_s:
                    raise Overloaded(f"worker {self._owners.worker_id} is overloaded; try again later", 1.0)
                self._owners.check_writable(owner, adds_tasks=True)
            except Overloaded:
                # The caller may have given up on a slow commit. Refusing its retry would leave the outcome unknown.
                if not self._driver.apply(_are_stored, owner, pending.values()):
                    raise
            await self._driver.settle_all(self._driver.apply(_accept, owner, pending, refusals, outcomes))
        if events:
            accepted = [each for each in events if each in pending and outcomes[each].id]
            outcomes |= await _delivery_outcomes(
                {each: self._deliveries.record(tasks[each], outcomes[each].id) for each in accepted}
            )
        return [outcomes[index] for index in range(len(tasks))]

    async def _charge(self, task: TaskSubmission, gateway: str) -> CoordinatorError | None:
        """Count a submission, or return why it is refused."""
        try:
            async with asyncio.timeout(QUOTA_TIMEOUT_S):
                decision = await self._quotas.check(task.user, "submissions", instance=gateway)
        except TimeoutError:
            return Overloaded("timed out checking the submission quota; try again later", retry_after_s=1.0)
        except CoordinatorError as error:
            return error
        if not decision.allowed:
            delay_s, is_user_limit = decision.throttle_delay_ms / 1000, decision.scope == "user"
            return QuotaExceeded(f"{decision.reason}; try again later", delay_s, is_user_limit=is_user_limit)
        return None

    async def apply_letters(self, place: int, sent: Sequence[Letter]) -> list[AttemptReply]:
        """Apply letters for one key hash, and return their replies once that is durable. Raises CoordinatorError."""
        submissions = [each.submission for each in sent if each.HasField("submission")]
        await self._router.catalog.get(lambda catalog: model.defines_all(catalog, submissions))
        owner = await self._owners.at(place)
        replies, homes = self._driver.apply(letters.apply_all, owner, sent)
        await self._driver.settle_all(homes)
        return replies

    async def local_statuses(self, task_ids: Sequence[str]) -> list[TaskStatus]:
        """Return the statuses of those tasks that this worker would own, once they are durable."""
        statuses: list[tuple[Home, TaskStatus]] = []
        for count, task_id in enumerate(task_ids, 1):
            if owner := self._owners.node.owner_at(model.task_hash(task_id)):
                statuses.append((owner.gate_of(task_id), self._driver.apply(queries.status_of, owner, task_id)))
            if count % STATUS_SLICE == 0:
                await asyncio.sleep(0)
        await asyncio.gather(*map(self._driver.settle, {home for home, _ in statuses}))
        return [status for _, status in statuses]

    # What owners need of the cluster

    async def check_arguments(self, submission: TaskSubmission) -> None:
        catalog = await self._router.catalog.get(lambda catalog: model.defines_all(catalog, [submission]))
        for outcome in filter(None, await self.arguments.screen([submission], catalog, may_defer=False)):
            raise error_of_detail(outcome.error)

    async def charge(self, submission: TaskSubmission) -> None:
        is_limited = (await self._quotas.policy_cache.get()).is_limited(("submissions",), submission.user, "")
        if is_limited and (refusal := await self._charge(submission, "")):
            raise refusal

    async def deliver(self, key_hash: int, sent: Sequence[Letter]) -> Sequence[AttemptReply]:
        if self._owners.node.owner_at(key_hash):
            return await self.apply_letters(key_hash, sent)
        return await self._router.deliver(key_hash, sent)

    async def statuses(self, task_ids: Iterable[str]) -> dict[str, TaskStatus]:
        return await self._router.statuses(task_ids)


def _identify(owner: Owner, task: TaskSubmission, caller: Caller) -> None:
    """Give a submission its id. Raises NotPrimary if it has another owner, or like `Caller.check_access`."""
    if owner.is_closed or not owner.first_hash <= key_hash(name := model.home_of(task)) <= owner.last_hash:
        raise NotPrimary("the task belongs to another shard")
    caller.check_access(home := owner.home(name))
    if task.thread:
        threads.find(home, task.thread, caller.scope)
    # With the generation, an erasure from now on refuses this id.
    task.generation = home.generation.number
    task.id = model.new_task_id(task, owner.context.grants.keys().task_id_key, task.generation)


def _are_stored(owner: Owner, tasks: Iterable[TaskSubmission]) -> bool:
    return not owner.is_closed and all(owner.row(owner.gate_of(each.id), each.id) for each in tasks)


def _accept(
    owner: Owner,
    pending: Mapping[int, TaskSubmission],
    refusals: Mapping[int, CoordinatorError | None],
    outcomes: dict[int, SubmitOutcome],
) -> set[Home]:
    """Store submissions, each unless its quota has refused it. Add their outcomes, and return their homes."""
    if owner.is_closed:
        raise NotPrimary("the tasks' shard has another owner now")
    homes: set[Home] = set()
    new_nonces: set[str] = set()
    now_ms = owner.clock.wall_ms()
    for index, task in pending.items():
        try:
            homes.add(home := owner.home(model.home_of(task)))
            home.cut()
            # A refusal would tell the caller that no task exists, which is untrue for a repeat of an accepted one.
            if (refusal := refusals.get(index)) and not owner.row(home, task.id):
                raise refusal
            is_in_order = not task.after_nonce or task.after_nonce in new_nonces
            if is_new := owner.accept(task, is_in_order=is_in_order, now_ms=now_ms):
                new_nonces.add(task.nonce)
            outcomes[index] = SubmitOutcome(id=task.id, is_duplicate=not is_new)
            if task.thread and (row := owner.row(home, task.id)):
                if not is_new and not threads.has_turn(home, row.task):
                    raise InvalidRequest("the message was posted to a thread that is deleted now; give it another id")
                outcomes[index].thread_position = row.task.thread_position
        except CoordinatorError as error:
            outcomes[index] = SubmitOutcome(error=encode_error(error))
    return homes


async def _delivery_outcomes(calls: Mapping[int, Awaitable[str | None]]) -> dict[int, SubmitOutcome]:
    """Run calls of `Deliveries`, and return an outcome for each that finds an earlier task or fails."""
    outcomes: dict[int, SubmitOutcome] = {}

    async def run(index: int) -> None:
        try:
            if task_id := await asyncio.wait_for(calls[index], DELIVERY_TIMEOUT_S):
                outcomes[index] = SubmitOutcome(id=task_id, is_duplicate=True)
        except (CoordinatorError, TimeoutError) as error:
            problem = f"the record of webhook events is unavailable ({type(error).__name__}); deliver the event again"
            outcomes[index] = SubmitOutcome(error=encode_error(OutcomeUnknown(problem)))

    await asyncio.gather(*map(run, calls))
    return outcomes
