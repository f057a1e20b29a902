"""Which roles may call the scaling methods."""

from coordinator.common.tls.authorization import OPERATORS, READERS

_SCALING = "/coordinator.v1.ScalingService/"

ROLES = {
    _SCALING + "GetScalingStatus": READERS,
    _SCALING + "GetScalingHistory": READERS,
    _SCALING + "SetPoolSize": OPERATORS,
    _SCALING + "SetScalingPaused": OPERATORS,
    _SCALING + "UnblockShardScaling": OPERATORS,
}
