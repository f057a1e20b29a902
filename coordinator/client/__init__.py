"""The Python client. It finds the cluster, follows the leader and retries when that is safe.

    with connect() as cluster:
        cluster.state.put("ann", "name", b"Ann")
        print(cluster.nodes.list())

`connect_async()` offers the same methods as coroutines. Every error that a call raises is a `CoordinatorError`, and
can be imported from here. After a `DefiniteError` nothing has changed; after an `IndefiniteError` it may have.

Besides the errors that it lists, any call can raise `InvalidRequest` for an invalid argument, `Forbidden` for a role
that may not make it, and `Unreachable`, `NoLeader`, `Overloaded` or `Expired` when it gives up retrying. A change
that may have been applied raises `TimedOut` or `OutcomeUnknown` instead.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from coordinator.common.model.errors import (
    BackendUnavailable,
    ConfigError,
    CoordinatorError,
    CorruptData,
    DefiniteError,
    ErasureIncomplete,
    Expired,
    Forbidden,
    IdempotencyKeyReused,
    IndefiniteError,
    InvalidArguments,
    InvalidRequest,
    InvalidSchedule,
    NoLeader,
    NotLeader,
    NotPrimary,
    OutcomeUnknown,
    Overloaded,
    PayloadTooLarge,
    QueueFull,
    QuotaExceeded,
    QuotaTooSmall,
    RefusalReason,
    Refused,
    TaskCancelled,
    TaskError,
    TaskExpired,
    TaskFailed,
    TaskFinished,
    TaskNotFound,
    TimedOut,
    TooBusy,
    TooFewReplicas,
    TooManySchedules,
    TooManySignals,
    Unauthenticated,
    UnknownTask,
    Unreachable,
    UserErased,
    VersionConflict,
    WorkerUnreachable,
    WouldMissDeadline,
)
from coordinator.common.model.logs import LogPage

if TYPE_CHECKING:
    from coordinator.api import records
    from coordinator.apps.schedules.model import Schedule
    from coordinator.apps.threads.calls import File
    from coordinator.client.client import AsyncClusterClient, ClusterClient, connect, connect_async
    from coordinator.client.state import AsyncStateClient, StateClient
    from coordinator.common.rpc.state.types import (
        Append,
        Delete,
        Entries,
        Entry,
        Page,
        Put,
        Read,
        Scan,
        Trim,
        UserDescription,
        Write,
        Written,
    )
    from coordinator.common.tls.credentials import load_credentials
    from coordinator.features.auth.tokens.user_tokens import mint_user_token
    from coordinator.fleet.quotas.usage import UsageTotal
    from coordinator.fleet.tasks.client import AsyncTaskHandle, TaskHandle, TaskOptions, TaskRequest
    from coordinator.fleet.tasks.functions import TaskFunction
    from coordinator.fleet.tasks.history import LogLine, Retraction, Step
    from coordinator.fleet.tasks.model_calls import ModelCall
    from coordinator.fleet.tasks.summary import PoolSummary, QueueSummary
else:
    _NAMES_BY_MODULE = {
        "apps.schedules.model": ("Schedule",),
        "apps.threads.calls": ("File",),
        "client.client": ("AsyncClusterClient", "ClusterClient", "connect", "connect_async"),
        "client.state": ("AsyncStateClient", "StateClient"),
        "common.rpc.state.types": (
            "Append", "Delete", "Entries", "Entry", "Page", "Put", "Read", "Scan", "Trim", "UserDescription", "Write",
            "Written",
        ),
        "common.tls.credentials": ("load_credentials",),
        "features.auth.tokens.user_tokens": ("mint_user_token",),
        "fleet.quotas.usage": ("UsageTotal",),
        "fleet.tasks.client": ("AsyncTaskHandle", "TaskHandle", "TaskOptions", "TaskRequest"),
        "fleet.tasks.functions": ("TaskFunction",),
        "fleet.tasks.history": ("LogLine", "Retraction", "Step"),
        "fleet.tasks.model_calls": ("ModelCall",),
        "fleet.tasks.summary": ("PoolSummary", "QueueSummary"),
    }  # fmt: skip

    def __getattr__(name):
        # Importing any module of this package runs this file, so a feature is loaded only when its name is used.
        if name == "records":
            return import_module("coordinator.api.records")
        for module, names in _NAMES_BY_MODULE.items():
            if name in names:
                return getattr(import_module(f"coordinator.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__():
        return sorted({*globals(), *__all__})


__all__ = [
    "Append",
    "AsyncClusterClient",
    "AsyncStateClient",
    "AsyncTaskHandle",
    "BackendUnavailable",
    "ClusterClient",
    "ConfigError",
    "CoordinatorError",
    "CorruptData",
    "DefiniteError",
    "Delete",
    "Entries",
    "Entry",
    "ErasureIncomplete",
    "Expired",
    "File",
    "Forbidden",
    "IdempotencyKeyReused",
    "IndefiniteError",
    "InvalidArguments",
    "InvalidRequest",
    "InvalidSchedule",
    "LogLine",
    "LogPage",
    "ModelCall",
    "NoLeader",
    "NotLeader",
    "NotPrimary",
    "OutcomeUnknown",
    "Overloaded",
    "Page",
    "PayloadTooLarge",
    "PoolSummary",
    "Put",
    "QueueFull",
    "QueueSummary",
    "QuotaExceeded",
    "QuotaTooSmall",
    "Read",
    "RefusalReason",
    "Refused",
    "Retraction",
    "Scan",
    "Schedule",
    "StateClient",
    "Step",
    "TaskCancelled",
    "TaskError",
    "TaskExpired",
    "TaskFailed",
    "TaskFinished",
    "TaskFunction",
    "TaskHandle",
    "TaskNotFound",
    "TaskOptions",
    "TaskRequest",
    "TimedOut",
    "TooBusy",
    "TooFewReplicas",
    "TooManySchedules",
    "TooManySignals",
    "Trim",
    "Unauthenticated",
    "UnknownTask",
    "Unreachable",
    "UsageTotal",
    "UserDescription",
    "UserErased",
    "VersionConflict",
    "WorkerUnreachable",
    "WouldMissDeadline",
    "Write",
    "Written",
    "connect",
    "connect_async",
    "load_credentials",
    "mint_user_token",
    "records",
]
