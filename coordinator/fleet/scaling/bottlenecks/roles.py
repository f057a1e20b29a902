"""Which roles may call the bottleneck methods."""

from coordinator.common.tls.authorization import READERS

ROLES = {"/coordinator.v1.BottleneckService/ListBottlenecks": READERS}
