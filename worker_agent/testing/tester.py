"""Test handlers in memory, without a cluster."""

from __future__ import annotations

import asyncio
import json
import math
import tempfile
import warnings
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Self, cast

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1 import task_pb2
from coordinator.api.v1.connection_pb2 import ConnectionInfo, ConnectionRow, ConnectionWrite, OAuthClient, OAuthGrant
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadRange, ThreadRewind
from coordinator.apps.schedules.model import Schedule
from coordinator.apps.threads.calls import File
from coordinator.apps.threads.model import (
    PAGE_EVENTS_MAX,
    View,
    message_to_repeat,
    new_rewind,
    turn_arguments,
    turn_submission,
)
from coordinator.apps.threads.regeneration import add_earlier_arguments, repeatable_names
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import (
    InvalidRequest,
    PayloadTooLarge,
    TaskCancelled,
    TaskError,
    TaskFailed,
    TaskNotFound,
)
from coordinator.common.model.scope import Scope
from coordinator.common.runtime.files import remove_tree
from coordinator.features.blobs.transfer import upload
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.functions import TaskFunction, check_arguments, result_decoder, task_name
from coordinator.fleet.tasks.model_calls import ModelCall
from coordinator.fleet.tasks.router import result_with_unset
from coordinator.fleet.tasks.unset_fields import load_with_unset
from coordinator.fleet.tasks.waits import new_signal, set_sender
from worker_agent.cluster.telemetry.recorded import RecordedMetrics
from worker_agent.common.protocol.requests import Wait
from worker_agent.common.protocol.settings import CacheTuning, SdkSettings
from worker_agent.common.protocol.webhooks import BODY_BYTES_MAX, Reply
from worker_agent.common.sandbox.service import Sandboxes
from worker_agent.handler.runner import Runner, describe_error
from worker_agent.runtime.values.payloads import encode_arguments
from worker_agent.sdk.app import App
from worker_agent.sdk.connections import Declaration
from worker_agent.tasks.executor.attempt.lifecycle import ExecutorAttempt
from worker_agent.tasks.executor.attempt.state import Services
from worker_agent.tasks.executor.owners.holder import Held
from worker_agent.tasks.executor.residents import Residents
from worker_agent.tasks.executor.waiting import FREE_ENTRIES
from worker_agent.tasks.owner.store.journal import read_arguments
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.rpc.arguments.digests import digest_value
from worker_agent.testing.cluster import FOREVER_S, RESIDENT_MEMORY_MB, SLOTS, MemoryCluster
from worker_agent.testing.process.local import LocalProcess
from worker_agent.testing.process.transport import Transport
from worker_agent.testing.services import MemoryBlobRouter, MemoryLedger, MemoryVersions
from worker_agent.testing.stand_in.model import StandInModel
from worker_agent.testing.stand_in.redirect import redirected_to
from worker_agent.webhooks.model import Outcome, WebhookRequest


class AppTester:
    """Runs an app's tasks with a cluster's own code, in memory.

    Serial order, messages, signals, children, pipelines, schedules and loops work as in a cluster.
    Slots are unlimited, handlers have no time limit, and a task that fails is not tried again unless the test asks for
    that. `async with` runs the hooks, and stops the tasks that are still running at its end.

    Time is virtual. `run` and `result` skip ahead whenever all tasks wait. To act during a wait, `start` the task, and
    then `signal` it or `advance` the clock. A handler is replayed after each wait, as after a long one in a cluster.

    A handler that succeeds after it used steps or children is replayed once from its journal, and `run` raises
    NonDeterministic if it then makes other calls. The replay runs no step and changes nothing in the tester, but it
    does repeat the code outside steps. `replay=False` turns it off. Batch handlers are not replayed.

    A handler that returns while an asyncio task of its own is still running causes a `RuntimeWarning`.

    With a `model`, the model calls of `ctx.llm` and of other clients go to that stand-in during `async with`.
    The replay uses no entry of its script.

    It reads neither cluster.toml nor `CLUSTER__` variables. To test an option, pass a `config`, such as
    `ClusterConfig(llm=LlmSettings(fallback=(...)))`. Import those classes from `coordinator.common.config.settings` and
    `coordinator.common.config.sdk`.
    """

    _cluster_type: type[MemoryCluster] = MemoryCluster

    def __init__(
        self, app: App, config: ClusterConfig | None = None, *, replay: bool = True, model: StandInModel | None = None
    ) -> None:
        self._app = app
        self._model = model
        self._redirection = ExitStack()
        self._replays = replay
        directory = Path(tempfile.mkdtemp(prefix="app-tester-"))
        weakref.finalize(self, remove_tree, directory)
        config = config or ClusterConfig()
        self._settings = SdkSettings.from_config(config, directory, is_development=True)
        self._runner = Runner(app, self._settings, warn=partial(warnings.warn, category=RuntimeWarning))
        self._cluster = self._cluster_type(app, config, self._start_attempt)
        self._ids: dict[str, str] = {}
        """The ids of the tasks that the test has named."""
        self._errors: dict[str, BaseException] = {}
        """What the handler of each dead letter has raised."""
        self._output: dict[tuple[str, int], Any] = {}
        self.state = self._cluster.state.values
        """Committed values by user and key; a log is a list. Tests may change them."""
        self.blobs = self._cluster.blobs.named
        """The content of the committed `ctx.blobs`, by user and name. Tests may change it."""
        self.secrets: defaultdict[str, dict[str, str]] = defaultdict(dict)
        """The values of `ctx.secrets`, by user and name. Tests set them."""
        self.cache_versions: dict[str, int] = {}
        """The versions of cache keys. Testers that share this dictionary act as instances of one cluster."""
        self.cache_tuning = CacheTuning()
        self.tokens_used: defaultdict[str, float] = defaultdict(float)
        """Tokens charged, by user. An unsettled reservation counts at its estimate."""
        self.model_calls: list[ModelCall] = []
        """The model calls of all tasks, with their prompts, replies, tokens and cost."""
        self.token_budgets: dict[str, float] = {}
        """Optional limits on `tokens_used`. Beyond them, `ctx.quota.reserve` raises Throttled."""
        clock = self._cluster.clock
        self._services = Services(
            holder=self._cluster.holder,
            clock=clock,
            supervisor=LocalProcess(
                app, self._runner, connect=self._connect, errors=self._errors, checks_replay=replay
            ),
            router=MemoryBlobRouter(self._cluster.blobs, self._cluster.state),
            cache=MemoryVersions(self),
            settings=config.tasks,
            quotas=MemoryLedger(self),
            sandboxes=Sandboxes(self._settings.sandbox),
            residents=Residents(RESIDENT_MEMORY_MB, starts_max=SLOTS, clock=clock, on_change=lambda: None),
            recorded=RecordedMetrics(clock.monotonic()),
            in_memory_s=self._in_memory_s,
        )

    @property
    def children(self) -> dict[str, tuple[str, dict[str, Any], str]]:
        """The name, arguments and user of each submitted child task, by id."""
        return self._cluster.children()

    @property
    def output(self) -> list[Any]:
        """The emitted values of all tasks, without those that were retracted."""
        return list(self._output.values())

    async def __aenter__(self) -> Self:
        with ExitStack() as redirection:
            if self._model is not None:
                redirection.enter_context(redirected_to(self._model))
            await self._runner.start()
            self._redirection = redirection.pop_all()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        with self._redirection:
            self._cluster.offer(slots=0)
            await self._stop(lambda _: True, "the tester was closed")
            await self._runner.close()

    async def run[Returned = Any](
        self,
        name: TaskFunction[Returned] | str,
        arguments: Mapping[str, Any] | None = None,
        *,
        user: str = "",
        task_id: str = "",
    ) -> Returned:
        """Run one attempt of a task or pipeline. An exception of the handler is raised as it is.

        Args:
            name: The task's function, or the name of a task or pipeline.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            user: The user's id.
            task_id: A name that the other methods accept in place of the task's id. Repeat it after a failure to test a
                retry, which needs the same arguments and reuses completed steps and children.

        Returns:
            The result as the function's return type, or as plain JSON for a name.

        Raises:
            InvalidRequest: The task is unknown, or the arguments or the result do not fit their types.
            NonDeterministic: A replay of the handler makes other calls.
            TaskError: It was cancelled, or its changes were refused.

        Examples:
            ```python
            async with AppTester(app) as tester:
                assert await tester.run(chat, {"message": "hi"}, user="ann")
            ```
        """
        decode, task_id = result_decoder(name), self._submit(name, arguments, user, task_id)
        try:
            tenant, row = await self._cluster.until_ended(task_id)
        except asyncio.CancelledError:
            stage_id = self._cluster.find(task_id)[1].task.id
            await self._stop(lambda each: each == stage_id, "`run` was cancelled")
            raise
        if row.task.state == task_pb2.TASK_STATE_FAILED and row.task.id in self._errors:
            raise self._errors[row.task.id]
        return cast(Returned, self._decode(self._cluster.owner.queries.describe(tenant, row, task_id), decode))

    async def start(
        self, name: TaskFunction | str, arguments: Mapping[str, Any] | None = None, *, user: str = "", task_id: str = ""
    ) -> str:
        """Run a task until it waits or ends, and return its id, for `signal` and `result`.

        Args:
            name: The task's function, or the name of a task or pipeline.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            user: The user's id.
            task_id: A name for it, as in `run`.

        Raises:
            InvalidRequest: The task is unknown, or the arguments do not fit their types.
        """
        task_id = self._submit(name, arguments, user, task_id)
        await self._cluster.settle()
        return task_id

    async def webhook(self, url: str, body: bytes = b"", headers: Mapping[str, str] | None = None) -> Reply:
        """Deliver a request to a webhook, run its task until that waits or ends, and return the reply.

        An exception of the webhook's code is raised as it is.

        Args:
            url: The path with any query.
            body: The request's body.
            headers: Its headers, including the signature.

        Raises:
            Forbidden: The signature is wrong.
            InvalidRequest: The app has no such webhook, or the body is too large.
        """
        path, _, query = url.partition("?")
        if (webhook := self._app.webhooks.get(path)) is None:
            raise InvalidRequest(f"the app has no webhook {path!r}; use {', '.join(self._app.webhooks) or 'none'}")
        if len(body) > BODY_BYTES_MAX:
            raise PayloadTooLarge(f"the request body exceeds {BODY_BYTES_MAX} bytes; send less")
        request = WebhookRequest(path, query, headers or {}, body)
        verified = await webhook.verify(request)
        if isinstance(verified, Reply):
            return verified
        request = replace(request, id=verified)
        if isinstance(routed := await webhook.route(request, self._app.submittable()), Reply):
            return routed
        submission = task_pb2.TaskSubmission(
            name=routed.name, arguments=routed.arguments, user=routed.user, idempotency_key=routed.idempotency_key
        )
        outcome = Outcome(task_id := self._cluster.submit(submission), "pending")
        await self._cluster.settle()
        if routed.wait_s and self._cluster.find(task_id)[1].task.state in model.FINAL_STATES:
            try:
                outcome = Outcome(task_id, "succeeded", await self.result(task_id))
            except TaskError:
                outcome = Outcome(task_id, "failed")
        return await webhook.answer(request, outcome)

    async def connect(
        self, connection: Declaration, *, user: str, access_token: str = "test", account: str = ""
    ) -> None:
        """Give a user a grant that never expires, as if they had followed a link.

        Args:
            connection: One that the app has declared.
            user: The user's id.
            access_token: What `access_token` returns.
            account: The user's address at the service.
        """
        cluster = self._cluster
        tenant = cluster.owner.tenant(user)
        stored = cluster.owner.connections.read(tenant, connection.name)
        info = ConnectionInfo(name=connection.name, account=account, scopes=connection.scopes)
        grant = OAuthGrant(info=info, client=OAuthClient(mcp_url=connection.mcp_url), access_token=access_token)
        row = ConnectionRow(revision=f"{stored.revision}+", grant=grant)
        write = ConnectionWrite(name=connection.name, expected_revision=stored.revision, row=row)
        cluster.driver.apply(cluster.owner.connections.write, tenant, write)
        await cluster.settle()

    def now(self) -> datetime:
        """Return the virtual time, which `ctx.now` also shows. It starts at the real time."""
        return datetime.fromtimestamp(self._cluster.clock.wall_ms() / 1000, UTC)

    async def advance(self, seconds: float) -> None:
        """Move the clock on, and run what becomes due in order. Return when all tasks wait or have ended.

        Args:
            seconds: How far to move it.

        Raises:
            InvalidRequest: The number is negative.
        """
        if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds < 1e10:
            raise InvalidRequest(f"cannot advance by {seconds!r}; pass a number of seconds that is not negative")
        await self._cluster.advance(math.ceil(seconds * 1000))

    async def signal(
        self, task_id: str, name: str, value: Any = True, *, idempotency_key: str = "", sender: str = "operator/test"
    ) -> None:
        """Send a signal like `TaskHandle.signal`. Return when all tasks wait or have ended.

        Args:
            task_id: The task's id.
            name: The name that the handler waits for.
            value: What its `wait_for` returns.
            idempotency_key: The task takes only one signal with the same name and key.
            sender: Who sends it, such as "user" or "token/finance".

        Raises:
            Forbidden: The task waits for the signal, but not from this sender.
            IdempotencyKeyReused: An earlier signal has the same name and key, and another value.
            TaskNotFound: The id is unknown.
            TaskFinished: The task has finished.
        """
        cluster, signal = self._cluster, new_signal(name, value, idempotency_key)
        set_sender(signal, sender)
        cluster.driver.apply(cluster.owner.signal, *self._find(task_id), signal, digest_value(signal.value))
        await cluster.settle()

    def send(
        self, name: TaskFunction | str, arguments: Mapping[str, Any] | None = None, *, user: str, on_busy: str = ""
    ) -> str:
        """Submit a task, and return its id at once. Nothing runs until the test next awaits something.

        Of several messages for a serial task, the first becomes a turn and can take the others.

        Args:
            name: The task's function or name.
            arguments: The handler's arguments by name: JSON values, bytes, dataclasses or pydantic models.
            user: The user's id.
            on_busy: "queue" or "interrupt". By default, as the task is declared.

        Raises:
            InvalidRequest: The task is unknown, or the arguments do not fit their types.
        """
        return self._submit(name, arguments, user, "", on_busy)

    async def post(
        self,
        name: TaskFunction | str,
        text: str,
        *,
        user: str,
        thread: str,
        attachments: Sequence[File] = (),
        replaces: int = 0,
        arguments: Mapping[str, Any] | None = None,
    ) -> str:
        """Post a user's message to a thread, run its turn until that waits or ends, and return the turn's id.

        It returns the id even if the turn fails, and `result` then raises the error. To answer an approval, pass the
        `signal` of its event in the `transcript` to `signal`.

        It does not return while a tool or the model is blocked. To test a cancellation at that moment, run it as an
        asyncio task, and take the id from the `turn` of an event.

        Args:
            name: The function or name of a task that takes `message` or `messages`.
            text: The message.
            user: The user's id.
            thread: The thread's id.
            attachments: Its files.
            replaces: The position of the user's message that this one is an edit of. The thread is rewound to there.
            arguments: The task's other arguments, such as `front_end`.
        """
        cluster, message = self._cluster, ThreadEvent(text=text)
        for content, media_type, filename in attachments:
            attachment = message.attachments.add(media_type=media_type, filename=filename)
            if isinstance(content, str):
                attachment.url = content
            else:
                attachment.reference = str(await upload(cluster.blobs, content))
                cluster.state.add_blob(user, attachment.reference)
        return await self._post(name, message, user=user, thread=thread, replaces=replaces, arguments=arguments)

    async def regenerate(
        self,
        name: TaskFunction | str,
        position: int,
        *,
        user: str,
        thread: str,
        arguments: Mapping[str, Any] | None = None,
    ) -> str:
        """Rewind a thread to a message of the user, and answer that again. Return the new turn's id like `post`.

        Args:
            name: The function or name of the task that answers.
            position: The position of the message.
            user: The user's id.
            thread: The thread's id.
            arguments: The handler's other arguments. Those that you leave out are as in the earlier turn.
        """
        owner = self._cluster.owner
        page = owner.threads.read(owner.tenant(user), ThreadRange(thread=thread, before=position + 1, limit=1), Scope())
        message = message_to_repeat(page, position)
        return await self._post(
            name, message, user=user, thread=thread, replaces=position, arguments=arguments, repeated=page.events[-1]
        )

    async def _post(
        self,
        name: TaskFunction | str,
        message: ThreadEvent,
        *,
        user: str,
        thread: str,
        replaces: int,
        arguments: Mapping[str, Any] | None,
        repeated: ThreadEvent | None = None,
    ) -> str:
        cluster = self._cluster
        cluster.offer()
        catalog = cluster.owner.context.catalog
        rewind = new_rewind(replaces) if replaces else None
        task = task_name(name)
        encoded = turn_arguments(catalog, task, message, arguments)
        names = repeatable_names(catalog, task, arguments or ())
        if repeated:
            omitted = repeatable_names(catalog, task, set(repeated.argument_names) - set(names))
            if omitted:
                encoded = add_earlier_arguments(encoded, self._read_arguments(repeated.turn), omitted)
                names += omitted
        submission = turn_submission(task, message, user=user, thread=thread, arguments=encoded, rewind=rewind)
        submission.message.argument_names.extend(names)
        task_id = cluster.submit(submission)
        await cluster.settle()
        return task_id

    def _read_arguments(self, turn: str) -> str:
        try:
            tenant, row = self._cluster.find(turn)
        except TaskNotFound:
            return ""
        return self._cluster.blobs.load(read_arguments(tenant, row))

    async def reset(self, thread: str, *, user: str) -> None:
        """Start a conversation anew, as `/new` does. Return when all tasks wait or have ended.

        Args:
            thread: The thread's id.
            user: The user's id.

        Raises:
            Refused: The thread does not exist.
        """
        owner = self._cluster.owner
        tenant = owner.tenant(user)
        head = owner.threads.get(tenant, thread, Scope())
        self._cluster.driver.apply(owner.rewinds.request, tenant, head, ThreadRewind(is_reset=True), "")
        await self._cluster.settle()

    def transcript(self, thread: str, *, user: str, view: View = "all") -> Sequence[records.ThreadEvent]:
        """Return the last 1,000 events of a thread.

        Args:
            thread: The thread's id.
            user: The user's id.
            view: "visible" leaves out what is superseded, and "history" also what is summarized.

        Raises:
            Refused: The thread does not exist.
        """
        owner = self._cluster.owner
        wanted = ThreadRange(thread=thread, limit=PAGE_EVENTS_MAX, view=view)
        page = owner.threads.read(owner.tenant(user), wanted, Scope())
        return from_proto(records.ThreadPage, page).events

    def cancel(self, task_id: str) -> None:
        """Cancel a task and its descendants, except for detached ones. `run` and `result` then raise TaskCancelled.

        Args:
            task_id: The task's id.
        """
        self._cluster.driver.apply(self._cluster.owner.cancel, *self._find(task_id))

    def schedules(self, user: str) -> dict[str, Schedule]:
        """Return a user's schedules by name. They run as the clock moves on.

        Args:
            user: The user's id.
        """
        return self._cluster.schedules(user)

    def waits_for(self, task_id: str) -> list[str]:
        """Return the names of the signals that a task is waiting for.

        Args:
            task_id: The task's id.
        """
        return list(self._cluster.owner.queries.describe(*self._find(task_id), task_id).wait.signals)

    async def result[Returned = Any](self, task_id: str, task: TaskFunction[Returned] | str = "") -> Returned:
        """Wait for a task or a child to end, and return its result.

        Args:
            task_id: The task's id.
            task: The task's function, to get the result as its return type instead of plain JSON.

        Raises:
            TaskError: It failed or was cancelled.
            TaskNotFound: The id is unknown.
        """
        decode = result_decoder(task)
        tenant, row = await self._cluster.until_ended(task_id := self._ids.get(task_id, task_id))
        return cast(Returned, self._decode(self._cluster.owner.queries.describe(tenant, row, task_id), decode))

    async def check_dependencies(self, timeout_s: float = 30) -> dict[str, str]:
        """Run the health checks. Return each one's error, or "" if it passed.

        Args:
            timeout_s: The time limit, in seconds.
        """
        return await self._runner.check_dependencies(timeout_s)

    def _submit(
        self, name: TaskFunction | str, arguments: Mapping[str, Any] | None, user: str, label: str, on_busy: str = ""
    ) -> str:
        """Submit a task, or redrive the dead letter that has this label. Return its id."""
        check_arguments(name, arguments)
        cluster = self._cluster
        text = encode_arguments(task_name(name), arguments or {})
        submission = task_pb2.TaskSubmission(name=task_name(name), arguments=text, user=user)
        submission.on_busy = model.parse_on_busy(on_busy)
        if label not in self._ids:
            task_id = cluster.submit(submission)
            return self._ids.setdefault(label, task_id) if label else task_id
        tenant, first = cluster.owner.find(self._ids[label])
        state = cluster.owner.table.current(tenant, first).task.state
        if state in model.FINAL_STATES - model.REDRIVABLE_STATES or read_arguments(tenant, first) != text:
            raise InvalidRequest(
                f"cannot retry task {label!r}, whose state is {model.state_name(state)}; "
                "repeat a task_id only after a failure, and with the same arguments"
            )
        if state in model.REDRIVABLE_STATES:
            cluster.offer()
            # Only children that failed before a redrive run again with it.
            cluster.move_to(cluster.clock.wall_ms() + 1)
            cluster.driver.apply(cluster.owner.redrive, *self._find(label))
        return self._ids[label]

    def _find(self, task_id: str) -> tuple[Tenant, TaskRow]:
        return self._cluster.find(self._ids.get(task_id, task_id))

    def _decode(self, task: task_pb2.Task, decode: Callable[[str], Any] | None) -> Any:
        try:
            text = self._cluster.blobs.load(result_with_unset(task))
        except TaskFailed as error:
            raise error from self._errors.get(task.id)
        return load_with_unset(text, decode or json.loads)

    def _start_attempt(self, held: Held) -> ExecutorAttempt:
        self._errors.pop(held.assignment.task_id, None)
        attempt = ExecutorAttempt(held, self._services)
        attempt.start()
        return attempt

    def _connect(self, attempt: ExecutorAttempt) -> Transport:
        return Transport(attempt, self._cluster, self)

    def _in_memory_s(self, wait: Wait, entries: int, idle_attempts: int) -> float:
        """Suspend a wait at once or never, because the executor would count its time in memory on the real clock."""
        if wait.activity in ("running", "held"):
            return math.inf
        is_replayed = self._replays and wait.activity == "committed" and entries <= FREE_ENTRIES
        return 0 if is_replayed else FOREVER_S

    def _fail(self, attempt: ExecutorAttempt, reason: str) -> None:
        """Stop an attempt, and make its task a dead letter."""
        error = TaskCancelled(reason)
        self._errors.setdefault(attempt.link.assignment.task_id, error)
        attempt.stop(task_pb2.ATTEMPT_OUTCOME_REJECTED, describe_error(error))

    async def _stop(self, selects: Callable[[str], bool], reason: str) -> None:
        """Fail the running attempts of some tasks, and wait until their handlers have ended."""
        attempts = [each for held, each in self._cluster.running.items() if selects(held.assignment.task_id)]
        for attempt in attempts:
            self._fail(attempt, reason)
        await asyncio.gather(*(each.task for each in attempts), return_exceptions=True)
        await self._cluster.drain()
