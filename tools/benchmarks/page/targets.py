"""The targets of the specification. The page has no others."""

from tools.benchmarks.page.tables import Target

# The five objectives
INSTANCES_MIN = 100
CRITICAL_MS = Target(high=500)
AVAILABILITY_PERCENT = Target(low=99.99)
NEW_CAPACITY_S = Target(high=60)
UTILIZATION_PERCENT = Target(low=60, high=80)
NOT_IN_TIME_PERCENT = Target(high=1)

# The SLAs of the priority classes P0 and P2
VOICE_MS = Target(high=200)
CHAT_MS = Target(high=2_000)

# The lower end of each optimization's expected gain
BATCHING_PERCENT = Target(low=30)
CACHING_PERCENT = Target(low=20)
STREAMING_PERCENT = Target(low=50)
TRIMMING_PERCENT = Target(low=20)
POOLING_PERCENT = Target(low=10)
BROWSER_POOL_MS = Target(low=5_000)
PAGE_CACHE_PERCENT = Target(low=30)
BLOCKING_PERCENT = Target(low=40)
TABS_TIMES = Target(low=2)
