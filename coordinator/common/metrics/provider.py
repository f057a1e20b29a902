"""Metric conditions that detect a faulty model provider, shared by the built-in alerts and a bottleneck signature.

None of them is triggered by a single failed call.
"""

PROVIDER_UNAVAILABLE = "throttled_time > 20s"
PROVIDER_FAILING = "gpt_failure_percent > 50% and gpt_errors_per_min > 3/min"
PROVIDER_SLOW = "gpt_calls_unanswered >= 3 and gpt_replies_per_min == 0 and usual_quiet_time < 30s"
"""The condition that at least three model calls are unanswered and no replies arrive, though pauses are usually short.

It is an early sign of a hanging provider. A few long calls to a healthy model also match it.
"""
PROVIDER_HANGING = (
    "gpt_calls_unanswered >= 3 and (tasks_stuck > 0 or (gpt_replies_per_min == 0 and "
    "(max(gpt_failure_percent, 5m) > 50% or (gpt_calls_unanswered + queue_depth >= 8 and usual_quiet_time < 30s))))"
)
"""The condition that a model provider hangs: at least three calls are unanswered, and there is further evidence.

The evidence is that the calls take far longer than usual, that earlier ones have timed out, or that tasks pile up.
"""
PROVIDER_THROTTLING = (
    "gpt_latency > 5s or gpt_throttled_per_min > 3/min",
    "gpt_calls_waiting + queue_depth_gpt + tasks_throttled > 20 or gpt_throttled_per_min > 20/min",
)
"""Two conditions that together indicate rate limiting: the provider is slow or refuses, and many calls are affected.

Low token throughput is not a condition, because an idle cluster has that too.
"""
