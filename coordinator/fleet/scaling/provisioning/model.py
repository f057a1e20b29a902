"""The records of managed pools and instances. provisioning_types.proto describes their fields."""

from __future__ import annotations

import enum
import re
import secrets
import zlib
from dataclasses import asdict, dataclass, fields

from coordinator.api.v1.provisioning_types_pb2 import ManagedInstance, ManagedPool


class Reason(enum.IntEnum):
    """The reasons for an instance's phase on which something depends. Values match InstanceReason."""

    UNSPECIFIED = 0
    ROLLING = 1
    """A rolling update replaces it. That is cancelled if the new instance fails."""
    SCALE_IN = 2


REASONS_V1 = {Reason.ROLLING: "rolling to a new version", Reason.SCALE_IN: "scale-in"}
"""Cluster version 1 stores no codes, and marks these reasons only by how their text ends. Do not reword them."""


def has_reason(code: Reason, *, stored_code: Reason, text: str) -> bool:
    """Return whether an instance's record, of any cluster version, gives this reason."""
    return stored_code is code if stored_code else text.endswith(REASONS_V1[code])


class Phase(enum.IntEnum):
    """The lifecycle of an instance. Values match InstancePhase."""

    STARTING = 1
    READY = 2
    DRAINING = 3
    STOPPING = 4


@dataclass(frozen=True, slots=True)
class Instance:
    """A stateless worker that a provisioner runs."""

    id: str
    pool: str
    phase: Phase
    since_unix_ms: int
    reason: str = ""
    is_retiring: bool = False
    reason_code: Reason = Reason.UNSPECIFIED

    @property
    def is_rolling(self) -> bool:
        """Whether a rolling update replaces it."""
        return self.is_retiring and has_reason(Reason.ROLLING, stored_code=self.reason_code, text=self.reason)

    def to_proto(self) -> ManagedInstance:
        """Encode the record."""
        return ManagedInstance(**asdict(self))

    @classmethod
    def from_proto(cls, row: ManagedInstance) -> Instance:
        """Decode a record."""
        return cls(
            id=row.id,
            pool=row.pool,
            phase=Phase(row.phase),
            since_unix_ms=row.since_unix_ms,
            reason=row.reason,
            is_retiring=row.is_retiring,
            reason_code=Reason(row.reason_code),
        )


@dataclass(frozen=True, slots=True)
class Pool:
    """A pool's desired size and start failures."""

    name: str
    revision: int = 0
    desired: int = 0
    app: str = ""
    failures: int = 0
    retry_unix_ms: int = 0
    start_error: str = ""
    provisioner_error: str = ""
    startup_ms: int = 0
    failed_instance_id: str = ""

    def to_proto(self) -> ManagedPool:
        """Encode the record."""
        return ManagedPool(**asdict(self))

    @classmethod
    def from_proto(cls, row: ManagedPool) -> Pool:
        """Decode a record."""
        return cls(*(getattr(row, field.name) for field in fields(cls)))


def pool_label(pool: str) -> str:
    """Return a distinct form of a pool's name that is valid in host, pod and container names."""
    label = re.sub(r"[^a-z0-9]+", "-", pool.lower())[:40].strip("-")
    return label if label == pool else f"{label}-{zlib.crc32(pool.encode()):08x}"


def new_instance_id(pool: str) -> str:
    """Generate an id. It is random so that the holder of another join token cannot claim it in advance."""
    return f"{pool_label(pool)}-{secrets.token_hex(5)}"


def is_instance_id(pool: str, name: str) -> bool:
    """Return whether `new_instance_id` could have generated this name."""
    return re.fullmatch(pool_label(pool) + "-[0-9a-f]{10}", name) is not None
