"""Which roles may call the bottleneck methods."""

from coordinator.security.authorization import READERS

ROLES = {"/coordinator.api.v1.BottleneckService/ListBottlenecks": READERS}
