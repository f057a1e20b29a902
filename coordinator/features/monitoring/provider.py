"""The conditions under which a provider is at fault. The built-in alerts and a bottleneck signature share them.

Each needs more evidence than one unlucky call gives.
"""

PROVIDER_RATE_LIMITED = "throttled_time > 20s"
PROVIDER_FAILING = "gpt_failure_percent > 50% and gpt_errors_per_min > 3/min"
PROVIDER_HANGING = "gpt_calls_unanswered >= 3 and gpt_replies_per_min == 0"
