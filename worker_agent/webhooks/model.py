"""What a webhook's functions receive and return."""

from __future__ import annotations

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from typing import Any, Literal
from urllib.parse import parse_qsl

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.options import DAY_S
from worker_agent.common.protocol.webhooks import Reply

WAIT_S_MAX = 45.0
"""A response must arrive within the 60 s that proxies allow."""
FIELDS_MAX = 500


class _Headers(Mapping[str, str]):
    def __init__(self, headers: Mapping[str, str]) -> None:
        self._values = {name.lower(): value for name, value in headers.items()}

    def __getitem__(self, name: str) -> str:
        return self._values[name.lower()]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)


@dataclass(frozen=True)
class WebhookRequest:
    """A POST request. Only what the sender's signature covers can be trusted, which is rarely a header."""

    path: str
    query_string: str = field(default="", repr=False)
    """As it was sent, without the question mark."""
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Look a name up in any case. They are listed in lower case."""
    body: bytes = field(default=b"", repr=False)
    id: str = ""
    """The same in every delivery of one event. It is empty until the request is verified."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "headers", _Headers(self.headers))

    @cached_property
    def query(self) -> dict[str, str]:
        """The query parameters. Raises InvalidRequest."""
        return _parse_fields(self.query_string.encode(errors="replace"), "query")

    @cached_property
    def form(self) -> dict[str, str]:
        """The fields of a URL-encoded body. Raises InvalidRequest."""
        return _parse_fields(self.body, "body")

    def json(self) -> Any:
        """Return the body as JSON. Raises InvalidRequest."""
        try:
            return json.loads(self.body)
        except ValueError, RecursionError:
            raise InvalidRequest("the request body is not valid JSON") from None


def _parse_fields(data: bytes, what: str) -> dict[str, str]:
    try:
        pairs = parse_qsl(data.decode(), keep_blank_values=True, errors="strict", max_num_fields=FIELDS_MAX)
    except ValueError:
        raise InvalidRequest(f"the request {what} is not URL-encoded UTF-8 with at most {FIELDS_MAX} fields") from None
    if len(fields := dict(pairs)) != len(pairs):
        raise InvalidRequest(f"the request {what} repeats a field; send each one once")
    return fields


class Verifier(ABC):
    """Checks who sent a request. Subclass it for another service."""

    wait_s_max = WAIT_S_MAX
    """The longest `wait_s` for which the sender stays connected."""
    remember_s: float = 35 * DAY_S
    """How long an event is recognized, even after its task is deleted. Pub/Sub redelivers for up to 31 days."""
    covers_path = False
    """Whether a request is valid only at the path that it was signed for. If not, no two paths may share a secret."""

    def credential(self) -> object:
        """Return a value that is equal for verifiers that accept the same requests. Default: class and attributes."""
        return type(self), vars(self)

    def answer_challenge(self, request: WebhookRequest) -> Reply | None:
        """Return the response if a request only tests the endpoint, and None if it is an event for `verify`.

        Args:
            request: The request as it arrived, from anybody.
        """
        return None

    @abstractmethod
    async def verify(self, request: WebhookRequest) -> str:
        """Return a signed value that is the same in every delivery of this event, and in no other event.

        It runs for every request, also during a flood, so it must be quick and must not block.

        Args:
            request: The request as it arrived.

        Raises:
            Forbidden: The request is not genuine. The message goes to the caller and to the audit log.
        """


@dataclass(frozen=True)
class Submit:
    """The task that a request becomes."""

    task: Callable[..., Any] | str
    """A task of this app, or the name of one of its tasks or pipelines."""
    arguments: Mapping[str, Any] = field(default_factory=dict)
    _: KW_ONLY
    user: str | None
    """None for a task without a user."""
    priority: str = ""
    """Overrides the task's class: "P0" to "P6"."""


@dataclass(frozen=True)
class Outcome:
    """What has become of a request's task by the time of the reply. The task is durable in every state."""

    task_id: str
    state: Literal["pending", "succeeded", "failed"]
    """A task that was cancelled or has expired counts as failed."""
    result: Any = None
    """As plain JSON, if it has succeeded."""
