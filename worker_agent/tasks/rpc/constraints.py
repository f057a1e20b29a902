"""Check a stateless instance's frames against its certificate's constraints, and bound their values. No I/O.

Whatever an instance sends may end up in a row, a listing or a heartbeat that other users depend on, so its size is
limited. Its rate is not: an instance can keep a shard worker busy until it is revoked.
"""

from __future__ import annotations

from urllib.parse import unquote

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.dispatch_pb2 import AttemptReport, AttemptWrite, InstanceFrame, InstanceHello, InstanceStatus
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.task_pb2 import WakeCondition
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.tls.constraints import require_pools
from coordinator.fleet.tasks.model import BATCH_TASKS_MAX, ERROR_CHARS_MAX
from coordinator.fleet.tasks.waits import CONDITION_BYTES_MAX

NAME_CHARS_MAX = 128
SLOTS_MAX = 1_000_000
"""The most slots that a stateless instance may report for a pool, because the pool's total must fit in 32 bits."""


def confine_hello(hello: InstanceHello, constraints: WorkerConstraints | None, peer: str) -> None:
    """Replace the host in a stateless instance's address with the host that it connects from.

    The worker connects to that address, so the instance could otherwise make it probe other hosts.

    `peer` is as gRPC reports it, such as "ipv4:10.0.0.7:41234".

    Raises:
        InvalidRequest: The address has no port, or the incarnation is too long.
    """
    if len(hello.incarnation) > NAME_CHARS_MAX:
        raise InvalidRequest(f"the incarnation is too long; use at most {NAME_CHARS_MAX} characters")
    if hello.address and constraints is not None and not constraints.holds_shards:
        peer_host, _ = split_address(unquote(peer).partition(":")[2])
        _, port = split_address(hello.address)
        hello.address = join_address(peer_host, port)


def confine_frame(
    frame: InstanceFrame, instance_id: str, constraints: WorkerConstraints | None, weight: float, catalog: Catalog
) -> None:
    """Validate a stateless instance's frame, and clamp or overwrite in place the fields that it may not choose.

    `weight` is the balancing weight that the masters have for the instance.

    Raises:
        Forbidden: It offers a pool that is not its own.
        InvalidRequest: The frame has an unknown pool, too many messages, or a value that the owners cannot use.
    """
    if len(frame.messages) > BATCH_TASKS_MAX:
        raise InvalidRequest(f"the frame has {len(frame.messages)} messages; send at most {BATCH_TASKS_MAX}")
    _check_numbers(frame.sent_s)
    for offer in frame.offers:
        require_pools(instance_id, [offer.pool], constraints)
        if offer.pool not in catalog.pools:
            raise InvalidRequest(f"pool {offer.pool[:100]!r} is not known here yet; register the app first")
        status = offer.status
        _clamp(status)
        status.weight = weight
        status.is_stateless = True
        status.is_dedicated = bool(constraints and constraints.dedicated)
    for message in frame.messages:
        if message.HasField("report"):
            _confine_report(message.report)
        elif not message.write.is_lazy:
            _check_write(message.write)


def _confine_report(report: AttemptReport) -> None:
    report.DiscardUnknownFields()
    report.app_version = report.app_version[:NAME_CHARS_MAX]
    report.provider_fault = report.provider_fault[:ERROR_CHARS_MAX]
    _check_numbers(report.provider_wait_ms)
    _check_wait(report.wait)
    _check_numbers(report.started_unix_ms, report.idle_ms, report.idle_since_unix_ms, report.progressed_unix_ms)


def _check_write(write: AttemptWrite) -> None:
    _check_wait(write.result.wait)
    usage = write.usage
    _check_numbers(write.result.retry_after_s, usage.tokens, usage.output_tokens, usage.cached_tokens, usage.cost_usd)
    if write.HasField("resident_usage"):
        used = write.resident_usage
        _check_numbers(used.tokens, used.output_tokens, used.cost_usd, used.unpriced_calls)


def _clamp(status: InstanceStatus) -> None:
    """Limit a status's numbers, which the balancers compute with, and its texts, which operators see."""
    status.slots = min(status.slots, SLOTS_MAX)
    # With the constant first, `max` turns NaN into 0.
    status.utilization_percent = min(max(0, status.utilization_percent), 100)
    status.thinking_ms = min(max(0, status.thinking_ms), 1e9)
    status.health = status.health[:NAME_CHARS_MAX]
    status.health_reason = status.health_reason[:ERROR_CHARS_MAX]


def _check_wait(wait: WakeCondition) -> None:
    is_valid = (
        0 <= wait.until_unix_ms < 10**13
        and wait.ByteSize() <= CONDITION_BYTES_MAX
        and all(len(name) <= NAME_CHARS_MAX for name in (*wait.signals, *wait.children))
    )
    if not is_valid:
        raise InvalidRequest("the frame has a wake condition that is too late or too large")


def _check_numbers(*numbers: float) -> None:
    for number in numbers:
        if not abs(number) < 1e15:  # Written so that NaN fails too.
            raise InvalidRequest(f"the frame has the number {number:g}; send finite times and amounts")
