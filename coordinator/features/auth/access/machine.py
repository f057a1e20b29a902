"""The replicated revocations and trust bundle. Rows are protobuf messages and must not be modified."""

from __future__ import annotations

import hashlib
from copy import copy

from coordinator.api.v1.access_pb2 import AccessPolicy
from coordinator.api.v1.access_types_pb2 import Revocation, SetTrustBundle, TrustBundle
from coordinator.common.model import NodeState
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.tls.certificates import DAEMON_ROLES, Role, id_space
from coordinator.common.tls.constraints import bind_key
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart, machine_parts
from coordinator.core.machine.nodes import check_name
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.features.auth.enrolment.machine import ENROLMENTS, constraints_of, delete_all_tokens, revoke_enrolment
from coordinator.features.auth.keys.machine import expose_grant_key


class AccessChanged(RowChanged[Revocation | TrustBundle]):
    """A revocation or the trust bundle changed."""


REVOCATIONS = Table[tuple[str, str], Revocation](
    "revocations", lambda row: (row.role, row.id), copy, copy, AccessChanged
)
TRUST_BUNDLES = Table[str, TrustBundle]("trust_bundles", lambda row: "", copy, copy, AccessChanged)
"""Has at most one row."""


def policy_sources(state: State) -> tuple[object, ...]:
    """Return the immutable objects that `build_policy` reads."""
    return state.cluster_id, state.nodes, ENROLMENTS.of(state), REVOCATIONS.of(state), TRUST_BUNDLES.of(state)


def build_policy(state: State) -> AccessPolicy:
    """Extract the policy that daemons enforce."""
    keys = {
        row.node_id: bind_key(row.key_hash, constraints_of(row))
        for row in ENROLMENTS.of(state).values()
        if not row.is_revoked
    }
    left = {node.id for node in state.nodes.values() if node.state is NodeState.LEFT}
    policy = AccessPolicy(
        cluster_id=state.cluster_id,
        revocations=REVOCATIONS.sorted_rows(state),
        members=sorted({*state.nodes, *keys} - left),
        enrolled_keys=keys,
        trust_bundle=_trust_bundle(state),
        weights={node.id: node.weight for node in state.nodes.values() if node.is_stateless and node.weight != 1},
    )
    policy.digest = hashlib.sha256(policy.SerializeToString(deterministic=True)).digest()
    policy.index, policy.time_unix_ms = state.index, state.time_ms
    return policy


def _trust_bundle(state: State | Draft) -> bytes:
    return TRUST_BUNDLES.of(state).get("", TrustBundle()).pem


def _revoke(draft: Draft, command: Revocation) -> None:
    if command.role not in (roles := [role.value for role in Role]):
        raise Refused(RefusalReason.INVALID, f"invalid role {command.role[:64]!r}; use one of {', '.join(roles)}")
    check_name("id", command.id)
    role = id_space(Role(command.role))
    REVOCATIONS.put(draft, Revocation(role=role.value, id=command.id, revoked_unix_ms=draft.time_ms))
    if role in DAEMON_ROLES:
        expose_grant_key(draft)
    if role is Role.WORKER:
        revoke_enrolment(draft, command.id)
    draft.record("certificate", command.id, f"{command.role} certificates revoked")


def _revoke_removed(draft: Draft, node_id: str) -> None:
    # Skip autoscaled instances: deleting the enrolment ends their access, and a revocation for each would grow the
    # table without limit.
    if not any(part.manages_node(draft, node_id) for part in machine_parts()):
        REVOCATIONS.put(draft, Revocation(role=Role.WORKER.value, id=node_id, revoked_unix_ms=draft.time_ms))
        expose_grant_key(draft)


def _set_trust_bundle(draft: Draft, command: SetTrustBundle) -> None:
    if command.expected_pem != _trust_bundle(draft):
        raise Refused(RefusalReason.STALE, "another rotation changed the trusted CAs; see `clusterctl certs status`")
    if not command.pem.startswith(command.expected_pem.partition(b"-----END")[0]):
        delete_all_tokens(draft)  # Join tokens pin the previous signing CA.
    TRUST_BUNDLES.put(draft, TrustBundle(pem=command.pem))
    draft.record("certificate", "CA", "trusted CAs changed")


PART = MachinePart(
    handlers={1: {"revoke_certificates": _revoke, "set_trust_bundle": _set_trust_bundle}},
    tables=(REVOCATIONS, TRUST_BUNDLES),
    on_node_removed=_revoke_removed,
)
