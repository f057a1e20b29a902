"""Hold a stateless instance's frames to the terms in its certificate. Pure."""

from __future__ import annotations

from urllib.parse import unquote

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.dispatch_pb2 import InstanceFrame, InstanceHello
from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.common.config.addresses import join_address, split_address
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.tls.terms import require_pools
from coordinator.features.tasks.waits import CONDITION_BYTES_MAX


def confine_address(hello: InstanceHello, terms: WorkerTerms | None, peer: str) -> None:
    """Make a stateless instance's address name the host that it calls from, so that it cannot have others probed.

    `peer` is as gRPC reports it, such as "ipv4:10.0.0.7:41234". Raises InvalidRequest if the address has no port.
    """
    if hello.address and terms is not None and not terms.holds_shards:
        host, _ = split_address(unquote(peer).partition(":")[2])
        hello.address = join_address(host, split_address(hello.address)[1])


def confine_frame(
    frame: InstanceFrame, instance_id: str, terms: WorkerTerms | None, weight: float, catalog: Catalog
) -> None:
    """Replace what an instance may not choose. `weight` is the one that the masters have for it.

    Raises:
        Forbidden: It offers a pool that is not its own.
        InvalidRequest: The frame has an unknown pool, or a number that the owners cannot use.
    """
    numbers: list[float] = [frame.sent_s, *frame.pauses.values()]
    for offer in frame.offers:
        require_pools(instance_id, [offer.pool], terms)
        if offer.pool not in catalog.pools:
            raise InvalidRequest(f"pool {offer.pool[:100]!r} is not known here yet; register the app first")
        status = offer.status
        numbers += (status.cpu_percent, status.memory_percent, status.thinking_ms)
        status.weight, status.is_dedicated, status.is_stateless = weight, bool(terms and terms.dedicated), True
    for message in frame.messages:
        waits = []
        if message.HasField("report"):
            waits.append((report := message.report).wait)
            numbers += (report.started_unix_ms, report.idle_ms, report.idle_since_unix_ms, report.progressed_unix_ms)
        elif not (write := message.write).is_lazy:
            waits.append(write.result.wait)
            numbers += (write.result.retry_after_s, write.usage.tokens, write.usage.output_tokens, write.usage.cost_usd)
        if not all(0 <= each.until_unix_ms < 10**13 and each.ByteSize() <= CONDITION_BYTES_MAX for each in waits):
            raise InvalidRequest("the frame has a wake condition that is too late or too large")
    for number in numbers:
        if not abs(number) < 1e15:
            raise InvalidRequest(f"the frame has the number {number:g}; send finite times and amounts")
