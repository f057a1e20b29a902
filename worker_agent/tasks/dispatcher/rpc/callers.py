"""Decide what the caller of a TaskService method may do.

A call is made with the authority of a certificate, a token that a gateway forwards, or the grant of a running attempt.
A gateway also vouches for its app's webhooks. One batch of submissions or waits can hold the items of many callers,
so a refusal fails only its own item.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from typing import Literal, NamedTuple

from google.protobuf.message import DecodeError

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.api.v1.keys_pb2 import Grant
from coordinator.api.v1.task_pb2 import TASK_STATE_EXPIRED, Task, TaskCredential, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, Unauthenticated
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import Identity, Role
from coordinator.features.auth.keys.grants import SIGNATURE_BYTES, Grants, pool_of_grant
from coordinator.features.auth.tokens.verifier import TokenVerifier
from coordinator.features.tasks import model
from coordinator.features.tasks.catalog_cache import CatalogCache
from coordinator.features.tasks.ownership import (
    require_cross_user,
    require_cross_user_caller,
    require_webhooks,
    stages_of,
)
from coordinator.features.tasks.settings import TaskSettings

GRANT_METHODS = frozenset(
    {
        "SubmitTasks",
        "GetTask",
        "WaitTasks",
        "CancelTask",
        "SignalTask",
        "ResolveDeadLetters",
        "GetTaskWaits",
        "TakePending",
        "AskForTurn",
    }
)
VERIFIED_TOGETHER = 50
"""Credentials per event loop iteration. Fifty new user tokens take about 10 ms."""
_ABOUT_OTHERS = re.compile(r"; other tasks queued at .*|(?<=it awaits the result) of task .*")


class Caller(NamedTuple):
    """On whose behalf a call is made. Its methods are pure."""

    kind: Literal["shard worker", "certificate", "token", "grant"]
    name: str
    """For the audit log."""
    scope: Scope = Scope()
    task_id: str = ""
    """The task of a grant."""
    user: str = ""
    generation: int = 0
    """Those of that task."""
    instance_pool: str = ""
    """That task's pool, if a stateless instance holds it."""

    def generation_of(self, user: str) -> int | None:
        """Return the generation that limits what the caller does for a user, if one does."""
        return self.generation if user and user == self.user else None

    def check_origin(self, submission: TaskSubmission) -> None:
        """Raise Forbidden if a submission claims an id, a parent or a pipeline position that is not the caller's."""
        if self.kind != "shard worker" and (
            (submission.id and self.kind != "grant")  # `Intake` checks that of a child.
            or submission.schedule
            or submission.is_committed
            or submission.is_redirected
            or submission.is_counted
            or submission.HasField("pipeline")
            or not submission.parent_id == submission.caller_id == self.task_id
        ):
            raise Forbidden(
                "only the cluster may set id, parent_id, caller_id, pipeline, schedule, is_counted, "
                "is_committed and is_redirected"
            )

    def restrict(self, submission: TaskSubmission, partition: str, catalog: Catalog, settings: TaskSettings) -> None:
        """Check a submission against the scope, and give it the caller's highest class.

        Raises:
            Forbidden: It is outside the scope.
            InvalidRequest: It is invalid.
        """
        self.check_origin(submission)
        if self.instance_pool:
            _check_instance(submission.name, self.instance_pool, catalog, settings)
        elif submission.instance_pool:
            try:
                _check_instance(submission.name, submission.instance_pool, catalog, settings)
            except Forbidden as error:  # Timers and pipelines repeat a submission after any other kind of error.
                raise InvalidRequest(str(error)) from None
        if self.kind not in ("token", "grant"):
            return
        if (generation := self.generation_of(submission.user)) is not None:
            submission.generation = generation
        explicit = model.CLASSES.get(submission.priority)
        self.scope.check(submission.user, submission.name, explicit.name if explicit else "")
        submission.priority_max = model.parse_priority(self.scope.priority_max)
        if submission.idempotency_key.startswith(SYSTEM_PREFIX):
            raise InvalidRequest("the idempotency key starts with a reserved prefix; use another key")
        if partition not in model.possible_partitions(submission, catalog):
            raise InvalidRequest(f"task {submission.name} does not belong to {partition}; submit it again")
        if self.kind == "token" and self.scope.user is not None:
            self._check_user_token(submission, catalog, settings)

    def _check_user_token(self, submission: TaskSubmission, catalog: Catalog, settings: TaskSettings) -> None:
        """Keep a user from taking more of the pool, or more authority, than the application intends."""
        definition, pipeline = model.find_definition(catalog, submission.name), catalog.pipelines.get(submission.name)
        default = (pipeline and pipeline.priority) or definition.priority or model.DEFAULT_PRIORITY
        if not self.scope.priority_max and 0 < submission.priority < default:
            raise Forbidden(f"the token may not raise the class of {submission.name}; omit `priority`")
        stages = [catalog.tasks.get(each.task, definition) for each in pipeline.stages] if pipeline else [definition]
        if self.scope.tasks is None and any(stage.cross_user for stage in stages):
            raise Forbidden(f"task {submission.name} can act for other users; use a token that lists it by name")
        for option in ("timeout_s", "attempts_max"):
            limit = min(getattr(stage, option) or getattr(settings, option) for stage in stages)
            if (value := getattr(submission, option)) > limit:
                raise Forbidden(f"{option} is {value:g}; a user's token may use at most {limit:g}")

    def redact(self, task: Task) -> Task:
        """Return a task without what its wait reason tells about other users' tasks."""
        if self.scope.user is not None and (task.waiting_reason or task.state == TASK_STATE_EXPIRED):
            task = copy(task)
            del task.wait.children[:]
            task.waiting_reason, task.error = (
                _ABOUT_OTHERS.sub("", text) for text in (task.waiting_reason, task.error)
            )
        return task


class Callers:
    """Verifies credentials on a shard worker."""

    def __init__(self, tokens: TokenVerifier, grants: Grants, catalog: CatalogCache, settings: TaskSettings) -> None:
        self._tokens = tokens
        self._grants = grants
        self._catalog = catalog
        self._settings = settings

    async def identify(
        self, peer: Identity | None, credential: TaskCredential, method: str, terms: WorkerTerms | None = None
    ) -> Caller:
        """Return the caller of a method. Raises Unauthenticated or Forbidden.

        `peer` is None without TLS. An instance can submit and await the tasks of webhooks only where `terms` is passed.
        """
        if credential.is_webhook:
            if peer and peer.role is Role.INSTANCE:
                require_webhooks(peer.id, terms, self._settings)
            return Caller("token", _name(peer))  # Like a service's token, it has no say in ids and parents.
        if credential.HasField("token"):
            token = await self._tokens.authorize(credential.token, f"/coordinator.api.v1.TaskService/{method}")
            return Caller("token", f"token/{token.name}", token.scope)
        if credential.HasField("grant"):
            return await self._attempt(peer, credential.grant, method)
        if peer and peer.role is Role.INSTANCE:
            raise Forbidden(f"instance {peer.id} sent no token or grant for {method}; call a worker that holds shards")
        return Caller("shard worker" if peer is None or peer.role is Role.WORKER else "certificate", _name(peer))

    async def identify_each(
        self,
        peer: Identity | None,
        credentials: Sequence[TaskCredential],
        method: str,
        terms: WorkerTerms | None = None,
    ) -> list[Caller | CoordinatorError]:
        """Return the caller of each item of a batch, or why it is refused. Refusals are audited."""

        async def identify(key: tuple[str, bytes, bool]) -> None:
            try:
                found[key] = await self.identify(peer, distinct[key], method, terms)
            except CoordinatorError as error:
                found[key] = error
                audit_refusal(_name(peer), method, error)

        keys = [(each.token, each.grant, each.is_webhook) for each in credentials]
        distinct = dict(zip(keys, credentials, strict=True))
        found: dict[tuple[str, bytes, bool], Caller | CoordinatorError] = {}
        if len(unverified := list(distinct)) == 1:
            await identify(unverified.pop())
        for start in range(0, len(unverified), VERIFIED_TOGETHER):  # Unknown tokens wait for the same fetch.
            await asyncio.gather(*map(identify, unverified[start : start + VERIFIED_TOGETHER]))
        return [found[key] for key in keys]

    async def _attempt(self, peer: Identity | None, signed: bytes, method: str) -> Caller:
        holder = peer.id if peer else ""
        if peer is None:
            with suppress(DecodeError):
                holder = Grant.FromString(signed[:-SIGNATURE_BYTES]).instance_id
        grant = self._grants.verify(signed, holder)
        if method not in GRANT_METHODS:
            raise Forbidden(f"a running task may not call {method}")
        definition = (await self._catalog.get(lambda catalog: grant.task_name in catalog.tasks)).tasks.get(
            grant.task_name
        )
        pool = pool_of_grant(grant) if peer and peer.role is Role.INSTANCE else ""
        if definition and pool:
            # It can take a task that a shard worker has registered, without registering anything itself.
            require_cross_user(holder, definition, self._settings.pool(pool))
        limit = model.CLASSES[grant.priority_max].name if grant.priority_max else ""
        scope = Scope.of_handler(grant.user, bool(definition and definition.cross_user), limit)
        return Caller("grant", f"task/{grant.task_name}", scope, grant.task_id, grant.user, grant.generation, pool)


def _check_instance(name: str, pool: str, catalog: Catalog, settings: TaskSettings) -> None:
    if name in catalog.pipelines:
        require_cross_user_caller(name, stages_of(catalog.pipelines[name], catalog.tasks), settings.pool(pool))
    elif name in catalog.tasks:
        require_cross_user_caller(name, [catalog.tasks[name]], settings.pool(pool))


def audit_refusal(caller_name: str, method: str, error: CoordinatorError) -> None:
    """Audit an error that fails one item of a batch, if it is a refusal. The interceptor sees only failed calls."""
    if isinstance(error, Forbidden | Unauthenticated):
        audit.refused(caller_name, f"TaskService/{method}", str(error))


def _name(peer: Identity | None) -> str:
    return f"{peer.role.value}/{peer.id}" if peer else "anonymous"
