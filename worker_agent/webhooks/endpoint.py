"""Run one webhook's code in three stages: verify, route and answer. Handler processes and `AppTester` share this."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.blobs.reference import PAYLOAD_INLINE_BYTES_MAX
from coordinator.fleet.tasks.functions import check_arguments
from coordinator.fleet.tasks.json_budget import OverBudget, limited
from coordinator.fleet.tasks.model import WEBHOOK_KEY_PREFIX, parse_priority
from worker_agent.common.protocol.webhooks import NO_CONTENT, Reply, Routed
from worker_agent.runtime.invoke import invoke
from worker_agent.runtime.values.payloads import encode_arguments
from worker_agent.webhooks.model import Outcome, Submit, Verifier, WebhookRequest

ARGUMENTS_BYTES_MAX = 4 * PAYLOAD_INLINE_BYTES_MAX
"""Fits the largest body, also if every byte has to be escaped."""
CHECKED_ITEMS_MAX = 20_000
"""Encoding this many takes about 10 ms."""
_BODY_HEADERS = ("content-length", "content-type", "transfer-encoding")


@dataclass(frozen=True)
class Webhook:
    """A registered webhook. See `App.webhook` for the fields."""

    path: str
    function: Callable[..., object]
    verifier: Verifier
    reply: Callable[..., object] | None
    wait_s: float

    def __post_init__(self) -> None:
        if not re.fullmatch(r"(/[\w-][\w.-]*)+", self.path, re.ASCII) or self.path.split("/")[1] in ("v1", "health"):
            raise ValueError(f"invalid webhook path {self.path!r}; use one like /sms, outside /v1 and /health")
        if not isinstance(self.verifier, Verifier):
            raise TypeError(f"webhook {self.path}: verify must be a Verifier, such as StandardWebhooks(secret)")
        if not 0 <= self.wait_s <= (limit_s := self.verifier.wait_s_max):
            raise ValueError(f"webhook {self.path}: wait_s is {self.wait_s}; use 0 to {limit_s:g} for this sender")
        if self.wait_s and self.reply is None:
            raise ValueError(f"webhook {self.path} has wait_s but nothing to do with the result; add reply=")

    def check_distinct(self, other: Webhook) -> None:
        """Raise ValueError if a request that was signed for one of two webhooks would be accepted by the other."""
        if not self.verifier.covers_path and self.verifier.credential() == other.verifier.credential():
            raise ValueError(
                f"webhooks {other.path} and {self.path} have the same secret or audience, and the signature does not "
                "cover the path, so an event for one could be replayed at the other; give each its own, or use one path"
            )

    async def verify(self, request: WebhookRequest) -> str | Reply:
        """Return the id of a genuine request, or the response to a challenge. Raises the verifier's error."""
        response = self.verifier.answer_challenge(request)
        if response is not None:
            return self._check_reply(response, "a Reply or None")
        if not isinstance(event_id := await self.verifier.verify(request), str) or not event_id:
            raise InvalidRequest(f"the verifier of webhook {self.path} must return the event's id, or raise Forbidden")
        return event_id

    async def route(self, request: WebhookRequest, tasks: Mapping[str, object]) -> Routed | Reply:
        """Return a verified request's task, or else its reply. `tasks` maps the app's names to their functions."""
        submit = await invoke(self.function, request)
        if not isinstance(submit, Submit):
            return NO_CONTENT if submit is None else self._check_reply(submit, "a Submit, a Reply or None")
        name = next((name for name, function in tasks.items() if submit.task in (name, function)), None)
        if name is None:
            raise InvalidRequest(f"webhook {self.path} submits something that is not a task or pipeline of its app")
        if submit.user is not None and not (isinstance(submit.user, str) and submit.user):
            raise InvalidRequest(f"webhook {self.path} gives an empty or invalid user; pass a string, or None")
        parse_priority(submit.priority)
        arguments = encode_arguments(name, submit.arguments, ARGUMENTS_BYTES_MAX)
        with suppress(OverBudget), limited(CHECKED_ITEMS_MAX):  # Other users' tasks share this event loop.
            check_arguments(tasks[name], submit.arguments)
        event = f"{self.path} {request.id}".encode(errors="backslashreplace")
        key = WEBHOOK_KEY_PREFIX + hashlib.sha256(event).hexdigest()
        return Routed(name, arguments, submit.user or "", submit.priority, key, self.verifier.remember_s, self.wait_s)

    async def answer(self, request: WebhookRequest, outcome: Outcome) -> Reply:
        """Return the reply to a request whose task is durable."""
        if self.reply is None:
            return NO_CONTENT
        return self._check_reply(await invoke(self.reply, request, outcome), "a Reply")

    def _check_reply(self, reply: object, expected: str) -> Reply:
        if not isinstance(reply, Reply):
            raise InvalidRequest(f"webhook {self.path} returned a {type(reply).__name__}; return {expected}")
        is_media_type = re.fullmatch(r"[\w.+-]+/[\w.+-]+", reply.content_type, re.ASCII)
        if not (isinstance(reply.body, str) and is_media_type and reply.status in range(200, 600)):
            raise InvalidRequest(
                f"webhook {self.path} returned an invalid Reply; give a str, a type like text/xml and a status from 200"
            )
        for name, value in reply.headers.items():
            if not _is_valid_header(name, value):
                raise InvalidRequest(
                    f"webhook {self.path} returned an invalid Reply with the header {name!r:.100}; "
                    "give one line of ASCII, and leave the headers that describe the body to the gateway"
                )
        return reply


def _is_valid_header(name: object, value: object) -> bool:
    if not isinstance(name, str) or not isinstance(value, str) or name.lower() in _BODY_HEADERS:
        return False
    return bool(re.fullmatch(r"[\w-]+", name, re.ASCII)) and value.isascii() and value.isprintable()
