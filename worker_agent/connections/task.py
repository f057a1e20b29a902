"""The task `connections.NAME`, which makes every request to a service's authorization server.

It is serial, so the owner runs one at a time for each user. No two refreshes can therefore spend one refresh token, and
no lock has to outlive a crash. Its arguments and results are recorded, so they name links and tokens only by ids.

Each action can be repeated, because it first reads what is left to do from the stored row.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol, assert_never

from coordinator.api.v1.connection_pb2 import ConnectionLink, ConnectionRow, OAuthClient, OAuthGrant
from coordinator.apps.connections import model
from coordinator.common.model.errors import TaskFinished, TaskNotFound
from worker_agent.common import oauth_http as http
from worker_agent.common.protocol.requests import Now
from worker_agent.connections import oauth
from worker_agent.errors import Outage, PermanentError
from worker_agent.runtime.connections.store import ConnectionStore
from worker_agent.sdk.connections import Action, Outcome
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals
from worker_agent.sdk.steps import Step

LINKS_MAX = 4
"""Open links of one user for one connection, as from several threads. Another one replaces the oldest."""
WRONG_CODES_MAX = 3
_EXPIRED = "the link has expired"
_CLIENT_ERRORS = ("invalid_client", "unauthorized_client", "incorrect_client_credentials", "deleted_client")


class Service(Protocol):
    """What the task needs of a `Connection`."""

    name: str
    title: str
    scopes: Sequence[str]
    parameters: dict[str, str]
    client: OAuthClient

    async def new_client(self, redirect_uri: str) -> OAuthClient: ...


class ConnectionTask:
    """The task of one declared connection."""

    def __init__(self, service: Service, *, redirect_uri: str) -> None:
        oauth.check_installed()
        self._service = service
        self._redirect_uri = redirect_uri

    async def serve(
        self, ctx: Context, action: Action, turn: str = "", link_id: str = "", code: str = "", token_id: str = ""
    ) -> Outcome:
        """Make, confirm, refresh or revoke the user's grant. `ctx.connection` and the gateway submit this task."""
        actions = _Actions(ctx, self._service, self._redirect_uri)

        async def act() -> Outcome:
            # Errors are results, because a task that waited for a retry would hold up the user's line.
            try:
                match action:
                    case "link":
                        return await actions.link(turn)
                    case "exchange":
                        return await actions.exchange(link_id)
                    case "confirm":
                        return await actions.confirm(link_id, code)
                    case "refresh":
                        return await actions.refresh(token_id)
                    case "disconnect":
                        return await actions.disconnect()
                    case "clean":
                        return await actions.clean(link_id)
                    case _:
                        assert_never(action)
            except Outage as error:
                return Outcome(outage=str(error))
            except PermanentError as error:
                return Outcome(error=str(error))

        outcome = await ctx.step(Step(action, inputs=[turn, link_id, token_id]), act)
        if action == "link" and outcome.link_id:
            cleaning = {"action": "clean", "link_id": outcome.link_id}
            await ctx.submit(model.task_name(self._service.name), cleaning, delay_s=model.LINK_TTL_S, detached=True)
        return outcome


class _Actions:
    """The actions for one user. They run in a step, and may raise Outage or PermanentError."""

    def __init__(self, ctx: Context, service: Service, redirect_uri: str) -> None:
        self._ctx = ctx
        self._service = service
        self._redirect_uri = redirect_uri
        self._store = ConnectionStore(Internals(ctx).runtime, service.name)

    async def link(self, turn: str) -> Outcome:
        """Make a link for a turn."""
        link = ConnectionLink(
            id=secrets.token_hex(8),
            turn=turn,
            state=model.new_state(turn),
            code_verifier=secrets.token_urlsafe(48),
            client=await self._service.new_client(self._redirect_uri),
            created_unix_ms=await self._now_ms(),
        )

        def add(row: ConnectionRow) -> None:
            row.links.append(link)
            del row.links[:-LINKS_MAX]

        await self._store.update(add)
        return Outcome(link_id=link.id, url=oauth.authorization_url(link, self._redirect_uri, self._service.parameters))

    async def exchange(self, link_id: str) -> Outcome:
        """Fetch the tokens for a link whose browser has come back. If that fails, wake its turn."""
        link = await self._exchanged(link_id)
        if link is None:
            return Outcome(failure=self._explain(_EXPIRED))
        if link.failure:
            with suppress(TaskFinished, TaskNotFound):
                await self._ctx.signal(link.turn, model.signal_name(link.id), "failed")
        return Outcome(failure=link.failure)

    async def confirm(self, link_id: str, code: str) -> Outcome:
        """Make a link's tokens the user's grant, if the user has typed the code that its browser was shown."""
        await self._exchanged(link_id)  # The gateway may have died before it asked for that.
        now_ms = await self._now_ms()

        def check(row: ConnectionRow) -> Outcome:
            link = _find_link(row, link_id)
            if link is None:
                return Outcome(failure=self._explain(_EXPIRED))
            if link.failure or link.is_confirmed:
                return Outcome(failure=link.failure)
            if link.HasField("unconfirmed") and hmac.compare_digest(code.encode(), link.confirmation_code.encode()):
                # An earlier grant is not revoked. At Google, that would also end this one.
                row.grant.CopyFrom(link.unconfirmed)
                row.grant.info.connected_unix_ms = now_ms
                link.ClearField("unconfirmed")
                link.is_confirmed = True
                return Outcome()
            link.wrong_codes += 1
            if link.wrong_codes < WRONG_CODES_MAX:
                return Outcome(is_wrong_code=True)
            link.ClearField("unconfirmed")
            link.failure = self._explain(f"the code was wrong {WRONG_CODES_MAX} times")
            return Outcome(failure=link.failure)

        return await self._store.update(check)

    async def refresh(self, token_id: str) -> Outcome:
        """Replace an access token, unless that has happened. If the service refuses, mark the grant as expired."""
        grant = (await self._store.read()).grant
        if not grant.access_token or grant.token_id != token_id:
            return Outcome()
        declared = self._service.client
        if grant.client.id == declared.id:  # The app's secret may have been rotated.
            grant.client.secret = declared.secret
        now_ms = await self._now_ms()
        tokens = await self._refreshed_tokens(grant)
        if tokens:
            oauth.apply_tokens(grant, tokens, now_ms)
        else:
            grant.info.is_expired = True
            grant.access_token = ""
            grant.refresh_token = ""

        def replace(row: ConnectionRow) -> bool:
            if row.grant.token_id == token_id:
                row.grant.CopyFrom(grant)
            return row.HasField("grant")

        is_still_connected = await self._store.update(replace)
        if tokens and not is_still_connected:  # An operator has revoked only the old tokens.
            await self._revoke(grant)
        return Outcome()

    async def disconnect(self) -> Outcome:
        """Revoke the grant, and delete it with all links."""
        await self._revoke((await self._store.read()).grant)
        await self._store.update(ConnectionRow.Clear)
        return Outcome()

    async def clean(self, link_id: str) -> Outcome:
        """Delete a link whose time is up, with any unconfirmed tokens.

        They are not revoked. At Google, that would also end the grant that the account's owner may have as a user here.
        """

        def delete(row: ConnectionRow) -> None:
            link = _find_link(row, link_id)
            if link:
                row.links.remove(link)

        await self._store.update(delete)
        return Outcome()

    async def _exchanged(self, link_id: str) -> ConnectionLink | None:
        """Return a link. If its browser has come back, first store its tokens or its failure."""
        link = _find_link(await self._store.read(), link_id)
        if link is None or not link.HasField("response"):
            return link
        if link.failure or link.is_confirmed or link.HasField("unconfirmed"):
            return link
        reason = await self._fetch_grant(link)
        if reason:
            link.failure = self._explain(reason)

        def store(row: ConnectionRow) -> None:
            stored = _find_link(row, link_id)
            if stored:
                stored.CopyFrom(link)

        await self._store.update(store)
        return link

    async def _fetch_grant(self, link: ConnectionLink) -> str:
        """Set a link's unconfirmed grant, or return why there is none."""
        if link.response.error == "access_denied":
            return "access was not allowed"
        if link.response.error:
            return f"the service reported {oauth.error_code(link.response.error)}"
        now_ms = await self._now_ms()
        try:
            tokens = await oauth.exchange_code(link, self._redirect_uri)
        except oauth.TokenRefused as error:
            self._ctx.log.warning("%s refused the authorization code: %s", link.client.token_url, error.code)
            return f"the service reported {error.code}"
        grant = OAuthGrant(client=link.client)
        grant.info.name = self._service.name
        grant.info.scopes.extend(link.client.scopes)  # A reply without scopes has granted all.
        oauth.apply_tokens(grant, tokens, now_ms)
        missing = model.missing_scopes(self._service.scopes, grant)
        if missing:
            return f"a permission that it needs was left out ({', '.join(missing)}). Try again, and tick every box"
        link.unconfirmed.CopyFrom(grant)
        return ""

    async def _refreshed_tokens(self, grant: OAuthGrant) -> oauth.Tokens | None:
        """Return new tokens, or None if only the user can renew the grant."""
        if not grant.refresh_token:
            return None
        try:
            return await oauth.refresh(grant)
        except oauth.TokenRefused as error:
            problem = f"{grant.client.token_url} refused to refresh connection {self._service.name!r}: {error.code}"
            # A wrong secret in a deployment must not disconnect every user.
            if error.code in _CLIENT_ERRORS and grant.client.id == self._service.client.id:
                raise PermanentError(f"{problem}; check its client_id and client_secret") from None
            self._ctx.log.warning("%s", problem)
            return None

    async def _revoke(self, grant: OAuthGrant) -> None:
        problem = await http.revoke(grant)
        if problem:
            self._ctx.log.warning("the grant of connection %r was not revoked: %s", self._service.name, problem)

    async def _now_ms(self) -> int:
        return await Internals(self._ctx).runtime.call(Now())

    def _explain(self, reason: str) -> str:
        return f"{self._service.title} was not connected, because {reason}."


def _find_link(row: ConnectionRow, link_id: str) -> ConnectionLink | None:
    return next((each for each in row.links if each.id == link_id), None)
