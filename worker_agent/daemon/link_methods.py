"""The methods that workers call on their links, and not over gRPC.

Both ends need the list. It is not in server.py, because foundation.py creates the calling end before that is imported.
"""

from worker_agent.base.link.relay import RELAY_METHOD
from worker_agent.cluster.replication.transport import OPEN_METHOD

LINK_METHODS = (
    OPEN_METHOD,
    RELAY_METHOD,
    "/coordinator.v1.TaskService/SubmitTasks",
    "/coordinator.v1.TaskService/ReportRefusals",
    "/coordinator.v1.TaskService/FollowTasks",
    "/coordinator.v1.TaskService/SignalTask",
    "/coordinator.v1.TaskService/ReadThread",
    "/coordinator.v1.DispatchService/GetTaskStatuses",
    "/coordinator.v1.DispatchService/Deliver",
    "/coordinator.v1.DispatchService/Attach",
    "/coordinator.v1.QuotaService/ApplyQuota",
)
"""What every task passes through. Workers call these on their links."""
