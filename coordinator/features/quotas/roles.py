"""Which roles may call the quota methods."""

from coordinator.common.tls.authorization import EVERYBODY, OPERATORS, READERS, SUBMITTERS
from coordinator.common.tls.certificates import Role

ROLES = {
    "/coordinator.api.v1.QuotaPolicyService/GetQuotaPolicy": EVERYBODY,
    "/coordinator.api.v1.QuotaPolicyService/SetQuota": OPERATORS,
    "/coordinator.api.v1.QuotaService/ApplyQuota": SUBMITTERS | {Role.WORKER, Role.INSTANCE},
    "/coordinator.api.v1.QuotaService/GetQuotaUsage": READERS,
    "/coordinator.api.v1.QuotaService/GetUsageHistory": READERS,
    "/coordinator.api.v1.QuotaService/EraseUsageHistory": SUBMITTERS | {Role.WORKER},
}
