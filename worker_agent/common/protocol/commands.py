"""The requests that the executor makes of a handler process. The opposite ones are in requests.py."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, NamedTuple, TypeAlias

import msgspec

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.usage import Usage
from coordinator.fleet.tasks.differences import Difference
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
    provider_fault: str = ""


RunResult: TypeAlias = tuple[HandlerResult, Changes]
"""An attempt's result and its uncommitted state changes."""


@dataclass(frozen=True, kw_only=True)
class PoolNeeds:
    """The slots and processes that an app needs on each instance for one pool."""

    slots: int
    """The number of slots that the app has set, if `is_sized`. Otherwise the minimum that the elastic pool keeps."""
    processes: int
    """The number of handler processes dedicated to the pool, or 0 if it shares processes with other pools."""
    is_sized: bool
    """Whether the app has set its slots or its processes."""
    batch_slots: int
    """The number of slots needed to fill two of the pool's largest batches."""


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
    """The serialized snapshot. It is opaque to the worker, which must not parse what application code has written."""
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
    """Run an attempt. Return its result, and whether it has written any log lines.

    `number` identifies the attempt in other requests and in its log records.
    """

    number: int
    invocation: Invocation


class Cancel(Request[None]):
    """Cancel an attempt. If it has ended, mark the end of its log."""

    number: int


class HandleTimeout(Request[tuple[float, str]]):
    """Tell an attempt that its task's timeout has expired. See `Replay.handle_timeout`.

    Return the seconds left on its running steps' own timeouts, and the name of a running step that must not be
    repeated, or "".
    """

    number: int


class AnnounceMessage(Request[None]):
    """Ask an attempt to stop for a newer message of its user, as soon as that is safe. See `Inbox.interrupt`."""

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


class TrimCopies(Request[bool]):
    """Evict the copies of workspaces for which there is no room. The answer is whether the process still has any."""

    share: float
    """The fraction of `workspace.cache_bytes_max` that the process may use from now on."""


class CollectMetrics(
    Request[tuple[list[tuple[str, str, float, int]], list[tuple[str, str, int]], list[tuple[str, str, str]]]]
):
    """Return the process's metrics as three lists.

    They hold (pool, metric, total, count) for the values recorded since the last call, (pool, metric, value) for the
    current gauges, and (pool, metric, cause) for the causes noted since the last call.
    """


class CollectLatencies(Request[tuple[list[tuple[str, str, str, int, int]], list[tuple[int, float]]]]):
    """Return the latency histograms and the starts of attempts since the last call.

    The first list holds (metric, pool, class, bucket, count), and the second (`RunAttempt.number`, `started_s`).
    """


class Pong(NamedTuple):
    """The answer to a `Ping`."""

    answered_s: float
    """On the host's monotonic clock. A worker that is short of CPU time reads the answer much later."""
    has_children: bool


class Ping(Request[Pong]):
    """Show that the event loop is running."""


class CheckDependencies(Request[dict[str, str]]):
    """Run the health checks. Return each one's error, or "" if it passed."""

    timeout_s: float


@dataclass(frozen=True, kw_only=True)
class ModelVerdict:
    """The outcome of a test call to a model, which is made while a new release is tried out."""

    model: str
    problem: str = ""
    """Why the call failed, or "" if the model answered."""
    is_rejected: bool = False
    """Whether the problem stops a deployment."""


class CallChangedModels(Request[list[ModelVerdict]]):
    """Make a test call to each model in [llm] whose name, API key or URL differs from the serving app version's."""

    previous_llm: LlmSettings
    previous_variables: dict[str, str]
    """The serving version's values of the environment variables that have changed. One that was not set is ""."""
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


class VerifyWebhook(Request[str | Reply]):
    """Return a webhook request's id, or the response to a challenge. Raises Forbidden if it is not genuine."""

    request: RawRequest


class RouteWebhook(Request[tuple[Routed | None, Reply | None]]):
    """Return either the task to submit for a verified webhook request, or the HTTP response to send instead."""

    request: RawRequest


class AnswerWebhook(Request[Reply]):
    """Return the HTTP response to a webhook request whose task is stored. `result` is the task's result as JSON."""

    request: RawRequest
    task_id: str
    state: Literal["pending", "succeeded", "failed"]
    result: str = "null"


class AdmitCall(Request[AdmittedCall]):
    """Authenticate the voice call on a verified WebSocket, and return its user and task. Raises Forbidden.

    The request's body is the WebSocket's first message.
    """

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
    | TrimCopies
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
