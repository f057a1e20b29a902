"""The replicated join tokens and enrolments.

Invariant: no token binds the id of a cluster member to a new key, unless its key was revoked. Ids are compared without
case, because they name directories. Rows are protobuf messages and must not be modified.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy

from coordinator.api.v1.enrolment_types_pb2 import (
    CreateJoinToken,
    Enrolment,
    JoinTokenRecord,
    RevokeJoinToken,
    WorkerConstraints,
)
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.options import DAY_S, check_id
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.features.auth.enrolment.token import KEY_BYTES, token_id

TTL_S_MAX = 7 * DAY_S
TOKENS_MAX = 10_000
CREATE_ADVICE = "create one with `clusterctl nodes tokens create`"
INVALID_TOKEN = f"the join token is unknown, expired or revoked; {CREATE_ADVICE}"


class EnrolmentChanged(RowChanged[JoinTokenRecord | Enrolment]):
    """A join token or an enrolment was created, updated or deleted."""


JOIN_TOKENS = Table[str, JoinTokenRecord]("join_tokens", lambda row: row.id, copy, copy, EnrolmentChanged)
ENROLMENTS = Table[str, Enrolment]("enrolments", lambda row: row.node_id, copy, copy, EnrolmentChanged)


def add_token(draft: Draft, command: CreateJoinToken) -> str:
    """Add a token after deleting the expired ones, and return its id. Raises Refused."""
    if problem := _find_problem(command):
        raise Refused(RefusalReason.INVALID, problem)
    _delete_tokens(draft, lambda token: token.expires_unix_ms <= draft.time_ms)
    token = JoinTokenRecord(
        id=token_id(command.public_key),
        public_key=command.public_key,
        node_id=command.node_id,
        uses_left=command.uses,
        expires_unix_ms=draft.time_ms + round(command.ttl_s * 1_000),
        admits_master=command.admits_master,
        constraints=command.constraints if command.HasField("constraints") else None,
    )
    if token.id in JOIN_TOKENS.of(draft):
        raise Refused(RefusalReason.ALREADY_EXISTS, f"join token {token.id} exists; generate a new key")
    if len(JOIN_TOKENS.of(draft)) >= TOKENS_MAX:
        raise Refused(RefusalReason.PRECONDITION, f"the limit of {TOKENS_MAX} join tokens is reached; revoke some")
    JOIN_TOKENS.put(draft, token)
    return token.id


def check_enrolment(state: State | Draft, requested: Enrolment, now_ms: int) -> None:
    """Raise Refused unless the token admits this id and key. Repeating an enrolment works even with a used-up token."""
    tokens, enrolments = JOIN_TOKENS.of(state), ENROLMENTS.of(state)
    token, current = tokens.get(requested.token_id), enrolments.get(requested.node_id)
    if token is None or token.expires_unix_ms <= now_ms:
        raise Refused(RefusalReason.PRECONDITION, INVALID_TOKEN)
    if requested == current:
        return
    if not token.uses_left:
        raise Refused(RefusalReason.PRECONDITION, f"join token {token.id} has been used up; {CREATE_ADVICE}")
    if token.node_id not in ("", requested.node_id):
        raise Refused(RefusalReason.PRECONDITION, f"the join token is for worker {token.node_id}; use that id")
    if current is not None and current.is_revoked:
        if current.key_hash == requested.key_hash:
            advice = f"delete worker-{requested.node_id}.key and join again"
            raise Refused(RefusalReason.PRECONDITION, f"the key of worker {requested.node_id} was revoked; {advice}")
        if not token.node_id:
            raise reserved_id(requested.node_id)
        return
    if current is not None and current.key_hash == requested.key_hash:
        if current.constraints != requested.constraints and not token.node_id:  # Changing them must be deliberate.
            raise reserved_id(requested.node_id)
        held = (requested.node_id in shard.replicas for shard in shards_naming(state, requested.node_id))
        if requested.HasField("constraints") and not requested.constraints.holds_shards and any(held):
            raise Refused(RefusalReason.PRECONDITION, f"worker {requested.node_id} holds shards; use --role worker")
        return
    name = requested.node_id.casefold()
    if name in map(str.casefold, state.nodes):
        raise Refused(
            RefusalReason.ALREADY_EXISTS,
            f"worker {requested.node_id} exists; use another id, or remove it with `clusterctl nodes remove`",
        )
    reserved = [*enrolments, *(other.node_id for other in tokens.values() if other.expires_unix_ms > now_ms)]
    if not token.node_id and name in map(str.casefold, reserved):
        raise reserved_id(requested.node_id)


def constraints_of(enrolment: Enrolment) -> WorkerConstraints | None:
    """Return the constraints in an enrolled worker's certificate."""
    return enrolment.constraints if enrolment.HasField("constraints") else None


def reserved_id(node_id: str) -> Refused:
    """Build the refusal for an id that only a token made for it may claim."""
    advice = f"use another id, or a token from `clusterctl nodes tokens create --id {node_id}`"
    return Refused(RefusalReason.ALREADY_EXISTS, f"worker id {node_id} is reserved; {advice}")


def forget_node(draft: Draft, node_id: str) -> None:
    """Delete a worker's enrolment and the tokens made for it."""
    ENROLMENTS.delete(draft, node_id)
    _delete_tokens(draft, lambda token: token.node_id == node_id)


def revoke_enrolment(draft: Draft, node_id: str) -> None:
    """Refuse a worker's key and tokens, so that it cannot obtain a certificate by repeating its join."""
    current = ENROLMENTS.of(draft).get(node_id)
    forget_node(draft, node_id)
    if current is not None:
        ENROLMENTS.put(draft, Enrolment(node_id=node_id, key_hash=current.key_hash, is_revoked=True))


def delete_all_tokens(draft: Draft) -> None:
    """Delete every join token."""
    _delete_tokens(draft, lambda token: True)


def _create_token(draft: Draft, command: CreateJoinToken) -> None:
    created = add_token(draft, command)
    kind = "join token for a master" if command.admits_master else "join token"
    draft.record("token", created, f"{kind} created (worker: {command.node_id or 'any'}, uses: {command.uses})")


def _revoke_token(draft: Draft, command: RevokeJoinToken) -> None:
    if command.id not in JOIN_TOKENS.of(draft):
        advice = "see `clusterctl nodes tokens list`"
        raise Refused(RefusalReason.NOT_FOUND, f"there is no join token {command.id[:16]!r}; {advice}")
    JOIN_TOKENS.delete(draft, command.id)
    draft.record("token", command.id, "join token revoked")


def _enrol(draft: Draft, requested: Enrolment) -> None:
    check_enrolment(draft, requested, draft.time_ms)
    if requested != ENROLMENTS.of(draft).get(requested.node_id):
        token = copy(JOIN_TOKENS.of(draft)[requested.token_id])
        token.uses_left -= 1
        JOIN_TOKENS.put(draft, token)
        ENROLMENTS.put(draft, copy(requested))
        draft.record("node", requested.node_id, f"enrolled with join token {token.id}")


def _delete_tokens(draft: Draft, matches: Callable[[JoinTokenRecord], bool]) -> None:
    for name in sorted(token.id for token in JOIN_TOKENS.of(draft).values() if matches(token)):
        JOIN_TOKENS.delete(draft, name)


def _forget_workers(draft: Draft) -> None:
    delete_all_tokens(draft)
    for node_id in sorted(ENROLMENTS.of(draft)):
        ENROLMENTS.delete(draft, node_id)


def _find_problem(command: CreateJoinToken) -> str:
    if command.node_id and (advice := check_id(command.node_id)):
        return f"invalid worker id {command.node_id[:64]!r}; {advice}"
    if not 1 <= command.ttl_s <= TTL_S_MAX:
        return f"invalid join token lifetime {command.ttl_s:g} s; use 1 second to {TTL_S_MAX // DAY_S} days"
    if not command.uses or (command.node_id and command.uses > 1):
        return f"invalid number of uses {command.uses}; use at least 1, and exactly 1 for a named worker"
    if len(command.public_key) != KEY_BYTES:
        return f"public_key has {len(command.public_key)} bytes; send a raw Ed25519 public key"
    return ""


PART = MachinePart(
    handlers={1: {"create_join_token": _create_token, "revoke_join_token": _revoke_token, "enrol_node": _enrol}},
    tables=(JOIN_TOKENS, ENROLMENTS),
    on_node_removed=forget_node,
    forget_workers=_forget_workers,
)
