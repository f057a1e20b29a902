"""Find the authorization server of an MCP server, and register the app there, with the package `mcp`.

Each link gets a registration of its own. Servers drop idle clients, and a link with a dropped one fails on the
server's own page, where the app never learns of it.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any
from urllib.parse import urlsplit

from coordinator.api.v1.connection_pb2 import OAuthClient
from coordinator.apps.connections.model import is_secure_url
from coordinator.common.model.extras import requires_extra
from worker_agent.connections.endpoints import Endpoints
from worker_agent.errors import Outage, PermanentError

with requires_extra("connections", "a connection to an MCP server"):
    import httpx2
    from mcp.client.auth import utils
    from mcp.client.auth.exceptions import OAuthFlowError
    from mcp.shared.auth import OAuthClientMetadata, OAuthMetadata, ProtectedResourceMetadata
    from mcp.shared.auth_utils import check_resource_allowed, resource_url_from_server_url

TIMEOUT_S = 10.0
REDIRECTS_MAX = 5
DOCUMENT_BYTES_MAX = 256 << 10
_GRANT_TYPES = ["authorization_code", "refresh_token"]
_AUTH_METHODS = ("client_secret_basic", "client_secret_post", "none")


async def discover_client(declared: OAuthClient, redirect_uri: str, endpoints: Endpoints) -> OAuthClient:
    """Complete the client of a declared MCP server. Raises Outage or PermanentError."""

    async def check(request: httpx2.Request) -> None:
        await endpoints.check(str(request.url))

    hooks: dict[str, list[Any]] = {"request": [check], "response": [_raise_if_unavailable]}
    # Loading the trusted certificates would block the event loop.
    session = await asyncio.to_thread(httpx2.AsyncClient, timeout=TIMEOUT_S, event_hooks=hooks)
    try:
        async with session:
            client, server = await _discover(session, declared)
            for url in filter(None, [client.token_url, client.revoke_url]):
                await endpoints.check(url)
            if not client.id:
                await _register(session, client, server, redirect_uri)
            return client
    except httpx2.HTTPError as error:
        raise Outage(f"MCP server {declared.mcp_url} did not answer ({type(error).__name__})") from None
    except OAuthFlowError as error:
        raise PermanentError(f"cannot connect to MCP server {declared.mcp_url}: {str(error)[:300]}") from None


async def _raise_if_unavailable(response: httpx2.Response) -> None:
    if response.status_code == 429 or response.status_code >= 500:
        raise Outage(f"{response.url} answered with status {response.status_code}")


async def _discover(session: httpx2.AsyncClient, declared: OAuthClient) -> tuple[OAuthClient, OAuthMetadata]:
    url = declared.mcp_url
    ping = {"jsonrpc": "2.0", "id": 1, "method": "ping"}
    headers = {"Accept": "application/json, text/event-stream"}
    async with session.stream("POST", url, json=ping, headers=headers) as challenge:
        metadata_url = utils.extract_resource_metadata_from_www_auth(challenge)
        challenged_scopes = utils.extract_scope_from_www_auth(challenge)
    resource = await _find_resource(session, url, metadata_url)
    server = await _find_server(session, url, str(resource.authorization_servers[0]) if resource else None)

    client = OAuthClient()
    client.CopyFrom(declared)
    client.authorize_url = str(server.authorization_endpoint)
    client.token_url = str(server.token_endpoint)
    client.revoke_url = str(server.revocation_endpoint or "")
    client.resource = str(resource.resource) if resource else resource_url_from_server_url(url)
    _check_url(client.authorize_url)  # Only the user's browser opens it.
    wanted_scopes = " ".join(declared.scopes) or challenged_scopes
    client.scopes[:] = (utils.get_client_metadata_scopes(wanted_scopes, resource, server, _GRANT_TYPES) or "").split()
    if client.secret and "client_secret_basic" not in _auth_methods(server):
        client.auth_method = "client_secret_post"
    return client, server


async def _find_resource(
    session: httpx2.AsyncClient, url: str, metadata_url: str | None
) -> ProtectedResourceMetadata | None:
    """Return the server's description of itself (RFC 9728). Servers that follow MCP of March 2025 have none."""
    for candidate in utils.build_protected_resource_metadata_discovery_urls(metadata_url, url):
        response = await _fetch_document(session, candidate)
        resource = await utils.handle_protected_resource_response(response)
        if resource is None:
            continue
        # Otherwise a server could obtain the user's token for another one.
        if not check_resource_allowed(resource_url_from_server_url(url), str(resource.resource)):
            raise OAuthFlowError(f"it describes itself as {resource.resource}; declare it with that URL")
        return resource
    return None


async def _find_server(session: httpx2.AsyncClient, url: str, issuer: str | None) -> OAuthMetadata:
    for candidate in utils.build_oauth_authorization_server_metadata_discovery_urls(issuer, url):
        response = await _fetch_document(session, candidate)
        _, server = await utils.handle_auth_metadata_response(response)
        if server is None:
            continue
        if issuer and not utils.issuers_match(str(server.issuer), issuer):
            raise OAuthFlowError(f"its authorization server {issuer} calls itself {server.issuer}")
        return server
    raise OAuthFlowError("it names no authorization server; check the URL, and that the server uses OAuth")


async def _fetch_document(session: httpx2.AsyncClient, url: str) -> httpx2.Response:
    """Follow redirects only within the URL's origin, because no other may speak for it."""
    request = utils.create_oauth_metadata_request(_check_url(url))
    response = await _send(session, request)
    for _ in range(REDIRECTS_MAX):
        moved = response.next_request
        if moved is None or moved.url.scheme != request.url.scheme or moved.url.netloc != request.url.netloc:
            break
        response = await _send(session, moved)
    return response


async def _send(session: httpx2.AsyncClient, request: httpx2.Request) -> httpx2.Response:
    """Return the start of a response. Nothing is decompressed, because a small body could fill the memory."""
    request.headers["Accept-Encoding"] = "identity"
    body = bytearray()
    async with aclosing(await session.send(request, stream=True)) as response:
        response.headers.pop("Content-Encoding", None)
        async for chunk in response.aiter_bytes():
            body += chunk
            if len(body) > DOCUMENT_BYTES_MAX:
                break
    start = httpx2.Response(response.status_code, content=bytes(body), request=request)
    start.next_request = response.next_request
    return start


async def _register(session: httpx2.AsyncClient, client: OAuthClient, server: OAuthMetadata, redirect_uri: str) -> None:
    if not server.registration_endpoint:
        raise OAuthFlowError("it does not let clients register; pass the client_id that its operator gives you")
    method = next((each for each in _AUTH_METHODS if each in _auth_methods(server)), "none")
    metadata = OAuthClientMetadata.model_validate(
        {
            "client_name": urlsplit(redirect_uri).hostname,
            "application_type": "web",
            "redirect_uris": [redirect_uri],
            "grant_types": _GRANT_TYPES,
            "token_endpoint_auth_method": method,
            "scope": " ".join(client.scopes) or None,
        }
    )
    response = await _send(session, utils.create_client_registration_request(server, metadata, str(server.issuer)))
    registered = await utils.handle_registration_response(response)
    client.id = registered.client_id or ""
    client.secret = registered.client_secret or ""
    client.auth_method = (registered.token_endpoint_auth_method or method) if client.secret else "none"
    if client.auth_method not in _AUTH_METHODS:
        raise OAuthFlowError(f"it wants clients to authenticate with {client.auth_method}, which is not supported")


def _auth_methods(server: OAuthMetadata) -> list[str]:
    return server.token_endpoint_auth_methods_supported or ["client_secret_basic"]


def _check_url(url: str) -> str:
    if not is_secure_url(url):
        raise OAuthFlowError(f"it names the URL {url}, which does not use TLS")
    return url
