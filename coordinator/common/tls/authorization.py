"""The roles allowed to call each gRPC method. A method listed neither here nor by a feature is denied to everyone.

Masters may call the whole master API, because a follower forwards calls to the leader after authorizing the caller. A
worker may open a session only under its own id (server/rpc/sessions.py compares the Hello with the certificate).
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from coordinator.common.feature_list import load_parts
from coordinator.common.model.errors import Forbidden, Unauthenticated
from coordinator.common.model.methods import is_read_method
from coordinator.common.tls.certificates import WORKER_ROLES, Identity, Role

READERS = frozenset({Role.OPERATOR, Role.READER, Role.SERVICE, Role.WORKER, Role.MASTER})
EVERYBODY = frozenset(Role)
"""Includes stateless instances, which READERS does not. Use it only for what an instance cannot work without."""
OPERATORS = frozenset({Role.OPERATOR, Role.MASTER})
SUBMITTERS = frozenset({Role.OPERATOR, Role.SERVICE, Role.MASTER})
# Shard workers need user state because they own tasks and forward calls. Readers may see only its size.
STATE_CONTENTS = frozenset({Role.OPERATOR, Role.SERVICE, Role.WORKER})
_STATE_SIZES = STATE_CONTENTS | {Role.READER}
# An instance needs a grant for each operation (worker_agent/cluster/state/service.py).
_STATE_OPERATIONS = STATE_CONTENTS | {Role.INSTANCE}

_CLUSTER = "/coordinator.v1.ClusterService/"
_STATE = "/coordinator.v1.StateService/"

_CORE_ROLES: dict[str, frozenset[Role]] = {
    _CLUSTER + "GetStatus": EVERYBODY,
    _CLUSTER + "ListMasters": READERS,
    _CLUSTER + "GetMaster": READERS,
    _CLUSTER + "ListNodes": EVERYBODY,
    _CLUSTER + "DrainNode": OPERATORS,
    _CLUSTER + "UndrainNode": OPERATORS,
    _CLUSTER + "RemoveNode": OPERATORS,
    _CLUSTER + "SetNodeWeight": OPERATORS,
    _CLUSTER + "ListShards": EVERYBODY,
    _CLUSTER + "WatchShards": EVERYBODY,
    _CLUSTER + "LocateKeys": READERS,
    _CLUSTER + "MoveShard": OPERATORS,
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
    _CLUSTER + "AddMaster": OPERATORS,
    _CLUSTER + "RemoveMaster": OPERATORS,
    # A backup contains all replicated state, including job secrets.
    _CLUSTER + "Backup": OPERATORS,
    _CLUSTER + "FinishRestore": OPERATORS,
    _CLUSTER + "StreamEvents": READERS,
    _STATE + "Write": _STATE_OPERATIONS,
    _STATE + "Read": _STATE_OPERATIONS,
    _STATE + "Scan": _STATE_OPERATIONS,
    _STATE + "DescribeUser": _STATE_SIZES,
    _STATE + "Execute": _STATE_OPERATIONS,
    _STATE + "Pipeline": _STATE_OPERATIONS,
    _STATE + "ListUsers": STATE_CONTENTS,
    _STATE + "ExportUsers": frozenset({Role.OPERATOR}),
    _STATE + "ImportUsers": frozenset({Role.OPERATOR}),
    # Each call in a batch is authorized separately.
    "/coordinator.v1.BatchService/CallBatch": EVERYBODY,
    "/coordinator.v1.ReplicationService/Open": frozenset({Role.WORKER}),
    "/coordinator.v1.LinkService/GetPeerAddress": frozenset(WORKER_ROLES),
    "/coordinator.v1.LinkService/Relay": EVERYBODY,
    "/coordinator.v1.SessionService/Open": frozenset(WORKER_ROLES),
    "/grpc.health.v1.Health/Check": EVERYBODY,
    "/grpc.health.v1.Health/List": EVERYBODY,
    "/grpc.health.v1.Health/Watch": EVERYBODY,
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo": READERS,
}
_SERVED_BY_INSTANCES = (
    "/coordinator.v1.AppService/GetApp",
    "/coordinator.v1.AppService/ReloadApp",
    "/coordinator.v1.AppService/TryRelease",
    "/coordinator.v1.AppService/CheckModels",
    "/coordinator.v1.DaemonAccessService/",
    "/coordinator.v1.UserService/EraseUserCache",
    "/coordinator.v1.UserService/PurgeUserRemains",
    "/grpc.",
)
_AUDITED = (
    "TriggerJob",
    "ResolveDeadLetters",
    "RestartResident",
    "RunResidentCommand",
    "RenewCertificate",
    "RegisterApp",
    "EraseUser",
    "EraseUserCache",
    "PurgeUserRemains",
    "ExportUser",
    "SuspendUser",
    "ResumeUser",
    "ExportMasterFiles",
    "ExportUsers",
    "Backup",
    "ReadOutput",
    "CheckModels",
)


@cache
def allowed_roles() -> Mapping[str, frozenset[Role]]:
    """Return the allowed roles by full method name, for the core and every feature."""
    return {method: roles for table in (*load_parts("roles"), _CORE_ROLES) for method, roles in table.items()}


def is_allowed(role: Role | None, method: str) -> bool:
    """Return whether `role` may call `method`. None, a caller without an identity, is always denied."""
    return role is not None and role in allowed_roles().get(method, frozenset())


@cache
def is_audited(method: str) -> bool:
    """Return whether a method is an administrative change, or exports secrets. Refusals are audited for all methods."""
    name = method.rpartition("/")[2]
    if name in _AUDITED:
        return True
    if is_read_method(method) or name == "ImportUsers":  # A restore is recorded once, by FinishRestore.
        return False
    return allowed_roles().get(method, READERS) <= OPERATORS


def check_served(server: Identity, method: str) -> None:
    """Raise Forbidden if `server` is a stateless instance and the method is not one that instances serve.

    An instance would forward any other call under its own identity instead of the caller's.
    """
    if server.role is Role.INSTANCE and not method.startswith(_SERVED_BY_INSTANCES):
        call = method.rpartition(".")[2]
        raise Forbidden(f"{server.id} is a stateless instance and does not serve {call}; call a shard worker")


def check(caller: Identity | None, cluster: str, method: str) -> None:
    """Authorize a call. Raises Unauthenticated or Forbidden."""
    if caller is None:
        raise Unauthenticated("the caller's certificate has no role; create one with `clusterctl certs issue`")
    if caller.cluster != cluster:
        raise Unauthenticated(f"{caller.uri} belongs to another cluster; use a certificate for {cluster!r}")
    if not is_allowed(caller.role, method):
        allowed = " or ".join(sorted(role.value for role in allowed_roles().get(method, frozenset()))) or "none"
        call = method.rpartition(".")[2]
        raise Forbidden(f"{caller.uri} may not call {call}: its role is {caller.role.value}; required role: {allowed}")
