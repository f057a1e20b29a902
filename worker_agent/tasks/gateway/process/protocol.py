"""The messages between a worker and its gateway process, which travel over a `RuntimeChannel`.

If a patch release is installed in place, a running worker restarts a dead gateway from the new code. So keep the format
compatible within a minor release.
"""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.common.config.sections.sign_in import SignInSettings
from coordinator.common.config.settings import WorkerSettings
from worker_agent.common.protocol.commands import WebhookCommand
from worker_agent.common.protocol.requests import Request


@dataclass(frozen=True, kw_only=True)
class WorkerView:
    """What a gateway needs to know of its worker's changing state."""

    health: str
    has_app: bool
    webhook_paths: list[str]
    cluster_version: int
    clock_offset_ms: float
    """The cluster's time less the machine's monotonic clock, which the two processes share."""
    masters: list[str]
    digests: dict[str, bytes]
    grant_due_s: float
    """The time until the leader is due to confirm `digests` again."""
    certificate_generation: int
    link_slowdown: float
    log_level: str


@dataclass(frozen=True, kw_only=True)
class GatewayReport:
    """What has happened at a gateway since its last report."""

    unserved_ms: int
    """See `Unserved.take_ms`."""
    token_uses_ms: dict[bytes, int]
    """See `TokenVerifier.take_uses`."""


# From the worker


class Listen(Request[None]):
    """Begin to serve. This is the first command. Raises CoordinatorError."""

    settings: WorkerSettings
    sign_in: SignInSettings
    certificate_files: tuple[str, str, str] | None
    """The paths of the CA, the certificate and the key; None in plaintext mode."""
    grpc_address: str
    link_methods: list[str]
    is_shared: bool
    """Whether the gateways of other workers accept from the same sockets."""
    tokens: bytes
    """The worker's `SyncTokensResponse`, because the masters send none while they have no leader."""
    view: WorkerView


class Update(Request[GatewayReport]):
    """Take the worker's current state."""

    view: WorkerView


class Leave(Request[None]):
    """See `Gateway.leave`."""


class Close(Request[None]):
    """See `Gateway.close`."""


GatewayCommand = Listen | Update | Leave | Close


# From the gateway process


class Audit(Request[None]):
    """Add an encoded `AuditRecord` to the worker's audit log."""

    record: bytes


class Log(Request[None]):
    """Add a line to the worker's log."""

    logger: str
    level: int
    text: str
    traceback: str


GatewayRequest = Audit | Log | WebhookCommand
