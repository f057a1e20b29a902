"""Metric conditions that detect a faulty model provider, shared by the built-in alerts and a bottleneck signature.

None of them is triggered by a single failed call.
"""

PROVIDER_UNAVAILABLE = "throttled_time > 20s"
PROVIDER_FAILING = "gpt_failure_percent > 50% and gpt_errors_per_min > 3/min"
PROVIDER_SLOW = "gpt_calls_unanswered >= 3 and gpt_replies_per_min == 0 and usual_quiet_time < 30s"
"""An early sign of a hanging provider. A few long calls to a healthy model also match it."""
PROVIDER_HANGING = (
    "gpt_calls_unanswered >= 3 and (tasks_stuck > 0 or (gpt_replies_per_min == 0 and "
    "(max(gpt_failure_percent, 5m) > 50% or (gpt_calls_unanswered + queue_depth >= 8 and usual_quiet_time < 30s))))"
)
"""The calls take far longer than usual, or earlier ones have timed out, or tasks pile up."""
PROVIDER_THROTTLING = (
    "gpt_latency > 5s or gpt_throttled_per_min > 3/min",
    "gpt_calls_waiting + queue_depth_gpt + tasks_throttled > 20 or gpt_throttled_per_min > 20/min",
)
"""The provider is slow or refuses, and many calls are affected. Few tokens are no sign: a quiet cluster has few too."""
