"""Which roles may call the schedule methods."""

from __future__ import annotations

from coordinator.common.tls.authorization import SUBMITTERS
from coordinator.common.tls.certificates import WORKER_ROLES

# Arguments and errors are user data, so readers have no access. An instance must forward a token.
ROLES = {
    f"/coordinator.v1.ScheduleService/{method}": SUBMITTERS | frozenset(WORKER_ROLES)
    for method in ("PutSchedule", "ListSchedules", "ChangeSchedules")
}
# It reads the schedules of all users, which no worker needs.
ROLES["/coordinator.v1.ScheduleService/CountSchedules"] = SUBMITTERS
