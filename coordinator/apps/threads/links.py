"""Links to the gateway's chat page, and the tasks that it offers."""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from typing import NamedTuple

from coordinator.api import records
from coordinator.api.v1 import catalog_pb2
from coordinator.apps.threads.model import message_arguments
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.scope import Scope
from coordinator.features.auth.tokens.client import TokensClient


class ChatLink(NamedTuple):
    """A link, and the name by which to revoke it."""

    url: str
    token_name: str


def offered_tasks(catalog: catalog_pb2.Catalog | records.Catalog, scope: Scope) -> list[str]:
    """Return the tasks that need only a message, among those that a scope lists or else those with serial="thread"."""
    names = []
    for name in sorted(catalog.tasks):
        definition = catalog.tasks[name]
        is_wanted = definition.is_serial_in_thread if scope.tasks is None else name in scope.tasks
        if is_wanted and _needs_only_a_message(definition.arguments_schema):
            names.append(name)
    return names


def _needs_only_a_message(arguments_schema: str) -> bool:
    schema = json.loads(arguments_schema or "{}")
    given = message_arguments(schema.get("properties", {}), "")
    return bool(given) and all(name in given for name in schema.get("required", ()))


def find_gateway(catalog: records.Catalog) -> str:
    """Return the URL of a running gateway. Raises InvalidRequest if there is none."""
    for _, instance in sorted(catalog.instances.items()):
        if instance.is_alive and instance.gateway_address:
            return f"{'https' if instance.gateway_tls else 'http'}://{instance.gateway_address}"
    raise InvalidRequest("no running worker has a gateway; set worker.gateway_address, or pass --url")


def create_link(tokens: TokensClient, gateway_url: str, *, user: str, tasks: Sequence[str], ttl_s: float) -> ChatLink:
    """Create a token for one user and some tasks, and return a link that signs in with it.

    The token is in the fragment, which browsers do not send, so it stays out of proxy logs.
    """
    name = f"chat-{secrets.token_hex(4)}"
    secret = tokens.create(name, user=user, tasks=tasks, ttl_s=ttl_s)
    return ChatLink(f"{gateway_url.rstrip('/')}/chat#token={secret}", name)
