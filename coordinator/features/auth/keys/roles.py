"""Which roles may fetch the cluster's keys."""

from coordinator.common.tls.certificates import Role

ROLES = {"/coordinator.api.v1.KeyService/GetClusterKeys": frozenset({Role.WORKER})}
