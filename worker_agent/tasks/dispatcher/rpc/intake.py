"""Take a batch of submissions to a dispatcher: authorize each, give it an id, validate it and charge its quota."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Mapping

from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.api.v1.task_pb2 import SubmitOutcome, SubmitTasksRequest, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, Forbidden, OutcomeUnknown, Overloaded, QuotaExceeded
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.common.tls.certificates import Identity
from coordinator.features.quotas.client import AsyncQuotasClient
from coordinator.features.tasks import model
from coordinator.features.tasks.settings import TaskSettings
from worker_agent.tasks.dispatcher.decisions.admission import admit
from worker_agent.tasks.dispatcher.host import Dispatchers
from worker_agent.tasks.dispatcher.rpc import deliveries, moves, queries
from worker_agent.tasks.dispatcher.rpc.callers import Callers, audit_refusal

QUOTA_TIMEOUT_S = 2.0
"""The rest of the batch waits for the ledger too."""
DELIVERY_TIMEOUT_S = 5.0
"""Outlasts the failover of the shard that remembers a webhook's event."""


class Intake:
    """The way into this worker's dispatchers, for all submissions."""

    def __init__(
        self, dispatchers: Dispatchers, callers: Callers, quotas: AsyncQuotasClient, settings: TaskSettings
    ) -> None:
        self._dispatchers = dispatchers
        self._callers = callers
        self._quotas = quotas
        self._settings = settings

    async def submit(
        self, request: SubmitTasksRequest, peer: Identity | None, terms: WorkerTerms | None = None
    ) -> list[SubmitOutcome]:
        """Return the outcome of each submission. Raises the errors of `Dispatchers.get` and `Dispatcher.submit`."""
        tasks, partition = list(request.tasks), request.partition
        dispatcher = await self._dispatchers.get(partition)
        router, pool, names = (
            self._dispatchers.router,
            model.split_partition(partition)[0],
            {each.name for each in tasks},
        )
        catalog = await router.catalog.get(
            lambda catalog: all(model.is_known_in(pool, name, catalog) for name in names)
        )
        unplaced = {index for index, task in enumerate(tasks) if not task.id}
        promised = {task.id for task in tasks if task.id and not task.is_redirected}
        callers = await self._callers.identify_each(peer, [each.credential for each in tasks], "SubmitTasks", terms)
        policy, secret = await self._quotas.policy_cache.get(), self._dispatchers.grants.keys().task_id_key
        outcomes: dict[int, SubmitOutcome] = {}
        gateways: dict[int, str] = {}
        events: list[int] = []
        journals = self._dispatchers.journals
        generations = dispatcher.machine.generations

        def remaining() -> list[int]:
            return [index for index in range(len(tasks)) if index not in outcomes]

        for index, (task, caller) in enumerate(zip(tasks, callers, strict=True)):
            if isinstance(caller, CoordinatorError):
                outcomes[index] = SubmitOutcome(error=encode_error(caller))
                continue
            model.add_nonce(task)
            try:
                generations.check(caller.user, caller.generation)
                if task.HasField("generation"):  # Before its large arguments are found to be missing.
                    generations.check(task.user, task.generation)
                caller.restrict(task, partition, catalog, self._settings)
                if caller.kind == "grant" and task.id and task.id != model.new_task_id(task, partition, secret):
                    raise Forbidden("a running task may only repeat the id that its child was given")
            except CoordinatorError as error:
                outcomes[index] = SubmitOutcome(error=encode_error(error))
                audit_refusal(caller.name, "SubmitTasks", error)
                continue
            gateway = (peer.id if peer else request.instance_id) if caller.kind == "token" else ""
            # Children, pipeline stages and restored records continue a submission that has been counted.
            is_new = not task.is_check and (task.is_scheduled or not (task.id or task.parent_id or task.is_redirected))
            if is_new and not task.is_counted and policy.is_limited(("submissions",), task.user, gateway):
                gateways[index] = gateway
            if task.credential.is_webhook and task.remember_s > 0 and not task.is_check:
                events.append(index)
            task.ClearField("credential")
            if not task.id:
                task.id = model.new_task_id(task, partition, secret, generations.of(task.user))
                if not task.HasField("generation"):  # An erasure from now on must refuse this id.
                    task.generation = generations.current(task.user)
        outcomes |= await _delivery_outcomes({index: deliveries.find_task(journals, tasks[index]) for index in events})
        events = [index for index in events if index not in outcomes]
        # This precedes the charge, because a deferred submission arrives again.
        indexes = remaining()
        screened = await self._dispatchers.arguments.screen(
            [tasks[each] for each in indexes], catalog, request.may_defer
        )
        outcomes |= {index: outcome for index, outcome in zip(indexes, screened, strict=True) if outcome}
        if indexes := [index for index in gateways if index not in outcomes]:
            refusals = await asyncio.gather(*(self._charge(tasks[index], gateways[index]) for index in indexes))
            refused = {index: refusal for index, refusal in zip(indexes, refusals, strict=True) if refusal}
            # A refusal says that there is no such task, which is untrue for a repetition of one that was accepted.
            keyed = [tasks[index].id for index in refused if tasks[index].idempotency_key]
            accepted = await queries.task_states(dispatcher, keyed)
            for index, refusal in refused.items():
                if tasks[index].id not in accepted:
                    outcomes[index] = SubmitOutcome(error=encode_error(refusal))
        if router.catalog.current.former_pools:
            moved = {index: tasks[index] for index in remaining() if index in unplaced}
            outcomes |= await moves.redirect(moved, partition, router, journals)
        for index in remaining():
            if tasks[index].is_check:
                try:
                    outcomes[index] = SubmitOutcome(id=admit(tasks[index], partition, catalog, self._settings, 0).id)
                except CoordinatorError as error:
                    outcomes[index] = SubmitOutcome(error=encode_error(error))
        if indexes := remaining():
            submitted = await dispatcher.submit([tasks[each] for each in indexes], catalog, promised)
            outcomes |= zip(indexes, submitted, strict=True)
        outcomes |= await _delivery_outcomes(
            {each: deliveries.record(journals, tasks[each], outcomes[each].id) for each in events if outcomes[each].id}
        )
        return [outcomes[index] for index in range(len(tasks))]

    async def _charge(self, task: TaskSubmission, gateway: str) -> CoordinatorError | None:
        """Count a submission, or return why it is refused."""
        try:
            async with asyncio.timeout(QUOTA_TIMEOUT_S):
                decision = await self._quotas.check(task.user, "submissions", instance=gateway)
        except TimeoutError:
            return Overloaded("timed out checking the submission quota; try again later")
        except CoordinatorError as error:
            return error
        if not decision.allowed:
            delay_s, is_user_limit = decision.throttle_delay_ms / 1000, decision.scope == "user"
            return QuotaExceeded(f"{decision.reason}; try again later", delay_s, is_user_limit=is_user_limit)
        return None


async def _delivery_outcomes(calls: Mapping[int, Awaitable[str | None]]) -> dict[int, SubmitOutcome]:
    """Run calls of `deliveries`, and return an outcome for each that finds an earlier task or fails."""
    outcomes: dict[int, SubmitOutcome] = {}

    async def run(index: int) -> None:
        try:
            if task_id := await asyncio.wait_for(calls[index], DELIVERY_TIMEOUT_S):
                outcomes[index] = SubmitOutcome(id=task_id, is_duplicate=True)
        except (CoordinatorError, TimeoutError) as error:
            problem = f"the record of webhook events is unavailable ({type(error).__name__}); deliver the event again"
            outcomes[index] = SubmitOutcome(error=encode_error(OutcomeUnknown(problem)))

    if calls:
        await asyncio.gather(*map(run, calls))
    return outcomes
