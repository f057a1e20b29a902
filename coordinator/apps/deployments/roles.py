"""Which roles may call the deployment methods."""

from coordinator.common.tls.authorization import READERS
from coordinator.common.tls.certificates import WORKER_ROLES, Role

_OPERATOR = frozenset({Role.OPERATOR})
_OPERATOR_AND_WORKERS = _OPERATOR | frozenset(WORKER_ROLES)

ROLES = {
    "/coordinator.v1.AppService/GetApp": _OPERATOR,
    "/coordinator.v1.AppService/ReloadApp": _OPERATOR,
    "/coordinator.v1.AppService/TryRelease": _OPERATOR,
    "/coordinator.v1.AppService/CheckModels": _OPERATOR,
    "/coordinator.v1.AppService/GetArchive": _OPERATOR_AND_WORKERS,
    "/coordinator.v1.ReleaseService/ListReleases": READERS,
    "/coordinator.v1.ReleaseService/GetDeployment": _OPERATOR_AND_WORKERS,
    "/coordinator.v1.ReleaseService/Deploy": _OPERATOR,
}
