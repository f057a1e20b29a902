"""Tell OAuth clients, such as those of MCP, where their users sign in (RFC 9728)."""

from __future__ import annotations

from aiohttp import web

from coordinator.common.config.sections.sign_in import BASE_URL, SignInSettings
from worker_agent.tasks.gateway.responses import json_response

METADATA_PATH = "/.well-known/oauth-protected-resource"
MCP_PATH = "/mcp"


def announce_issuer(application: web.Application, settings: SignInSettings) -> None:
    """Serve the metadata of the gateway and of its MCP endpoint, and name it in every response with status 401."""

    def base_url(request: web.Request) -> str:
        url = settings.gateway_url or f"{request.scheme}://{request.host}"
        return "" if BASE_URL.function(url) else url  # The caller chooses the Host header.

    async def describe(request: web.Request) -> web.Response:
        resource = base_url(request) + request.path.removeprefix(METADATA_PATH)
        return json_response(
            {"resource": resource, "authorization_servers": [settings.issuer], "bearer_methods_supported": ["header"]}
        )

    async def add_challenge(request: web.Request, response: web.StreamResponse) -> None:
        if response.status == 401:
            url = base_url(request) + METADATA_PATH + (MCP_PATH if request.path == MCP_PATH else "")
            response.headers["WWW-Authenticate"] = f'Bearer resource_metadata="{url}"'

    application.add_routes([web.get(METADATA_PATH, describe), web.get(METADATA_PATH + MCP_PATH, describe)])
    application.on_response_prepare.append(add_challenge)
