"""Which roles may read and change the policy."""

from coordinator.common.tls.authorization import OPERATORS, READERS

_POLICY = "/coordinator.v1.PolicyService/"

ROLES = {_POLICY + "GetPolicy": READERS, _POLICY + "SetPolicy": OPERATORS}
