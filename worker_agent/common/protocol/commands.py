"""The requests that the executor makes of a handler process. The opposite ones are in requests.py."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, TypeAlias

import msgspec

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.usage import Usage
from coordinator.features.tasks.differences import Difference
from worker_agent.common.protocol.requests import Changes, Invocation, Request
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.common.protocol.webhooks import AdmittedCall, Reply, Routed


class HandlerResult(msgspec.Struct, array_like=True):
    """The fields of an AttemptResult that a handler process decides."""

    outcome: task_pb2.AttemptOutcome.ValueType
    result: str = ""
    error: str = ""
    retry_after_s: float = 0
    throttle: dispatch_pb2.ThrottleScope.ValueType = dispatch_pb2.THROTTLE_SCOPE_UNSPECIFIED
    isolate: bool = False
    error_code: str = ""
    finish_reason: str = ""
    resident: str = ""
    difference: Difference | None = None
    budget_renews_unix_ms: int = 0
    started_s: float = 0
    """Not part of the result: the host's monotonic time at which the handler was called, or 0."""


RunResult: TypeAlias = tuple[HandlerResult, Changes]
"""An attempt's result and its uncommitted state changes."""


@dataclass(frozen=True, kw_only=True)
class PoolNeeds:
    """What an app asks of each instance for one pool."""

    slots: int
    """The app's number if it `is_sized`. Otherwise the fewest that an elastic pool keeps."""
    processes: int
    """0 if the pool shares its processes with others."""
    is_sized: bool
    """Whether the app has set its slots or its processes."""
    batch_slots: int
    """Enough for two of its largest batches."""
    plain_tasks: list[str]
    """The tasks of which each attempt takes a thread."""


class Load(Request[tuple[str, dict[str, PoolNeeds]]]):
    """Return the app's definitions, as a hex-encoded RegisterAppRequest, and its pools by name."""

    settings: SdkSettings


@dataclass(frozen=True)
class CodeSnapshot:
    """One version of an app's code. See handler/pinning.py."""

    version: str
    roots: list[str]
    """The directories and files that it was read from."""
    main: str
    """The file of the app's module."""
    content: str
    """Opaque to the worker, which must not parse what application code has written."""
    framework_version: str
    """The release of this framework that the process has imported."""
    libraries: dict[str, str]
    """The versions of the installed libraries that it has imported, by name."""


class TakeSnapshot(Request[CodeSnapshot]):
    """Return the code that the process runs."""


class Start(Request[None]):
    """Run the startup hooks."""

    loads_models: bool
    """Also load the model providers' clients, which takes seconds, so that no turn waits for them."""


class RunAttempt(Request[tuple[RunResult, bool]]):
    """Run an attempt, and also return whether it has logged. `number` identifies it in other requests and its log."""

    number: int
    invocation: Invocation


class Cancel(Request[None]):
    """Cancel an attempt. If it has ended, mark the end of its log."""

    number: int


class HandleTimeout(Request[tuple[float, str]]):
    """See `Replay.handle_timeout`."""

    number: int


class AnnounceMessage(Request[None]):
    """Tell an attempt about a newer message; see `Inbox.interrupt`."""

    task_id: str
    attempt: int
    message_id: str
    may_take: bool


class ReadStoppedCall(Request[Usage]):
    """Return what to charge for a stopped model call, once it has ended. See runtime/metering/stopped.py."""

    reservation_id: str


class ForgetUser(Request[None]):
    """Drop a user's private cache entries from memory, and the user's browser contexts."""

    user: str


class CollectMetrics(
    Request[tuple[list[tuple[str, str, float, int]], list[tuple[str, str, int]], list[tuple[str, str, str]]]]
):
    """Return the events since the last call, the gauges, and the new notes."""


class CollectLatencies(Request[tuple[list[tuple[str, str, str, int, int]], list[tuple[int, float]]]]):
    """Return the latencies since the last call, and the number and `started_s` of each attempt that started since."""


class Ping(Request[None]):
    """Show that the event loop is running."""


class CheckDependencies(Request[dict[str, str]]):
    """Run the health checks. Return each one's error, or "" if it passed."""

    timeout_s: float


@dataclass(frozen=True, kw_only=True)
class ModelVerdict:
    """The outcome of a trial's call to a model."""

    model: str
    problem: str = ""
    """Empty if it has answered."""
    is_rejected: bool = False
    """Whether the problem stops a deployment."""


class CallChangedModels(Request[list[ModelVerdict]]):
    """Call each model of [llm] whose name, key or address differs from that of the version that serves."""

    previous_llm: LlmSettings
    previous_variables: dict[str, str]
    """Only those that differ. One that was not set is empty."""
    serves_all_pools: bool
    is_model_named: bool = False
    """Whether the release sets `llm.model`, even if to its default."""


class CheckModels(Request[str]):
    """Return the findings of `clusterctl models check` as JSON."""

    models: list[str]


class Close(Request[None]):
    """Run the shutdown hooks."""


class ListWebhooks(Request[list[str]]):
    """Return the paths of the app's webhooks."""


@dataclass(frozen=True)
class RawRequest:
    """A `WebhookRequest` that has a JSON form."""

    path: str
    query_string: str
    headers: dict[str, str]
    body_base64: str
    id: str = ""


class VerifyWebhook(Request[str]):
    """Return a request's id. Raises Forbidden if it is not genuine."""

    request: RawRequest


class RouteWebhook(Request[tuple[Routed | None, Reply | None]]):
    """Return either the task of a verified request, or its reply."""

    request: RawRequest


class AnswerWebhook(Request[Reply]):
    """Return the reply to a request whose task is durable. `result` is JSON."""

    request: RawRequest
    task_id: str
    state: Literal["pending", "succeeded", "failed"]
    result: str = "null"


class AdmitCall(Request[AdmittedCall]):
    """Return whose call a verified WebSocket carries. The request's body is its first message. Raises Forbidden."""

    request: RawRequest


WebhookCommand: TypeAlias = VerifyWebhook | RouteWebhook | AnswerWebhook | AdmitCall
Command: TypeAlias = (
    Load
    | TakeSnapshot
    | Start
    | RunAttempt
    | Cancel
    | HandleTimeout
    | AnnounceMessage
    | ReadStoppedCall
    | ForgetUser
    | CollectMetrics
    | CollectLatencies
    | Ping
    | CheckDependencies
    | CallChangedModels
    | CheckModels
    | Close
    | ListWebhooks
    | WebhookCommand
)
