"""What an app declares about a service: `Connection`, and the ready ones for Google and for MCP servers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal

from coordinator.api.v1.catalog_pb2 import TaskTraits
from coordinator.api.v1.connection_pb2 import OAuthClient
from coordinator.apps.connections import model
from coordinator.common.model.errors import InvalidRequest
from worker_agent.connections import oauth
from worker_agent.connections.endpoints import Endpoints
from worker_agent.connections.task import ConnectionTask

if TYPE_CHECKING:
    from worker_agent.sdk.app import App

AuthMethod = Literal["client_secret_basic", "client_secret_post"]

GMAIL_SCOPE = "https://mail.google.com/"
"""The only scope that Gmail accepts for IMAP and SMTP."""
_GOOGLE_EMAIL_SCOPE = "https://www.googleapis.com/auth/userinfo.email"
_GOOGLE_ALIASES = {"email": _GOOGLE_EMAIL_SCOPE, "profile": "https://www.googleapis.com/auth/userinfo.profile"}
"""Google accepts the short names, but reports the long ones as granted."""


class Connection:
    """A service to which each user can grant the app access, with OAuth 2. Pass it to `App.connection`.

    Args:
        name: Up to 32 lower-case letters, digits and _. It is part of the redirect URI.
        authorize_url: The service's authorization endpoint.
        token_url: Its token endpoint.
        client_id: The app's id at the service.
        client_secret: Its secret. Leave it out for a public client.
        scopes: What the app cannot work without, spelled as the service reports it. A user who grants less is not
            connected.
        optional_scopes: What else to ask for. `ConnectionInfo.scopes` tells what a user has granted.
        revoke_url: The service's revocation endpoint (RFC 7009), if it has one.
        title: What users are shown. Default: the name.
        parameters: Further parameters of the authorization request.
        auth_method: How the service wants the client's secret.

    Raises:
        ValueError: The name is invalid, or a URL does not use TLS.
    """

    mcp_url = ""

    def __init__(
        self,
        name: str,
        *,
        authorize_url: str,
        token_url: str,
        client_id: str,
        client_secret: str = "",
        scopes: Sequence[str] = (),
        optional_scopes: Sequence[str] = (),
        revoke_url: str = "",
        title: str = "",
        parameters: Mapping[str, str] | None = None,
        auth_method: AuthMethod = "client_secret_basic",
    ) -> None:
        try:
            self.name = model.check_name(name)
        except InvalidRequest as error:
            raise ValueError(str(error)) from None
        for url in filter(None, [authorize_url, token_url, revoke_url]):
            self._check_url(url)
        self.title = title or name
        self.scopes: Sequence[str] = _list_scopes(scopes)
        self.parameters = dict(parameters or {})
        self.client = OAuthClient(
            id=client_id,
            secret=client_secret,
            auth_method=auth_method if client_secret else "none",
            authorize_url=authorize_url,
            token_url=token_url,
            revoke_url=revoke_url,
            scopes=[*self.scopes, *_list_scopes(optional_scopes)],
        )

    async def new_client(self, redirect_uri: str) -> OAuthClient:
        """Return the client for a new link. Raises Outage or PermanentError.

        Args:
            redirect_uri: Where the service is to send the browser back.
        """
        return self.client

    def install(self, app: App, url: str) -> None:
        """Add the connection's task to an app, for `App.connection`.

        Args:
            app: The app.
            url: The gateway's public URL.
        """
        self._check_url(url)
        task = ConnectionTask(self, redirect_uri=url.rstrip("/") + model.callback_path(self.name))
        name = model.task_name(self.name)
        app.task(task.serve, name=name, pool=model.POOL, serial=True, priority="P1")
        app.handlers[name].definition.traits.CopyFrom(TaskTraits(has_own_line=True))

    def _check_url(self, url: str) -> None:
        if not model.is_secure_url(url):
            raise ValueError(f"connection {self.name!r} has the URL {url!r}; use https://, or http:// on localhost")


class Google(Connection):
    """A Google account. Its address is the connection's `account`.

    Args:
        name: See `Connection`.
        client_id: That of an OAuth client of the type "Web application".
        client_secret: Its secret.
        scopes: What the app cannot work without. Google lets a user untick each one.
        optional_scopes: What else to ask for.
        title: What users are shown.
    """

    AUTHORIZE_URL = oauth.GOOGLE_AUTHORIZE_URL
    TOKEN_URL = "https://oauth2.googleapis.com/token"
    REVOKE_URL = "https://oauth2.googleapis.com/revoke"

    def __init__(
        self,
        name: str = "google",
        *,
        client_id: str,
        client_secret: str,
        scopes: Sequence[str],
        optional_scopes: Sequence[str] = (),
        title: str = "Google",
    ) -> None:
        required = [_GOOGLE_ALIASES.get(each, each) for each in _list_scopes(scopes)]
        super().__init__(
            name,
            authorize_url=self.AUTHORIZE_URL,
            token_url=self.TOKEN_URL,
            revoke_url=self.REVOKE_URL,
            client_id=client_id,
            client_secret=client_secret,
            auth_method="client_secret_post",
            scopes=list(dict.fromkeys(["openid", _GOOGLE_EMAIL_SCOPE, *required])),
            optional_scopes=optional_scopes,
            title=title,
            parameters=oauth.GOOGLE_PARAMETERS,
        )


class Gmail(Google):
    """A Google account with access to its mail, for `Mailbox.connected`.

    Args:
        name: See `Connection`.
        client_id: See `Google`.
        client_secret: Its secret.
    """

    def __init__(self, name: str = "gmail", *, client_id: str, client_secret: str) -> None:
        super().__init__(name, client_id=client_id, client_secret=client_secret, scopes=[GMAIL_SCOPE], title="Gmail")


class McpServer(Connection):
    """A remote MCP server. Its authorization server is discovered, and the app registers itself there.

    Args:
        name: See `Connection`. It also starts the names of the server's tools.
        url: The server's Streamable HTTP endpoint.
        client_id: For a server that does not let clients register: the id that its operator has given you.
        client_secret: That client's secret, if it has one.
        scopes: What to ask for. Default: what the server suggests.
        title: What users are shown. Default: the name.
        allowed_hosts: The private hosts that the server may name for signing in, such as "sso.internal:8443".
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        client_id: str = "",
        client_secret: str = "",
        scopes: Sequence[str] = (),
        title: str = "",
        allowed_hosts: Sequence[str] = (),
    ) -> None:
        super().__init__(
            name,
            authorize_url="",
            token_url="",
            client_id=client_id,
            client_secret=client_secret,
            scopes=scopes,
            title=title,
        )
        self._check_url(url)
        self.mcp_url = url
        self.client.mcp_url = url
        self._endpoints = Endpoints(url, allowed_hosts)

    def install(self, app: App, url: str) -> None:
        """See `Connection.install`."""
        # The package `mcp` takes a second to import. That, or its absence, should not wait for a user's turn.
        import worker_agent.connections.discovery  # noqa: F401

        super().install(app, url)

    async def new_client(self, redirect_uri: str) -> OAuthClient:
        """See `Connection.new_client`."""
        from worker_agent.connections.discovery import discover_client

        return await discover_client(self.client, redirect_uri, self._endpoints)


def _list_scopes(scopes: Sequence[str]) -> list[str]:
    return scopes.split() if isinstance(scopes, str) else list(scopes)
