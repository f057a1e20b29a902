"""Decide what the caller of a TaskService method may do.

A call has the permissions of a certificate, a token that a gateway forwards, or the grant of a running attempt.
A gateway also vouches for its app's webhooks. A grant reaches only blobs.
One batch of submissions or waits can hold the items of many callers,
so a refusal fails only its own item.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Literal, NamedTuple

from google.protobuf.message import DecodeError

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.keys_pb2 import Grant
from coordinator.api.v1.task_pb2 import TaskCredential, TaskInfo, TaskSubmission
from coordinator.apps.threads.model import PHONE_THREAD
from coordinator.apps.tokens.verifier import TokenVerifier
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.errors import CoordinatorError, Forbidden, InvalidRequest, Unauthenticated, UserSuspended
from coordinator.common.model.keys import SYSTEM_PREFIX, SYSTEM_USER, key_hash, reserved_user
from coordinator.common.model.options import DAY_S
from coordinator.common.model.scope import Scope
from coordinator.common.tls import audit
from coordinator.common.tls.certificates import Identity, Role
from coordinator.features.auth.keys.grants import SIGNATURE_BYTES, Grants
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.catalog_cache import CatalogCache
from coordinator.fleet.tasks.ownership import require_cross_user, require_webhooks
from coordinator.fleet.tasks.waits import USER
from worker_agent.tasks.owner import views
from worker_agent.tasks.owner.host import Owners
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.reading import queries
from worker_agent.tasks.owner.store.tenant import Tenant

VERIFIED_TOGETHER = 50
"""How many credentials are verified per event loop iteration. Fifty new user tokens take about 10 ms."""


class Caller(NamedTuple):
    """The identity and rights with which a call is made. Its methods are pure."""

    kind: Literal["shard worker", "certificate", "token", "grant"]
    name: str
    """The caller's name in the audit log, such as "token/NAME"."""
    scope: Scope = Scope()
    task_id: str = ""
    """For a grant, the id of its task."""
    user: str = ""
    generation: int = 0
    """For a grant, the generation number of `user`, who is the user of the grant's task."""
    issued_ms: float | None = None
    """The Unix time in ms at which a user token was issued, which `check_access` compares with the user's erasure.

    With infinity, as for a service token, only suspension is checked. With None, `check_access` checks nothing.
    """
    is_webhook: bool = False
    """Whether it is a gateway that vouches for a webhook or a phone call."""
    is_reader: bool = False
    """Whether it has the reader role, which sees no text from an app."""

    def check_access(self, tenant: Tenant) -> None:
        """Raise Unauthenticated for a token from before its user's erasure, or UserSuspended."""
        if self.issued_ms is None:
            return
        if self.issued_ms < tenant.generation.number:
            raise Unauthenticated("the token was issued before its user was erased or restored; get a new one")
        if tenant.is_suspended:
            raise UserSuspended(f"user {tenant.user[:100]!r} is suspended; an operator can resume them")

    def check_thread(self, thread: str) -> None:
        """Raise Forbidden unless the caller may follow a thread, or stop and answer its turns.

        `thread` is "" for a task that belongs to no thread.
        """
        if self.is_webhook and thread != PHONE_THREAD:
            raise Forbidden(f"without a token, a gateway reaches only the thread {PHONE_THREAD!r} and its turns")

    def generation_of(self, user: str) -> int | None:
        """Return the user's generation in the caller's grant, or None if the caller has no grant for this user."""
        return self.generation if user and user == self.user else None

    def check_origin(self, submission: TaskSubmission) -> None:
        """Raise Forbidden if a submission sets fields that only the cluster may set."""
        is_placed = submission.id or submission.parent_id or submission.caller_id or submission.HasField("pipeline")
        is_trusted = self.kind == "shard worker"
        if submission.HasField("cluster_version"):
            raise Forbidden("only the cluster may set cluster_version")
        if is_placed or submission.schedule or submission.is_committed or (submission.is_counted and not is_trusted):
            raise Forbidden(
                "only the cluster may set id, parent_id, caller_id, pipeline, schedule, is_counted and is_committed"
            )
        key = submission.idempotency_key
        if key.startswith(SYSTEM_PREFIX) and not is_trusted:
            is_webhook_key = submission.credential.is_webhook and key.startswith(model.WEBHOOK_KEY_PREFIX)
            if not is_webhook_key:
                raise InvalidRequest("the idempotency key starts with a reserved prefix; use another key")

    def restrict(self, submission: TaskSubmission, catalog: Catalog, settings: TaskSettings) -> None:
        """Check a submission against the scope, and set its `priority_max` from that scope.

        Raises:
            Forbidden: It is outside the scope.
            InvalidRequest: It is invalid.
        """
        self.check_origin(submission)
        if submission.user.startswith(SYSTEM_PREFIX):
            raise InvalidRequest(f"user {submission.user[:40]!r} starts with a reserved prefix; use another name")
        if self.kind != "token":
            return
        if SYSTEM_USER.fullmatch(submission.user) and not submission.credential.is_webhook:
            raise reserved_user(submission.user)
        explicit = model.CLASSES.get(submission.priority)
        self.scope.check(submission.user, submission.name, explicit.name if explicit else "")
        submission.priority_max = model.parse_priority(self.scope.priority_max)
        if self.scope.user is not None:
            self._check_user_token(submission, catalog, settings)
            submission.fails_over_budget = True  # A backlog would spend the next budget after the token has expired.
            if submission.idempotency_key:  # A user could otherwise take a key that the application is about to use.
                submission.idempotency_key = f"{SYSTEM_PREFIX}user/{submission.idempotency_key}"

    def _check_user_token(self, submission: TaskSubmission, catalog: Catalog, settings: TaskSettings) -> None:
        """Keep a user from taking more of the pool, or more permissions, than the application intends."""
        if submission.delay_s > 0:
            self.scope.check_may_schedule("delay a task")
        # A deadline replaces the class's time to live, so a long one would let a backlog spend each new day's budget.
        if submission.deadline_s > DAY_S:
            self.scope.check_may_schedule("set a deadline of more than a day")
        definition = model.find_definition(catalog, submission.name)
        pipeline = catalog.pipelines.get(submission.name)
        check_class_not_raised(submission, catalog, default=model.DEFAULT_PRIORITY)
        stages = [catalog.tasks.get(each.task, definition) for each in pipeline.stages] if pipeline else [definition]
        if self.scope.tasks is None and any(stage.cross_user for stage in stages):
            raise Forbidden(f"task {submission.name} can act for other users; use a token that lists it by name")
        for option in ("timeout_s", "attempts_max"):
            limit = min(getattr(stage, option) or getattr(settings, option) for stage in stages)
            value = getattr(submission, option)
            if value > limit:
                raise Forbidden(f"{option} is {value:g}; a user's token may use at most {limit:g}")

    def find(self, owner: Owner, task_id: str) -> tuple[Tenant, TaskRow]:
        """Return a task's `Tenant` (its user's stored rows) and its own row.

        Raises TaskNotFound, also for a task outside the caller's scope, and the errors of `check_access`.
        """
        if self.scope.user and key_hash(self.scope.user) == model.task_hash(task_id):
            self.check_access(owner.tenant(self.scope.user))  # An erased user has no task to find.
        tenant, row = owner.find(task_id)
        if not queries.covers(self.scope, row.task):
            # Users are unlimited in number, so they share one caller's budget of records.
            audit.refused(
                "scoped caller", "TaskService", f"task {task_id} is outside the scope of user {self.scope.user!r}"
            )
            raise owner.table.not_found(task_id)
        self.check_access(tenant)
        return tenant, row

    def redact(self, task: TaskInfo) -> TaskInfo:
        """Return a task's description, without the details that users may not see if the caller is scoped to a user."""
        return task if self.scope.user is None else views.for_user(task)

    @property
    def sender(self) -> str:
        """The `sender` that is recorded on this caller's signals."""
        if self.is_webhook:  # It passes on the keys that the user presses in a call.
            return USER
        return self.name if self.scope.user is None else USER


class Callers:
    """Verifies credentials on a shard worker."""

    def __init__(self, tokens: TokenVerifier, grants: Grants, catalog: CatalogCache, settings: TaskSettings) -> None:
        self._tokens = tokens
        self._grants = grants
        self._catalog = catalog
        self._settings = settings

    async def identify(
        self,
        peer: Identity | None,
        credential: TaskCredential,
        method: str,
        constraints: WorkerConstraints | None = None,
    ) -> Caller:
        """Return the caller of a method. Raises Unauthenticated or Forbidden.

        `peer` is None without TLS. An instance can vouch for a webhook only where `constraints` is passed.
        """
        if credential.is_webhook:
            if peer and peer.role is Role.INSTANCE:
                require_webhooks(peer.id, constraints, self._settings)
            # A suspended user's webhooks are still accepted. But their phone call, which follows a thread, must end.
            is_call = method == "ReadThread"
            # Like a service's token, it has no say in ids and parents.
            return Caller("token", _name(peer), issued_ms=math.inf if is_call else None, is_webhook=True)
        if credential.HasField("token"):
            token = await self._tokens.authorize(credential.token, f"/coordinator.v1.TaskService/{method}")
            issued_ms: float | None = None  # An operator's token also reaches a suspended user.
            if token.scope.user:
                issued_ms = token.created_ms
            elif token.role == "service":
                issued_ms = math.inf
            return Caller(
                "token", f"token/{token.name}", token.scope, issued_ms=issued_ms, is_reader=token.role == "reader"
            )
        if credential.HasField("grant"):
            return await self._attempt(peer, credential.grant)
        if peer and peer.role is Role.INSTANCE:
            raise Forbidden(f"instance {peer.id} sent no token or grant for {method}; call a worker that holds shards")
        if peer is None or peer.role is Role.WORKER:
            return Caller("shard worker", _name(peer))
        return Caller("certificate", _name(peer), is_reader=peer.role is Role.READER)

    async def identify_each(
        self,
        peer: Identity | None,
        credentials: Sequence[TaskCredential],
        method: str,
        constraints: WorkerConstraints | None = None,
        *,
        audits: bool = True,
    ) -> list[Caller | CoordinatorError]:
        """Return the caller of each item of a TaskService call, or why it is refused. Refusals are audited."""
        identify = partial(self._identify_item, peer, method, constraints, audits)
        if len(credentials) == 1:
            return [await identify(credentials[0])]
        # Many items of a batch have the same credential, which is verified once.
        keys = [(each.token, each.grant, each.is_webhook) for each in credentials]
        credential_by_key = dict(zip(keys, credentials, strict=True))
        distinct_keys = list(credential_by_key)
        found: dict[tuple[str, bytes, bool], Caller | CoordinatorError] = {}
        for start in range(0, len(distinct_keys), VERIFIED_TOGETHER):
            group = distinct_keys[start : start + VERIFIED_TOGETHER]
            checks = [identify(credential_by_key[key]) for key in group]
            # Concurrently, so that unknown tokens wait for the same fetch. One check needs no asyncio task.
            callers = await asyncio.gather(*checks) if len(checks) > 1 else [await checks[0]]
            found.update(zip(group, callers, strict=True))
        return [found[key] for key in keys]

    async def _identify_item(
        self,
        peer: Identity | None,
        method: str,
        constraints: WorkerConstraints | None,
        audits: bool,
        credential: TaskCredential,
    ) -> Caller | CoordinatorError:
        try:
            if credential.HasField("grant"):
                raise Forbidden(f"a running task may not call {method}; it reaches tasks through its owner")
            return await self.identify(peer, credential, method, constraints)
        except CoordinatorError as error:
            if audits:
                audit_refusal(_name(peer), method, error)
            return error

    async def _attempt(self, peer: Identity | None, signed: bytes) -> Caller:
        holder = peer.id if peer else ""
        if peer is None:
            with suppress(DecodeError):
                holder = Grant.FromString(signed[:-SIGNATURE_BYTES]).instance_id
        grant = self._grants.verify(signed, holder)
        catalog = await self._catalog.get(lambda catalog: grant.task_name in catalog.tasks)
        definition = catalog.tasks.get(grant.task_name)
        if definition and peer and peer.role is Role.INSTANCE:
            # It can take a task that a shard worker has registered, without registering anything itself.
            require_cross_user(holder, definition, self._settings.pool(grant.pool))
        scope = Scope.of_handler(grant.user, bool(definition and definition.cross_user))
        return Caller(
            kind="grant",
            name=f"task/{grant.task_name}",
            scope=scope,
            task_id=grant.task_id,
            user=grant.user,
            generation=grant.generation,
        )


def check_class_not_raised(submission: TaskSubmission, catalog: Catalog, *, default: model.Priority) -> None:
    """Raise Forbidden if a user's submission asks for a more urgent class than it would get without asking.

    That user would go before all others. A token's `priority_max` makes no exception, because it is only a limit.
    `default` is the class that the submission gets if its task declares none.
    """
    usual = model.declared_priority(catalog, submission.name) or default
    if 0 < submission.priority < usual:  # A lower number is more urgent, and 0 is unset.
        raise Forbidden(
            f"a user's token may not raise the class of {submission.name} above {model.CLASSES[usual].name}; "
            "omit `priority`, or declare the class on the task"
        )


async def check_user_access(owners: Owners, caller: Caller, user: str) -> None:
    """Apply `Caller.check_access` to a user. For a token, raise NotPrimary if this worker does not own the user."""
    if user and caller.issued_ms is not None:
        owner = await owners.at(key_hash(user))
        caller.check_access(owners.driver.apply(owner.tenant, user))


def audit_refusal(caller_name: str, method: str, error: CoordinatorError) -> None:
    """Audit an error that fails one item of a batch, if it is a refusal. The interceptor sees only failed calls."""
    if isinstance(error, Forbidden | Unauthenticated):
        audit.refused(caller_name, f"TaskService/{method}", str(error))


def _name(peer: Identity | None) -> str:
    return f"{peer.role.value}/{peer.id}" if peer else "anonymous"
