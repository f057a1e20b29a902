"""Which role may make which call. A method that neither this module nor a feature lists is refused for everybody.

A master may make every call of the API, because a follower passes calls on to the leader; it has checked the caller
itself before. A worker may open a session under its own name only (server/sessions.py compares the Hello with the
certificate).
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from coordinator.features import load_parts
from coordinator.model.errors import Forbidden, Unauthenticated
from coordinator.security.certificates import Identity, Role

READERS = frozenset({Role.OPERATOR, Role.READER, Role.SERVICE, Role.WORKER, Role.MASTER})
OPERATORS = frozenset({Role.OPERATOR, Role.MASTER})
SUBMITTERS = frozenset({Role.OPERATOR, Role.SERVICE, Role.MASTER})
_EVERYBODY = frozenset(Role)
# Users' state is the applications': services, and the workers themselves, which also pass calls on to each other. A
# reader watches the cluster; what users keep is not its business, only how much.
_STATE_CONTENTS = frozenset({Role.OPERATOR, Role.SERVICE, Role.WORKER})
_STATE_SIZES = _STATE_CONTENTS | {Role.READER}

_CLUSTER = "/coordinator.api.v1.ClusterService/"
_STATE = "/coordinator.api.v1.StateService/"

_CORE_ROLES: dict[str, frozenset[Role]] = {
    _CLUSTER + "GetStatus": READERS,
    _CLUSTER + "ListMasters": READERS,
    _CLUSTER + "GetMaster": READERS,
    _CLUSTER + "ListNodes": READERS,
    _CLUSTER + "DrainNode": OPERATORS,
    _CLUSTER + "UndrainNode": OPERATORS,
    _CLUSTER + "RemoveNode": OPERATORS,
    _CLUSTER + "SetNodeWeight": OPERATORS,
    _CLUSTER + "ListShards": READERS,
    _CLUSTER + "LocateKeys": READERS,
    _CLUSTER + "SplitShard": OPERATORS,
    _CLUSTER + "MergeShards": OPERATORS,
    _CLUSTER + "ReleaseShard": OPERATORS,
    _CLUSTER + "RecoverShard": OPERATORS,
    _CLUSTER + "DiscardCopies": OPERATORS,
    _CLUSTER + "PlanRebalance": READERS,
    _CLUSTER + "ChangeSettings": OPERATORS,
    _CLUSTER + "ListMoves": READERS,
    _CLUSTER + "AbortMove": OPERATORS,
    _CLUSTER + "TransferLeadership": OPERATORS,
    _CLUSTER + "ReplaceMaster": OPERATORS,
    # It hands out everything that the masters know, and a cluster can be made from it.
    _CLUSTER + "Backup": OPERATORS,
    _CLUSTER + "FinishRestore": OPERATORS,
    _CLUSTER + "StreamEvents": READERS,
    _STATE + "Write": _STATE_CONTENTS,
    _STATE + "Read": _STATE_CONTENTS,
    _STATE + "Scan": _STATE_CONTENTS,
    _STATE + "DescribeUser": _STATE_SIZES,
    _STATE + "Execute": _STATE_CONTENTS,
    _STATE + "Pipeline": _STATE_CONTENTS,
    _STATE + "ListUsers": _STATE_CONTENTS,
    _STATE + "ExportUsers": frozenset({Role.OPERATOR}),
    _STATE + "ImportUsers": frozenset({Role.OPERATOR}),
    "/coordinator.api.v1.ReplicationService/Open": frozenset({Role.WORKER}),
    "/coordinator.api.v1.SessionService/Open": frozenset({Role.WORKER}),
    "/grpc.health.v1.Health/Check": _EVERYBODY,
    "/grpc.health.v1.Health/List": _EVERYBODY,
    "/grpc.health.v1.Health/Watch": _EVERYBODY,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": READERS,
}


@cache
def allowed_roles() -> Mapping[str, frozenset[Role]]:
    """Return the allowed roles by full method name, for the core and every feature."""
    return {method: roles for table in (*load_parts("roles"), _CORE_ROLES) for method, roles in table.items()}


def is_allowed(role: Role | None, method: str) -> bool:
    """True when a caller of this role may make this call; None is a caller that showed no certificate of ours."""
    return role is not None and role in allowed_roles().get(method, frozenset())


def check(caller: Identity | None, cluster: str, method: str) -> None:
    """Raises Unauthenticated or Forbidden, in one line for people, unless this caller may make this call."""
    if caller is None:
        raise Unauthenticated("the caller's certificate names no role; make one with `clusterctl certs issue`")
    if caller.cluster != cluster:
        raise Unauthenticated(
            f"{caller.uri} belongs to another cluster, this is {cluster!r}; use a certificate of this cluster"
        )
    if not is_allowed(caller.role, method):
        may = " or ".join(sorted(role.value for role in allowed_roles().get(method, frozenset()))) or "nobody"
        call = method.rpartition(".")[2]
        raise Forbidden(f"{caller.uri} may not call {call}: its role is {caller.role.value}, and {may} may")
