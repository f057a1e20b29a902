"""An OAuth 2 server made of Authlib's, with the strictness and the quirks of real ones, and an MCP server behind it."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import flask
import jwt
from authlib.integrations.flask_oauth2 import AuthorizationServer
from authlib.oauth2.rfc6749 import InvalidRequestError, grants
from authlib.oauth2.rfc7636 import CodeChallenge
from werkzeug.serving import make_server

from tests.support.waiting import wait_until

CLIENT_ID = "app"
CLIENT_SECRET = "secret-of-the-app"
_AUTH_METHODS = ["client_secret_basic", "client_secret_post", "none"]


@dataclass
class Client:
    """What Authlib asks of a client."""

    client_id: str
    secret: str
    redirect_uris: list[str] | None
    """None allows any."""

    def get_client_id(self) -> str:
        return self.client_id

    def get_allowed_scope(self, scope: str | None) -> str:
        return scope or ""

    def check_redirect_uri(self, uri: str) -> bool:
        return self.redirect_uris is None or uri in self.redirect_uris

    def check_client_secret(self, secret: str) -> bool:
        return secret == self.secret

    def check_endpoint_auth_method(self, method: str, endpoint: str) -> bool:
        return method != "none"

    def check_response_type(self, response_type: str) -> bool:
        return response_type == "code"

    def check_grant_type(self, grant_type: str) -> bool:
        return True


@dataclass
class Consent:
    """One pass through the consent screen. Authlib takes it for an authorization code, and for a refresh token."""

    account: str
    client_id: str
    scope: str
    parameters: dict[str, str]
    refresh_tokens: list[str] = field(default_factory=list)
    is_revoked: bool = False

    @property
    def code_challenge(self) -> str:
        return self.parameters["code_challenge"]

    @property
    def code_challenge_method(self) -> str:
        return self.parameters["code_challenge_method"]

    def get_redirect_uri(self) -> str:
        return self.parameters["redirect_uri"]

    def get_scope(self) -> str:
        return self.scope

    def check_client(self, client: Client) -> bool:
        return client.client_id == self.client_id


class OAuthServer:
    """By default it rotates refresh tokens, and revokes the grant when an old one comes again.

    With `is_google`, a refresh token needs offline access and the consent screen, a refresh returns none, and a
    revocation ends all grants of the account.
    """

    def __init__(self, url: str, *, is_google: bool = False) -> None:
        self.url = url
        self.is_google = is_google
        self.lifetime_s = 3600
        self.is_down = False
        self.after_refresh: Callable[[], object] = lambda: None
        """Called when a refresh has been carried out, before it is answered."""
        self.refreshes = 0
        self.clients = {CLIENT_ID: Client(CLIENT_ID, CLIENT_SECRET, None)}
        self.consents: list[Consent] = []
        self.issued: list[str] = []
        """Every access token and refresh token."""
        self._codes: dict[str, Consent] = {}
        self._access_tokens: dict[str, Consent] = {}
        self._expired: set[str] = set()
        self.app = flask.Flask(__name__)
        self._server = AuthorizationServer(self.app, self.clients.get, self._save_token)
        self._server.register_token_generator("default", self._new_token)
        self._add_grants()
        self.app.before_request(lambda: ("<h1>Bad gateway</h1>", 502) if self.is_down else None)
        self.app.post("/authorize")(self._authorize)
        self.app.post("/token")(self._token)
        self.app.post("/revoke")(self._revoke)
        self.app.post("/register")(self._register)
        self.app.post("/introspect")(self._introspect)
        self.app.get("/.well-known/oauth-authorization-server")(self._metadata)

    def consent(self, link: str, account: str = "", *, unticked: str = "") -> str:
        """Open a link, and allow access to an account, or else refuse. Return where the browser is sent."""
        form = {"account": account, "unticked": unticked}
        response = self.app.test_client().post(f"/authorize?{urlsplit(link).query}", data=form, base_url=self.url)
        assert response.status_code == 303, response.text
        return str(response.headers["Location"])

    def find(self, access_token: str) -> Consent | None:
        """Return the consent of a valid access token."""
        consent = self._access_tokens.get(access_token)
        return consent if consent and not consent.is_revoked and access_token not in self._expired else None

    def has_grant(self, account: str) -> bool:
        """Return whether an account's latest consent is still in force."""
        return not [each for each in self.consents if each.account == account][-1].is_revoked

    def expire_access_tokens(self) -> None:
        """Refuse all access tokens, sooner than was announced."""
        self._expired.update(self._access_tokens)

    def revoke_account(self, account: str) -> None:
        """Do what a user can do in the service's settings."""
        for consent in self.consents:
            consent.is_revoked |= consent.account == account

    def _add_grants(self) -> None:
        server = self

        class CodeGrant(grants.AuthorizationCodeGrant):
            TOKEN_ENDPOINT_AUTH_METHODS = _AUTH_METHODS

            def save_authorization_code(self, code: str, request: Any) -> None:
                parameters = flask.request.args.to_dict()
                granted = [each for each in parameters.get("scope", "").split() if each != request.form["unticked"]]
                server._codes[code] = Consent(request.user, request.client.client_id, " ".join(granted), parameters)
                server.consents.append(server._codes[code])

            def query_authorization_code(self, code: str, client: Client) -> Consent | None:
                return server._codes.pop(code, None)

            def delete_authorization_code(self, consent: Consent) -> None:
                pass

            def authenticate_user(self, consent: Consent) -> Consent:
                return consent

        class RefreshGrant(grants.RefreshTokenGrant):
            TOKEN_ENDPOINT_AUTH_METHODS = _AUTH_METHODS

            def authenticate_refresh_token(self, token: str) -> Consent | None:
                consent = next((each for each in server.consents if token in each.refresh_tokens), None)
                if consent and token != consent.refresh_tokens[-1]:
                    consent.is_revoked = True
                return consent if consent and not consent.is_revoked else None

            def authenticate_user(self, consent: Consent) -> Consent:
                return consent

            def revoke_old_credential(self, consent: Consent) -> None:
                pass

        self._server.register_grant(CodeGrant, [CodeChallenge()])
        self._server.register_grant(RefreshGrant)

    def _new_token(self, *, grant_type: str, user: Consent, **_: Any) -> dict[str, Any]:
        asked = user.parameters
        if flask.request.form.get("resource") != asked.get("resource"):
            raise InvalidRequestError("the resource differs from that of the authorization")
        token = {"token_type": "Bearer", "access_token": f"at-{secrets.token_hex(16)}", "expires_in": self.lifetime_s}
        token["scope"] = user.scope
        is_first = grant_type == "authorization_code"
        is_offline = asked.get("access_type") == "offline" and asked.get("prompt") == "consent"
        if not self.is_google or (is_first and is_offline):
            token["refresh_token"] = f"rt-{secrets.token_hex(16)}"
        if is_first and "openid" in user.scope:
            token["id_token"] = jwt.encode({"email": user.account}, jwt.Key.from_secret("k" * 32))
        return token

    def _save_token(self, token: dict[str, str], request: Any) -> None:
        self._access_tokens[token["access_token"]] = request.user
        self.issued.append(token["access_token"])
        if "refresh_token" in token:
            request.user.refresh_tokens.append(token["refresh_token"])
            self.issued.append(token["refresh_token"])

    def _authorize(self) -> Any:
        assert flask.request.args["code_challenge_method"] == "S256"
        account = flask.request.form["account"] or None
        grant = self._server.get_consent_grant(end_user=account)
        return self._server.create_authorization_response(grant_user=account, grant=grant)

    def _token(self) -> Any:
        response = self._server.create_token_response()
        if flask.request.form["grant_type"] == "refresh_token":
            self.refreshes += 1
            self.after_refresh()
        return response

    def _revoke(self) -> Any:
        self._server.authenticate_client(self._server.create_oauth2_request(None), _AUTH_METHODS)
        for consent in self.consents:
            if flask.request.form["token"] in consent.refresh_tokens[-1:]:
                consent.is_revoked = True
                if self.is_google:
                    self.revoke_account(consent.account)
        return ""

    def _register(self) -> Any:
        metadata = flask.request.get_json()
        client = Client(secrets.token_hex(8), secrets.token_hex(8), metadata["redirect_uris"])
        self.clients[client.client_id] = client
        return metadata | {"client_id": client.client_id, "client_secret": client.secret}, 201

    def _introspect(self) -> Any:
        token = flask.request.form["token"]
        return {"active": "true" if self.find(token) else "false", "email": self._access_tokens[token].account}

    def _metadata(self) -> Any:
        return {
            "issuer": self.url,
            "authorization_endpoint": f"{self.url}/authorize",
            "token_endpoint": f"{self.url}/token",
            "revocation_endpoint": f"{self.url}/revoke",
            "registration_endpoint": f"{self.url}/register",
            "response_types_supported": ["code"],
            "code_challenge_methods_supported": ["S256"],
        }


@contextmanager
def running_oauth_server(port: int, *, is_google: bool = False) -> Iterator[OAuthServer]:
    """Serve a new server on loopback."""
    server = OAuthServer(f"http://127.0.0.1:{port}", is_google=is_google)
    listener = make_server("127.0.0.1", port, server.app, threaded=True)
    thread = threading.Thread(target=listener.serve_forever, args=[0.05])
    thread.start()
    try:
        yield server
    finally:
        listener.shutdown()
        thread.join()


@contextmanager
def running_mcp_server(port: int, issuer: OAuthServer) -> Iterator[str]:
    """Serve some tools with the package `mcp`, only for tokens that were issued for it. Yield its URL.

    It is down whenever its issuer is. A request for URL/toggle brings both down, or up again.
    """
    import uvicorn
    from mcp.server import MCPServer
    from mcp.server.auth.middleware.auth_context import get_access_token
    from mcp.server.auth.provider import AccessToken
    from mcp.server.auth.settings import AuthSettings
    from starlette.responses import HTMLResponse
    from starlette.types import Receive, Scope, Send

    url = f"http://127.0.0.1:{port}/mcp"

    class Verifier:
        async def verify_token(self, token: str) -> AccessToken | None:
            consent = issuer.find(token)
            if consent is None or consent.parameters.get("resource") != url:
                return None
            expires_s = int(time.time()) + 60
            scopes = consent.scope.split()
            return AccessToken(
                token=token, client_id=consent.account, scopes=scopes, expires_at=expires_s, resource=url
            )

    settings = {"issuer_url": issuer.url, "resource_server_url": url, "required_scopes": ["notes"]}
    auth = AuthSettings.model_validate(settings | {"validate_token_resource": True})
    notes = MCPServer("notes", token_verifier=Verifier(), auth=auth)

    @notes.tool()
    def whoami(greeting: str) -> str:
        """Name the account."""
        token = get_access_token()
        assert token
        return f"{greeting}, {token.client_id}"

    # MCP allows these names, and the providers of models do not.
    notes.tool(name="pages.count")(lambda: "three pages")
    notes.tool(name="x" * 100)(lambda: "long")

    app = notes.streamable_http_app()

    async def proxy(scope: Scope, receive: Receive, send: Send) -> None:
        if scope.get("path") == "/mcp/toggle":
            issuer.is_down = not issuer.is_down
            await HTMLResponse()(scope, receive, send)
        elif issuer.is_down and scope["type"] == "http":
            await HTMLResponse("<h1>Bad gateway</h1>", 502)(scope, receive, send)
        else:
            await app(scope, receive, send)

    server = uvicorn.Server(uvicorn.Config(proxy, port=port, log_level="warning", ws="none"))
    thread = threading.Thread(target=server.run)
    thread.start()
    try:
        wait_until(lambda: server.started, "the MCP server listens")
        yield url
    finally:
        server.should_exit = True
        thread.join()
