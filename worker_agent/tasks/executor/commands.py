"""The requests that the executor makes of a handler process. Those in the other direction are in sdk/runtime.py."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from coordinator.api.v1 import dispatch_pb2, task_pb2
from worker_agent.sdk.resources import SdkSettings
from worker_agent.sdk.runtime import Changes, Invocation, Request


@dataclass(frozen=True)
class HandlerResult:
    """The fields of an AttemptResult that a handler process decides."""

    outcome: task_pb2.AttemptOutcome.ValueType
    result: str = ""
    error: str = ""
    retry_after_s: float = 0
    throttle: dispatch_pb2.ThrottleScope.ValueType = dispatch_pb2.THROTTLE_SCOPE_UNSPECIFIED
    unused_steps: tuple[str, ...] = ()
    """Names of recorded steps that the attempt did not ask for."""
    isolate: bool = False


RunResult: TypeAlias = tuple[HandlerResult, Changes]
"""An attempt's result and its uncommitted state changes."""


@dataclass(frozen=True)
class Load(Request[tuple[str, dict[str, tuple[int, int]]]]):
    """Return the app's definitions, as a hex-encoded RegisterAppRequest, and each pool's slots and processes."""

    settings: SdkSettings


@dataclass(frozen=True)
class Start(Request[None]):
    """Run the startup hooks."""


@dataclass(frozen=True)
class Run(Request[tuple[RunResult, bool]]):
    """Run an attempt, and also return whether it has logged. `number` identifies it in other requests and its log."""

    number: int
    invocation: Invocation


@dataclass(frozen=True)
class Cancel(Request[None]):
    """Cancel an attempt. If it has ended, mark the end of its log."""

    number: int


@dataclass(frozen=True)
class AnnounceMessage(Request[None]):
    """Tell an attempt about a newer message; see `Inbox.interrupt`."""

    task_id: str
    attempt: int
    message_id: str
    may_take: bool


@dataclass(frozen=True)
class ForgetUser(Request[None]):
    """Drop a user's private cache entries from memory, and the user's browser contexts."""

    user: str


@dataclass(frozen=True)
class CollectMetrics(
    Request[tuple[list[tuple[str, str, float, int]], list[tuple[str, str, int]], list[tuple[str, str, str]]]]
):
    """Return the events since the last call, the gauges, and the new notes."""


@dataclass(frozen=True)
class Ping(Request[None]):
    """Show that the event loop is running."""


@dataclass(frozen=True)
class CheckDependencies(Request[dict[str, str]]):
    """Run the health checks. Return each one's error, or "" if it passed."""

    timeout_s: float


@dataclass(frozen=True)
class Close(Request[None]):
    """Run the shutdown hooks."""


Command: TypeAlias = (
    Load | Start | Run | Cancel | AnnounceMessage | ForgetUser | CollectMetrics | Ping | CheckDependencies | Close
)
