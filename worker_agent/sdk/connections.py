"""`ctx.connection`: the grant of the task's user to an outside service. See worker_agent/connections/README.md."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal, Protocol
from uuid import uuid4

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_UNSPECIFIED
from coordinator.api.v1.connection_pb2 import ConnectionInfo, OAuthGrant
from coordinator.apps.connections import model
from coordinator.apps.threads.codes import find_code
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.waits import USER
from worker_agent.common.protocol.requests import Now, Result, Submission, Submit
from worker_agent.errors import NotConnected, Outage, PermanentError
from worker_agent.runtime.blocking import BlockingView, blocking
from worker_agent.runtime.connections.store import ConnectionStore
from worker_agent.runtime.replay.entries.identity import CallIdentity, digest
from worker_agent.runtime.replay.work import report_action
from worker_agent.runtime.unawaited import must_be_awaited
from worker_agent.runtime.values.payloads import ResultType
from worker_agent.sdk.threads import UserApprovals

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from worker_agent.common.protocol.requests import Invocation, Runtime
    from worker_agent.runtime.replay.calls import Replay
    from worker_agent.runtime.replay.inbox import Inbox
    from worker_agent.runtime.replay.operations.recorded_waits import WaitEnd

Action = Literal["link", "exchange", "confirm", "refresh", "disconnect", "clean"]

INVITATION = (
    "To connect {title}, open this link within 10 minutes:\n\n{url}\n\n"
    "After you allow access, the page shows a code. Send that code here. Do not pass the link on."
)
CANNOT_ASK = (
    "{title} cannot be connected from here, because this task cannot wait for an answer. "
    "Connect it in another chat with the assistant, and it works here too."
)
WRONG_CODE = "That is not the code. Open the link above, allow access, and send the code that the page then shows."


class Declaration(Protocol):
    """What the SDK needs of a `worker_agent.connections.Connection`."""

    name: str
    title: str
    scopes: Sequence[str]
    mcp_url: str


@dataclass(frozen=True)
class Outcome:
    """The result of a connection's task. It is recorded, so it has no token. Without any field, all went well."""

    link_id: str = ""
    url: str = ""
    """The link that "link" has made."""
    is_wrong_code: bool = False
    """The user may try again."""
    failure: str = ""
    """Why the user is not connected, in words for the user."""
    outage: str = ""
    """Why the service is unavailable."""
    error: str = ""
    """What the app's author must correct."""


@must_be_awaited("ctx.connection")
class UserConnection:
    """One connection of the task's user."""

    def __init__(
        self,
        declared: Declaration,
        *,
        invocation: Invocation,
        runtime: Runtime,
        replay: Replay,
        inbox: Inbox,
        wait_for_signals: Callable[[str, float, UserApprovals, str], Awaitable[WaitEnd | None]],
        can_ask: bool,
    ) -> None:
        if not invocation.user:
            raise InvalidRequest("a connection belongs to a user, and this task has none; submit it with a user")
        self._invocation = invocation
        self._runtime = runtime
        self._replay = replay
        self._inbox = inbox
        self._wait_for_signals = wait_for_signals
        self._can_ask = can_ask
        self._declared = declared
        self._store = ConnectionStore(runtime, declared.name)
        self._asking = asyncio.Lock()
        self._failures: list[NotConnected] = []

    async def connect(self) -> records.ConnectionInfo:
        """Return once the user is connected. If necessary, send them a link, and wait for them.

        It waits like an approval: without a slot, and until another message in its thread cancels the turn.

        Raises:
            NotConnected: The user has refused, or has not finished in 15 minutes. Or there is no chat to ask in.
            InvalidRequest: The call is inside a step.

        Examples:
            ```python
            await ctx.connection(gmail).connect()
            subjects = await ctx.step("read", read_inbox)
            ```
        """
        self._replay.refuse_in_step("waits for a connection", "call `connect` before the step")
        failures_before = len(self._failures)
        async with self._asking:  # Parallel tools share one link, and its outcome.
            if len(self._failures) > failures_before:
                raise self._failures[-1]
            try:
                return await self._connect()
            except NotConnected as error:
                self._failures.append(error)
                raise

    async def info(self) -> records.ConnectionInfo | None:
        """Return the account and the granted scopes, or None if the user is not connected. It never asks the user."""

        async def read() -> str | None:
            grant = (await self._store.read()).grant
            return grant.info.SerializeToString().hex() if self._is_usable(grant) else None

        name = f"connection {self._declared.name}"
        recorded = await self._replay.read(name, read, "info")
        return _decode_info(recorded) if recorded else None

    async def account(self) -> str:
        """Return the user's address at the service, or "" if that has not told it. Raises NotConnected."""
        info = await self.info()
        if info is None:
            raise NotConnected(f"{self._declared.title} is not connected, or its access has expired or was revoked.")
        return info.account

    async def access_token(self, *, rejected: str = "") -> str:
        """Return a valid access token, which is refreshed if necessary. It is not recorded, so do not return it.

        Args:
            rejected: A token that the service has just refused, as with status 401. It is refreshed, too.

        Raises:
            NotConnected: The user has not connected, or the service no longer accepts the grant.
            Outage: The token has expired, and the service is unavailable.
            InvalidRequest: The call is outside a step.
        """
        if not self._replay.scope.step:
            raise InvalidRequest(
                f"the token of connection {self._declared.name!r} was read outside a step, where a replay could get "
                "another; call access_token in the function that uses it, and run that with `await ctx.step(...)`"
            )
        report_action(f"connection {self._declared.name}: access_token")
        grant = await self._valid_grant(rejected)
        return grant.access_token

    async def disconnect(self) -> None:
        """Delete the user's tokens at once, and revoke them at the service. Not being connected is not an error."""
        self._inbox.note_effect()
        await self._run_in_step("disconnect")

    async def _connect(self) -> records.ConnectionInfo:
        recorded = await self._step("check", self._check)
        if recorded is None:
            await self._ask_user()
            recorded = await self._step("check", self._check)
        if recorded is None:  # It was disconnected in the meantime.
            raise self._not_connected()
        return _decode_info(recorded)

    async def _check(self) -> str | None:
        """Return the encoded ConnectionInfo, if the grant works and has every scope that the app needs by now."""
        try:
            grant = await self._valid_grant()
        except NotConnected:
            return None
        if model.missing_scopes(self._declared.scopes, grant):
            return None
        return grant.info.SerializeToString().hex()

    async def _ask_user(self) -> None:
        title = self._declared.title
        if not self._can_ask:
            raise NotConnected(CANNOT_ASK.format(title=title))
        link = await self._run_in_step("link", turn=self._invocation.task_id)
        signal = model.signal_name(link.link_id)
        prompt = INVITATION.format(title=title, url=link.url)
        while True:
            asked = UserApprovals({signal: prompt}, takes_code=True)
            end = await self._wait_for_signals(f"connect {self._declared.name}", model.LINK_TTL_S, asked, USER)
            if end is None:
                raise NotConnected(f"{title} was not connected, because the link has expired.")
            answer = json.loads(end.value)
            if answer is False:
                raise NotConnected(f"{title} was not connected, because the request was declined.")
            # Whatever else ends the wait, as a refusal at the service does, the stored link says what has happened.
            outcome = await self._run_in_step("confirm", link_id=link.link_id, code=find_code(str(answer)))
            if outcome.failure:
                raise NotConnected(outcome.failure)
            if not outcome.is_wrong_code:
                return
            prompt = WRONG_CODE

    async def _valid_grant(self, rejected: str = "") -> OAuthGrant:
        grant = await self._usable_grant()
        now_ms = await self._runtime.call(Now())
        is_rejected = grant.access_token == rejected
        is_due = 0 < grant.refresh_unix_ms <= now_ms
        if not is_rejected and not is_due:
            return grant
        try:
            await self._run("refresh", token_id=grant.token_id)
        except Outage:
            now_ms = await self._runtime.call(Now())
            if is_rejected or grant.expires_unix_ms <= now_ms:
                raise
        return await self._usable_grant()

    async def _usable_grant(self) -> OAuthGrant:
        grant = (await self._store.read()).grant
        if not self._is_usable(grant):
            raise self._not_connected(is_expired=grant.info.is_expired)
        return grant

    def _is_usable(self, grant: OAuthGrant) -> bool:
        # A deployment may have given the name to another MCP server, which must not get this token.
        return bool(grant.access_token) and grant.client.mcp_url == self._declared.mcp_url

    def _not_connected(self, *, is_expired: bool = False) -> NotConnected:
        if is_expired:
            return NotConnected(f"Access to {self._declared.title} has expired or was revoked. Connect it again.")
        return NotConnected(f"{self._declared.title} is not connected.")

    async def _run_in_step(self, action: Action, **arguments: str) -> Outcome:
        async def run() -> dict[str, Any]:
            return vars(await self._run(action, **arguments))

        return Outcome(**await self._step(action, run))

    async def _step(self, what: str, function: Callable[[], Awaitable[Any]]) -> Any:
        name = f"connection {self._declared.name}: {what}"
        return await self._replay.step(CallIdentity(name, digest([name])), function, ResultType())

    async def _run(self, action: Action, **arguments: str) -> Outcome:
        """Run the connection's task, and wait for it. Raises Outage or PermanentError.

        The call is not recorded, because a retry of the enclosing step may find the token fresh, and not make it.
        """
        submission = Submission(
            name=model.task_name(self._declared.name),
            arguments=json.dumps({"action": action, **arguments}),
            user=self._invocation.user,
            priority=TASK_PRIORITY_UNSPECIFIED,
            delay_s=0,
            deadline_s=0,
            timeout_s=0,
            idempotency_key=uuid4().hex,
            trace_context=dict(self._invocation.trace_context),
            is_detached=True,  # Stopping the turn must not cut off a refresh, which would lose a rotating grant.
        )
        task_id = await self._runtime.call(Submit(submission))
        result, _ = await self._runtime.call(Result(task_id))
        outcome = Outcome(**json.loads(result))
        if outcome.outage:
            raise Outage(outcome.outage)
        if outcome.error:
            raise PermanentError(outcome.error)
        return outcome


def _decode_info(recorded: str) -> records.ConnectionInfo:
    return from_proto(records.ConnectionInfo, ConnectionInfo.FromString(bytes.fromhex(recorded)))


class BlockingUserConnection(BlockingView[UserConnection]):
    """The blocking form of `UserConnection`."""

    connect = blocking(UserConnection.connect)
    info = blocking(UserConnection.info)
    account = blocking(UserConnection.account)
    access_token = blocking(UserConnection.access_token)
    disconnect = blocking(UserConnection.disconnect)
