"""Encode and check a worker's *constraints*: the settings that it may not choose for itself. Pure.

They say whether it holds shards, is dedicated or may serve a gateway, and give its pools, weight, zone and labels.
Whoever creates the join token or certificate sets them. They are stored as a URI in the certificate, so every daemon
can check them without the masters, and a renewal keeps them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, urlencode

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.model.options import check_id

if TYPE_CHECKING:
    from coordinator.common.config.settings import WorkerSettings

URI_PREFIX = "urn:coordinator:terms?"
URI_BYTES_MAX = 4_096
"""The certificate is sent in every handshake."""
ADVICE = "remove the setting, or get a join token or certificate that has it"


def encode_constraints(constraints: WorkerConstraints) -> str:
    """Return the canonical URI of the constraints."""
    fields = {
        "holds_shards": int(constraints.holds_shards),
        "dedicated": int(constraints.dedicated),
        "gateway": [1] if constraints.gateway else [],
        "weight": constraints.weight,
        "zone": constraints.zone,
        "pool": sorted(constraints.pools),
        "label": sorted(constraints.labels),
        "value": [constraints.labels[name] for name in sorted(constraints.labels)],
    }
    return URI_PREFIX + urlencode(fields, doseq=True)


def decode_constraints(uri: str) -> WorkerConstraints:
    """Parse the result of `encode_constraints`."""
    fields = parse_qs(uri.removeprefix(URI_PREFIX), keep_blank_values=True)
    return WorkerConstraints(
        holds_shards=fields["holds_shards"] == ["1"],
        dedicated=fields["dedicated"] == ["1"],
        gateway="gateway" in fields,
        weight=float(fields["weight"][0]),
        zone=fields["zone"][0],
        pools=fields.get("pool", ()),
        labels=dict(zip(fields.get("label", ()), fields.get("value", ()), strict=True)),
    )


def bind_key(key_hash: bytes, constraints: WorkerConstraints | None) -> bytes:
    """Hash a key with its constraints, so that a certificate with different ones does not match the enrolment."""
    if constraints is None:
        return key_hash
    return hashlib.sha256(key_hash + encode_constraints(constraints).encode()).digest()


def validate_constraints(constraints: WorkerConstraints) -> None:
    """Raise InvalidRequest if no worker could have these constraints."""
    for kind, names in (("pool", constraints.pools), ("zone", [constraints.zone] if constraints.zone else [])):
        for name in names:
            if advice := check_id(name):
                raise InvalidRequest(f"invalid {kind} {name[:64]!r}; {advice}")
    if constraints.weight and not 0.01 <= constraints.weight <= 1000:
        raise InvalidRequest(f"weight {constraints.weight:g} is out of range; use 0.01 to 1000")
    if (size := len(encode_constraints(constraints))) > URI_BYTES_MAX:
        raise InvalidRequest(f"the pools and labels have {size} bytes; shorten them to {URI_BYTES_MAX}")


def complete_constraints(constraints: WorkerConstraints, settings: WorkerSettings) -> WorkerConstraints:
    """Fill in the unset constraints from a worker's configured settings, except for `holds_shards` and `gateway`."""
    return WorkerConstraints(
        holds_shards=constraints.holds_shards,
        dedicated=constraints.dedicated or settings.dedicated,
        gateway=constraints.gateway,
        omits_app=constraints.omits_app,
        weight=constraints.weight or settings.weight,
        zone=constraints.zone or settings.zone,
        pools=sorted(constraints.pools or settings.pools),
        labels=dict(constraints.labels or settings.labels),
    )


def with_constraints(settings: WorkerSettings, constraints: WorkerConstraints) -> WorkerSettings:
    """Overwrite the settings that the constraints fix."""
    return replace(
        settings,
        stateless=not constraints.holds_shards,
        dedicated=constraints.dedicated,
        weight=constraints.weight,
        zone=constraints.zone,
        pools=tuple(constraints.pools),
        labels=tuple(sorted(constraints.labels.items())),
    )


def adopt_constraints(settings: WorkerSettings, constraints: WorkerConstraints) -> WorkerSettings:
    """Return a worker's settings with its constraints applied. The worker may choose a subset of the allowed pools.

    Raises Forbidden if it asks for another pool, or if a setting differs from both its default and the constraints.
    """
    fixed = with_constraints(settings, constraints)
    unset = type(settings)()
    for name in ("stateless", "dedicated", "weight", "zone", "labels"):
        if getattr(settings, name) != getattr(unset, name):
            require_value(settings.id, name, getattr(settings, name), getattr(fixed, name))
    require_pools(settings.id, settings.pools, constraints)
    # Not an error: the gateway is on by default, and the images set its address.
    gateway_address = settings.gateway_address if allows_gateway(constraints) else ""
    return replace(fixed, pools=settings.pools or fixed.pools, gateway_address=gateway_address)


def require_value(node_id: str, name: str, asked: object, fixed: object) -> None:
    """Raise Forbidden unless a worker asks for the value that its constraints fix."""
    if asked != fixed:
        raise Forbidden(f"worker {node_id} asks for {name} = {asked!r:.200}, but was admitted with {fixed!r}; {ADVICE}")


def allows_gateway(constraints: WorkerConstraints | None) -> bool:
    """Return whether a worker may be listed as a gateway, and so receive the tokens of any pool's callers."""
    return constraints is None or constraints.holds_shards or constraints.gateway


def allows_pool(constraints: WorkerConstraints | None, pool: str) -> bool:
    """Return whether a worker may serve a pool."""
    return constraints is None or not constraints.pools or pool in constraints.pools


def require_pools(node_id: str, pools: Iterable[str], constraints: WorkerConstraints | None) -> None:
    """Raise Forbidden unless a worker may serve all of the pools."""
    for pool in pools:
        if constraints is not None and not allows_pool(constraints, pool):
            allowed = ", ".join(constraints.pools)
            raise Forbidden(f"worker {node_id} asks for pool {pool[:64]!r}, but was admitted for {allowed}; {ADVICE}")
