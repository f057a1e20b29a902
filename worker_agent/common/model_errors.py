"""Decide what a provider's failure means for a task.

ModelError          uses an attempt
|- ModelOutage      waits for the provider
|- StepOutage       uses an attempt, after any delay that the provider asks for
`- ModelRefusal     fails the task at once

runtime/llm/provider_errors.py decides for the errors that a provider itself reports.
"""

from __future__ import annotations

import errno
import json
import os
import re
import socket
import ssl
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Self

from coordinator.common.model.errors import CoordinatorError
from worker_agent.errors import Outage, PermanentError, ProviderOutage, RetryAfter

DETAIL_CHARS_MAX = 600
_TOO_LONG = re.compile(
    r"context[_ ](?:length|window|size|limit)|(?:prompt|input) is too long|input token count"
    r"|maximum (?:prompt|model) length|request[_ ]too[_ ]large|returned HTTP 413"
    r"|input tokens exceeded|reduce the length of the messages"
    r"|too many (?:input )?tokens(?!, please wait| per )",  # The exceptions are Bedrock's rate limits.
    re.IGNORECASE,
)
"""How providers and servers say that a prompt does not fit. They have no common code for it."""
BAD_REQUEST_STATUSES = (400, 415, 422)
_MISUSE = {"UnsupportedProtocol", "LocalProtocolError"}
_UNSENT = {"ConnectError", "ConnectTimeout", "PoolTimeout", "ProxyError", "MaxRetryError", *_MISUSE}
"""The classes of httpx and urllib3 that say that the provider has not seen a request."""


class ModelError(Exception):
    """A model call has failed. Its subclasses say when the task does not simply use up an attempt."""

    fault = ""
    """The start of the message, if it names the provider and its fault. Unlike the rest, it never quotes a prompt."""
    is_rate_limit = False
    has_unfinished_arguments = False
    """Whether the model has left out the end of a tool call's JSON, which it may correct if it is told."""

    @classmethod
    def of_provider(cls, fault: str, rest: str = "") -> Self:
        """Return an error whose message is `fault` followed by `rest`. Alerts may show only the first."""
        error = cls(fault + rest)
        error.fault = fault
        return error


class ModelOutage(ModelError, ProviderOutage):
    """The provider cannot serve the call now."""


class StepOutage(ModelError, RetryAfter):
    """An outage has ended a step that does more than call a model. Starting it again may repeat its effects."""

    def __init__(self, outage: ModelOutage) -> None:
        Exception.__init__(self, str(outage))  # RetryAfter would refuse a delay of 0, which means the usual backoff.
        self.outage = outage
        self.fault = outage.fault
        self.delay_s = outage.delay_s


class ModelRefusal(ModelError, PermanentError):
    """The request is at fault, so sending it again would not help."""

    is_bad_request = False
    """Whether the provider has rejected its content, before the model ran."""
    is_model_unavailable = False
    """Whether the model is unknown, retired or closed to this account, so that another may take the same request."""

    @property
    def is_too_long(self) -> bool:
        """Whether the provider says that the prompt is too long."""
        return says_too_long(str(self))


def says_too_long(message: str) -> bool:
    """Return whether a provider's error, as any client reports it, says that the prompt is too long."""
    return bool(_TOO_LONG.search(message))


def fault_of(error: BaseException) -> str:
    """Return the provider's fault that an exception reports, or ""."""
    return error.fault if isinstance(error, ModelError | Outage) else ""


def early_end_error(host: str) -> ModelError:
    """Return the exception for a stream that has ended without its final event."""
    return ModelOutage.of_provider(f"the model endpoint at {host} ended its stream before the reply was complete")


def cut_off_error(model: str) -> ModelError:
    """Return the exception for a reply that was cut off while it called a tool."""
    return ModelRefusal(
        f"the reply of {model} was cut off in a tool call, so no tool was run; raise the request's limit on output "
        "tokens, or ask for shorter arguments"
    )


def unfinished_arguments_error(model: str) -> ModelError:
    """Return the exception for a whole reply with a tool call whose JSON lacks its end."""
    error = ModelError(f"{model} did not finish the arguments of a tool call, so no tool was run")
    error.has_unfinished_arguments = True
    return error


def refusal_json(refusal: ModelRefusal) -> bytes:
    """Return a refusal of the metering wrapper as an error body or event, which the clients of all providers read."""
    error = {"type": "invalid_request_error", "message": str(refusal)}
    return json.dumps({"type": "error", "error": error}).encode()


def transport_error(host: str, error: BaseException) -> ModelError:
    """Return the exception for an HTTP client's error. Its own message may quote a key, in a URL or a header."""
    chain = _causes(error)
    names = [type(each).__name__ for each in chain]
    root = chain[-1]
    if isinstance(root, ModelError):  # The error comes from the metering wrapper, which has classified it.
        return root
    if is_sent(error) and any("Timeout" in name for name in names):  # It is paid for, so it must not go on for an hour.
        return ModelError.of_provider(f"the request to the model endpoint at {host} failed: Request timed out")
    if isinstance(root, CoordinatorError) or _MISUSE.intersection(names):
        advice = "" if host else "; the base URL must begin with http:// or https://"
        return ModelError.of_provider(f"the request to the model endpoint at {host} failed", f": {names[-1]}{advice}")
    outage = ModelOutage.of_provider(f"the model endpoint at {host} is unreachable: {_explain_connection(chain)}")
    outage.is_unanswered = not is_sent(error)
    return outage


def _explain_connection(chain: list[BaseException]) -> str:
    """Return why a connection has failed, and what to check. `chain` is a result of `_causes`."""
    root = chain[-1]
    names = [type(each).__name__ for each in chain]
    class_name = next((name for name in names if "Timeout" in name), names[-1])
    if isinstance(root, ssl.SSLError):
        reason = getattr(root, "verify_message", "") or getattr(root, "reason", "") or root.strerror or class_name
        return f"TLS: {reason}; check its certificate, this machine's clock and SSL_CERT_FILE"
    if isinstance(root, socket.gaierror):
        return f"DNS: {root.strerror}; check the host's name and this machine's resolver"
    if isinstance(root, OSError) and root.errno in errno.errorcode:
        return f"{os.strerror(root.errno or 0)}; check the base URL and that the server runs"
    if is_sent(chain[0]) and len(chain) > 1:
        return f"the connection broke off, {class_name}; check the base URL and the network"
    return f"{class_name}; check the base URL and the network"


def is_sent(error: BaseException) -> bool:
    """Return whether the provider may have received the request for which an HTTP client raised an error."""
    return not any(type(each).__name__ in _UNSENT for each in _causes(error))


def _causes(error: BaseException) -> list[BaseException]:
    """Return an error and those that it wraps. httpcore and requests keep them as arguments."""
    chain = [error]
    while True:
        outer = chain[-1]
        candidates = [outer.__cause__, *getattr(outer, "exceptions", ()), *outer.args]
        inner = [each for each in candidates if isinstance(each, Exception) and each not in chain]
        if not inner:
            return chain
        chain.append(inner[0])


def requested_delay_s(headers: Mapping[str, str], now_unix_s: float) -> float:
    """Return the delay that response headers ask for, or 0 if it is missing or invalid."""
    delay_s = 0.0
    with suppress(KeyError, ValueError, OverflowError):
        delay_s = parsedate_to_datetime(headers["retry-after"]).timestamp() - now_unix_s
    with suppress(KeyError, ValueError):
        delay_s = float(headers["retry-after"])
    with suppress(KeyError, ValueError):
        delay_s = float(headers["retry-after-ms"]) / 1000
    return delay_s if delay_s > 0 else 0
