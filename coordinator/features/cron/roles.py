"""Which roles may call cron's gRPC methods."""

from __future__ import annotations

from coordinator.common.tls.authorization import OPERATORS, READERS, SUBMITTERS

_CRON = "/coordinator.v1.CronService/"
READ_OUTPUT = "/coordinator.v1.LaunchService/ReadOutput"
"""The gRPC method that reads a run's output, which is restricted because a run can print secrets.

The roles allowed to call it also see the output tails in the launch history.
"""

ROLES = {
    _CRON + "ListJobs": READERS,
    _CRON + "ApplyJobs": OPERATORS,
    _CRON + "DeleteJob": OPERATORS,
    _CRON + "SetJobPaused": OPERATORS,
    _CRON + "TriggerJob": SUBMITTERS,
    _CRON + "CancelLaunches": OPERATORS,
    _CRON + "ListLaunches": READERS,
    READ_OUTPUT: OPERATORS,
}
