"""Which roles may call the task methods."""

from __future__ import annotations

from coordinator.common.tls.authorization import OPERATORS, READERS, SUBMITTERS
from coordinator.common.tls.certificates import Role

_TASKS = "/coordinator.api.v1.TaskService/"
_CATALOG = "/coordinator.api.v1.CatalogService/"
# Payloads and logs are user data, so readers only get lists and statistics. Workers forward every call.
_CALLERS = SUBMITTERS | {Role.WORKER}

ROLES = {
    _TASKS + "SubmitTasks": _CALLERS,
    _TASKS + "GetTask": _CALLERS,
    _TASKS + "ReadJournal": _CALLERS,
    _TASKS + "WaitTasks": _CALLERS,
    _TASKS + "StreamTask": _CALLERS,
    _TASKS + "CancelTask": _CALLERS,
    _TASKS + "ListTasks": READERS,
    _TASKS + "ResolveDeadLetters": OPERATORS | {Role.WORKER},
    _TASKS + "GetPoolStats": READERS,
    _TASKS + "GetTaskWaits": READERS,
    "/coordinator.api.v1.DispatchService/Attach": frozenset({Role.WORKER}),
    "/coordinator.api.v1.DispatchService/GetTaskStates": frozenset({Role.WORKER}),
    _CATALOG + "GetCatalog": READERS,
    _CATALOG + "RegisterApp": frozenset({Role.WORKER, Role.MASTER}),
}
