"""Which roles may call the quota methods."""

from coordinator.common.tls.authorization import EVERYBODY, OPERATORS, READERS, SUBMITTERS
from coordinator.common.tls.certificates import Role

ROLES = {
    "/coordinator.v1.QuotaPolicyService/GetQuotaPolicy": EVERYBODY,
    "/coordinator.v1.QuotaPolicyService/SetQuota": OPERATORS,
    "/coordinator.v1.QuotaService/ApplyQuota": SUBMITTERS | {Role.WORKER, Role.INSTANCE},
    "/coordinator.v1.QuotaService/GetQuotaUsage": READERS,
    "/coordinator.v1.QuotaService/GetUsageHistory": READERS,
    "/coordinator.v1.QuotaService/EraseUsageHistory": SUBMITTERS | {Role.WORKER},
    "/coordinator.v1.QuotaService/ResetQuotaBalance": OPERATORS,
}
