"""Which roles may call the task methods."""

from __future__ import annotations

from coordinator.common.tls.authorization import OPERATORS, READERS, SUBMITTERS
from coordinator.common.tls.certificates import WORKER_ROLES, Role

_TASKS = "/coordinator.v1.TaskService/"
_CATALOG = "/coordinator.v1.CatalogService/"
_WORKERS = frozenset(WORKER_ROLES)
# Payloads and logs are user data, so readers only get lists and statistics. Workers forward every call.
_CALLERS = SUBMITTERS | _WORKERS

ROLES = {
    _TASKS + "SubmitTasks": _CALLERS,
    _TASKS + "ReportRefusals": _CALLERS,
    _TASKS + "GetTask": _CALLERS,
    _TASKS + "ReadJournal": _CALLERS,
    _TASKS + "WaitTasks": _CALLERS,
    _TASKS + "StreamTask": _CALLERS,
    _TASKS + "FollowTasks": _CALLERS,
    _TASKS + "CancelTask": _CALLERS,
    _TASKS + "SignalTask": _CALLERS,
    _TASKS + "ListQuestions": _CALLERS,
    _TASKS + "ListThreads": _CALLERS,
    _TASKS + "ReadThread": _CALLERS,
    _TASKS + "SearchThreads": _CALLERS,
    _TASKS + "UpdateThread": _CALLERS,
    _TASKS + "DeleteThread": _CALLERS,
    _TASKS + "SetSecret": _CALLERS,
    _TASKS + "ListSecrets": _CALLERS,
    _TASKS + "DeleteSecret": _CALLERS,
    _TASKS + "ReencryptSecrets": OPERATORS,
    _TASKS + "ListConnections": _CALLERS,
    _TASKS + "DeleteConnection": _CALLERS,
    _TASKS + "ReceiveAuthorization": _WORKERS,
    _TASKS + "ListTasks": READERS | _WORKERS,
    _TASKS + "ResolveDeadLetters": OPERATORS | _WORKERS,
    _TASKS + "ListResidents": READERS,
    _TASKS + "RestartResident": OPERATORS | _WORKERS,
    _TASKS + "RunResidentCommand": OPERATORS | _WORKERS,
    _TASKS + "GetPoolStats": READERS,
    _TASKS + "SyncLoop": frozenset({Role.WORKER}),
    "/coordinator.v1.DispatchService/Attach": _WORKERS,
    "/coordinator.v1.DispatchService/Deliver": frozenset({Role.WORKER}),
    "/coordinator.v1.DispatchService/GetTaskStatuses": frozenset({Role.WORKER}),
    _CATALOG + "GetCatalog": READERS | _WORKERS,
    _CATALOG + "RegisterApp": _WORKERS,
    _CATALOG + "DeleteDefinitions": OPERATORS,
}
