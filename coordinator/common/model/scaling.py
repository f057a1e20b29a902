"""The autoscaler's built-in reasons for a decision. A threshold rule in cluster.toml cannot take their names."""

import enum


class Cause(enum.StrEnum):
    """The values of `Decision.rule`, other than the names of threshold rules."""

    INITIAL = "initial"
    LIMITS = "limits"
    STEADY = "steady"
    NO_DATA = "no_data"
    TRACKING = "tracking"
    BURST = "burst"
    ACTIVATION = "activation"
    RESIDENTS = "residents"
    IDLE = "idle"
    PREDICTIVE = "predictive"
    EMERGENCY = "emergency"
    REMEDIATION = "remediation"
    MANUAL = "manual"
    SHARD_WORKER = "shard_worker"
