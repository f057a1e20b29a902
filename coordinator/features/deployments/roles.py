"""Which roles may call the deployment methods."""

from coordinator.common.tls.certificates import Role

ROLES = {
    "/coordinator.api.v1.AppService/GetApp": frozenset({Role.OPERATOR}),
    "/coordinator.api.v1.AppService/ReloadApp": frozenset({Role.OPERATOR}),
}
