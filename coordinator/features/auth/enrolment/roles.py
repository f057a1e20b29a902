"""Which roles may call the enrolment methods."""

from coordinator.common.tls.authorization import OPERATORS
from coordinator.common.tls.certificates import WORKER_ROLES, Role

_SERVICE = "/coordinator.v1.EnrolmentService/"

ROLES = {
    _SERVICE + "CreateJoinToken": OPERATORS,
    _SERVICE + "ListJoinTokens": OPERATORS,
    _SERVICE + "RevokeJoinToken": OPERATORS,
    _SERVICE + "GetWorkerConfig": frozenset(WORKER_ROLES),
    _SERVICE + "ExportMasterFiles": frozenset({Role.WORKER}),
}
