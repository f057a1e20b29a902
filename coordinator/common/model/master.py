"""The record of a master whose disk was replaced."""

from __future__ import annotations

from dataclasses import dataclass

from coordinator.common.model.clock import WallMs


@dataclass(frozen=True, slots=True)
class AdmittedMaster:
    """The disk that votes for a master. A master without a record still uses its disk from bootstrap."""

    id: str
    disk_id: str
    """Random id of its data directory."""
    peer_address: str
    """Its peer host:port; empty for the configured address."""
    admitted_ms: WallMs
