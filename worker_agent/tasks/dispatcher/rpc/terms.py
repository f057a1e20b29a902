"""Hold an executor's frames to the terms in its certificate. Pure."""

from __future__ import annotations

from urllib.parse import unquote

from coordinator.api.v1.dispatch_pb2 import ExecutorFrame, ExecutorHello
from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks.waits import CONDITION_BYTES_MAX


def confine_address(hello: ExecutorHello, terms: WorkerTerms | None, peer: str) -> None:
    """Make a stateless instance's address name the host that it calls from, so that it cannot have others probed.

    `peer` is as gRPC reports it, such as "ipv4:10.0.0.7:41234". Raises InvalidRequest if the address has no port.
    """
    if hello.address and terms is not None and not terms.holds_shards:
        host, _ = split_address(unquote(peer).partition(":")[2])
        hello.address = join_address(host, split_address(hello.address)[1])


def confine_frame(frame: ExecutorFrame, terms: WorkerTerms | None, weight: float) -> None:
    """Replace what an instance may not choose. `weight` is the one that the masters have for it.

    Raises:
        InvalidRequest: The frame has a number that would stop the dispatcher.
    """
    if terms is None or terms.holds_shards:
        return
    status = frame.status
    numbers = [frame.pool_pause_s, status.cpu_percent, status.memory_percent, status.thinking_ms]
    for result in frame.results:
        numbers += (result.retry_after_s, result.tokens, result.cost_usd, result.submitted_unix_ms)
    for number in numbers:
        if not abs(number) < 1e15:
            raise InvalidRequest(f"the frame has the number {number:g}; send finite times and amounts")
    for wait in (*(each.wait for each in frame.pauses), *(each.wait for each in frame.results)):
        if not 0 <= wait.until_unix_ms < 10**13 or wait.ByteSize() > CONDITION_BYTES_MAX:
            raise InvalidRequest("the frame has a wake condition that is too late or too large")
    if frame.HasField("status"):
        status.weight, status.is_dedicated, status.is_stateless = weight, terms.dedicated, True
