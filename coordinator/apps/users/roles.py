"""Which roles may call the user methods."""

from coordinator.common.tls.certificates import Role

# The clients that may read and change every user's state. Tokens and grants have no access.
ROLES = {
    f"/coordinator.v1.UserService/{method}": frozenset({Role.OPERATOR, Role.SERVICE})
    for method in ("EraseUser", "EraseUserCache", "ExportUser", "PurgeUserRemains", "ResumeUser", "SuspendUser")
}
