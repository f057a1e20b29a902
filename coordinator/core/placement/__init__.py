"""Where shards belong: the ring and the planner. Pure: no clock, no I/O, no randomness."""

from coordinator.core.placement.plan import DrainCheck, LoadChange, Plan, PlannedMove
from coordinator.core.placement.planner import Planner
from coordinator.core.placement.ring import Ring, RingMember
from coordinator.core.placement.shardmap import ShardMap

__all__ = ["DrainCheck", "LoadChange", "Plan", "PlannedMove", "Planner", "Ring", "RingMember", "ShardMap"]
