"""Which roles may fetch or rotate the cluster's keys."""

from coordinator.common.tls.authorization import OPERATORS
from coordinator.common.tls.certificates import Role

ROLES = {
    "/coordinator.v1.KeyService/GetClusterKeys": frozenset({Role.WORKER}),
    "/coordinator.v1.KeyService/RotateSecretsKey": OPERATORS,
}
