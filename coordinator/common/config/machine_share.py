"""What `clusterctl serve` tells each of several workers about the machine that they share.

Only the first has a table in cluster.toml. The others take its settings, so that an edit applies to all.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from coordinator.common.config.addresses import join_address, split_address

if TYPE_CHECKING:
    from coordinator.common.config.settings import WorkerSettings


@dataclass(frozen=True, slots=True)
class MachineShare:
    """One worker's part of its machine."""

    first_worker_id: str
    port_offset: int
    """How far its ports are above those of the first worker, except for the two that they share."""
    worker_count: int
    """How many workers divide the cores and the memory."""
    gateway_descriptors: list[int] = field(default_factory=list)
    """The gateway's bound sockets, which it inherits. Without any, it serves no gateway."""
    critical_descriptors: list[int] = field(default_factory=list)
    """The same for the critical entrance."""

    def encode(self) -> str:
        """Return the value of the worker's option --share."""
        return json.dumps(asdict(self))

    @staticmethod
    def decode(text: str) -> MachineShare:
        """Read what `encode` has written."""
        return MachineShare(**json.loads(text))

    def settings(self, worker_id: str, first: WorkerSettings) -> WorkerSettings:
        """Derive this worker's settings from those of the first."""
        changes: dict[str, Any] = {}
        for option in ("grpc_address", "grpc_bind", "peer_address", "peer_bind", "http_address", "http_bind"):
            address = getattr(first, option)
            if address:
                host, port = split_address(address)
                changes[option] = join_address(host, port + self.port_offset if port else 0)
        if not self.gateway_descriptors:
            changes.update(gateway_address="", gateway_bind="")
        return replace(first, id=worker_id, **changes)
