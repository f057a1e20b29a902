"""The names, units and scopes of all metrics. To add a metric, add a line to `METRICS`."""

from __future__ import annotations

import difflib
from typing import Literal, NamedTuple, get_args

from coordinator.common.metrics.buckets import PERCENTS
from coordinator.common.model.errors import InvalidRequest

MetricScope = Literal["cluster", "pool", "node", "class", "stage"]
SCOPES: tuple[MetricScope, ...] = get_args(MetricScope)
Aggregation = Literal["mean", "sum", "max", "min", "percentile"]
Source = Literal["system", "handler", "dispatcher", "leader"]

RATE_PERIODS_S = {"/s": 1, "/min": 60}
LATENCIES = {
    "wait_time": "Waiting",
    "first_output_time": "First output",
    "response_time": "Completion",
    "gpt_first_token_time": "Model's first token",
    "gpt_response_time": "Model call",
}
"""The titles of the metrics that are also histograms."""
PERCENTILES = {f"{name}_p{percent}": (name, percent) for name in LATENCIES for percent in PERCENTS}


class Subject(NamedTuple):
    """What a value describes. A class is named "P0" to "P6", and a stage "PIPELINE/INDEX"."""

    scope: MetricScope
    name: str = ""

    def __str__(self) -> str:
        return f"{self.scope} {self.name}".strip()


CLUSTER = Subject("cluster")

RATE_WINDOW_S = 10.0
"""The window of request_rate, refusal_rate and attempt_rate.

It is shorter than the window of other events, so that the autoscaler sees a burst early.
"""


class Metric(NamedTuple):
    """The definition of a metric."""

    name: str
    unit: str
    """"%" (0 to 100), "ms", "/s", "/min", "bytes", "bytes/s", "days", or empty for a count."""
    aggregation: Aggregation
    """How the values of workers or dispatchers combine. Means of events are weighted by the number of events."""
    description: str
    source: Source
    scopes: tuple[MetricScope, ...]


def _define(
    source: Source, scopes: tuple[MetricScope, ...], *rows: tuple[str, str, Aggregation, str]
) -> dict[str, Metric]:
    return {row[0]: Metric(*row, source, ("cluster", *scopes)) for row in rows}


METRICS: dict[str, Metric] = {
    **_define(
        "system",
        ("pool", "node"),
        ("utilization", "%", "mean", "The highest of slot_utilization, memory_utilization and loop_utilization."),
        ("slot_utilization", "%", "mean", "busy_slots relative to slots."),
        ("memory_utilization", "%", "mean", "memory_bytes relative to what a worker could still get in all."),
        ("loop_utilization", "%", "mean", "Time for which a worker's event loops are busy or waiting for a core."),
        ("worker_loop_utilization", "%", "mean", "The same for the loop that serves its shards and its gateway."),
        ("app_utilization", "%", "mean", "The part of utilization that more instances relieve, apart from memory."),
        ("cpu_percent", "%", "mean", "CPU time of a worker and its child processes, relative to its cgroup or host."),
        ("cpu_cores", "", "mean", "Cores that a worker may use, given its cgroup quota and CPU affinity."),
        ("cpu_cores_used", "", "sum", "Cores used by workers and their child processes."),
        ("memory_percent", "%", "mean", "memory_bytes relative to the machine's limit, or the app's to its own."),
        ("memory_bytes", "bytes", "sum", "Resident memory of workers and their child processes."),
        ("context_switches", "/s", "mean", "Context switches on the host."),
        ("host_cpu_percent", "%", "mean", "CPU utilization of the host."),
        ("host_memory_percent", "%", "mean", "Memory utilization of the host."),
        ("load_avg", "", "mean", "One-minute load average of the host, scaled to the worker's share of its cores."),
        ("swap_usage", "%", "mean", "Swap space in use on the host."),
        ("gc_frequency", "/min", "mean", "Full garbage collections in a worker and its handler processes."),
        ("disk_percent", "%", "max", "Space used on the file system of the data directory."),
        ("disk_read_rate", "bytes/s", "mean", "Reads from the host's disks."),
        ("disk_write_rate", "bytes/s", "mean", "Writes to the host's disks."),
        ("disk_utilization", "%", "mean", "Time that the host's busiest disk spent on I/O."),
        ("disk_queue_depth", "", "mean", "Mean number of requests queued at the host's busiest disk."),
        ("io_wait", "%", "mean", "CPU time that the host spent waiting for I/O."),
        ("network_receive_rate", "bytes/s", "mean", "Traffic received on the host's interfaces."),
        ("network_send_rate", "bytes/s", "mean", "Traffic sent on the host's interfaces."),
        ("network_latency", "ms", "mean", "Median round trip of a heartbeat to the leader."),
        ("packet_loss", "%", "mean", "TCP segments retransmitted on Linux; packets dropped on other systems."),
        ("bandwidth_utilization", "%", "mean", "Traffic of the busiest interface, relative to its link speed."),
        ("certificate_days_left", "days", "min", "Time until the first certificate of a worker or master expires."),
        ("bearer_tokens_expiring", "", "max", "Tokens that may be in use, and expire soon or have expired."),
        ("users_near_limit", "", "sum", "Users who have used 80% or more of a limit on their state."),
        ("budget_percent", "%", "max", "The most used daily or monthly budget of the cluster or an instance."),
        ("budgets_spent", "", "max", "Such budgets that are used up, or refused work lately and still would."),
        ("usd_today", "", "max", "Dollars spent in this UTC day. A million tokens without a price count as $2."),
        ("uncached_tokens_today", "", "max", "Model tokens of the whole cluster in this UTC day, less cached input."),
    ),
    **_define(
        "handler",
        ("node",),
        ("task_disk_mb_per_min", "/min", "sum", "Megabytes of files and blobs that tasks read and wrote."),
        ("task_network_mb_per_min", "/min", "sum", "Megabytes that tasks sent and received."),
        ("task_program_cpu_s_per_min", "/min", "sum", "CPU seconds of the programs that users' tasks started."),
        ("user_slowed_s_per_min", "/min", "sum", "Seconds that users waited for their disk, network or CPU rates."),
    ),
    **_define(
        "handler",
        ("pool", "node"),
        ("gpt_requests_per_min", "/min", "sum", "Requests to the model provider."),
        ("gpt_tokens_per_min", "/min", "sum", "Prompt and completion tokens."),
        ("gpt_cached_input_percent", "%", "mean", "Prompt tokens that the provider read from its prompt cache."),
        ("gpt_throttled_per_min", "/min", "sum", "Requests that the provider refused with HTTP 429."),
        ("gpt_errors_per_min", "/min", "sum", "Model requests that failed for another reason."),
        ("gpt_unattributed_per_min", "/min", "sum", "Model requests that were made, but charged to no task."),
        ("gpt_response_time", "ms", "mean", "Duration of a model call."),
        (
            "gpt_latency",
            "ms",
            "mean",
            "Time until a model begins to reason or answer. It is estimated without a stream.",
        ),
        ("gpt_first_token_time", "ms", "mean", "Time to the first token of a streamed model call."),
        ("gpt_thinking_time", "ms", "mean", "Time that the model spent before it began its answer."),
        ("gpt_rate_limit_percent", "%", "mean", "Share of the provider's rate limit in use."),
        ("gpt_cache_hit_percent", "%", "mean", "Cacheable model calls that were answered from the cache."),
        ("gpt_replies_per_min", "/min", "sum", "Complete model replies, and pieces of streams older than 30 seconds."),
        ("gpt_failure_percent", "%", "mean", "Model requests that the provider failed, apart from rate limits."),
        ("gpt_calls_waiting", "", "sum", "Open model requests that have received no content for 5 seconds."),
        ("gpt_calls_unanswered", "", "sum", "Open model requests that have received no content for 30 seconds."),
        ("cache_hit_percent", "%", "mean", "Cache lookups that any tier answered."),
        ("cache_l1_hit_percent", "%", "mean", "Hits among the lookups in the memory tier."),
        ("cache_l2_hit_percent", "%", "mean", "Hits among the lookups in the second tier."),
        ("cache_l3_hit_percent", "%", "mean", "Hits among the lookups in the third tier."),
    ),
    **_define(
        "dispatcher",
        ("pool", "class", "stage"),
        ("queue_depth", "", "sum", "Waiting tasks that only need a slot."),
        ("tasks_blocked", "", "sum", "Tasks held by serial order or back pressure."),
        ("tasks_delayed", "", "sum", "Tasks that wait for their due time, a retry or a rate limit."),
        ("request_rate", "/s", "sum", "Accepted tasks, and those that were refused for lack of capacity."),
        ("refusal_rate", "/s", "sum", "Turns refused because of overload. A user's retries count once in 5 s."),
        ("attempt_rate", "/s", "sum", "Attempts that have ended, whatever their outcome."),
        ("tasks_completed", "/min", "sum", "Successful tasks."),
        ("error_rate", "%", "mean", "Attempts that failed, timed out or were lost, and tasks that expired waiting."),
        ("wait_time", "ms", "mean", "Time from when a task was due to the start of its handler."),
        ("service_time", "ms", "mean", "Duration of an attempt."),
        ("first_output_time", "ms", "mean", "Time from when a task was due to its first output, without its waits."),
        ("response_time", "ms", "mean", "Time from when a task was due to its success, without its waits."),
        ("task_latency", "ms", "mean", "first_output_time of the tasks that stream, and response_time of the others."),
        ("sla_percent", "%", "mean", "Tasks whose handler started within the SLA of their class."),
        ("oldest_wait_time", "ms", "max", "How long the next ready task has been due."),
    ),
    **_define("dispatcher", ("pool", "node", "class", "stage"), ("busy_slots", "", "sum", "Running tasks.")),
    **_define(
        "dispatcher",
        ("pool",),
        ("slots", "", "sum", "Slots on instances that can receive tasks."),
        ("elastic_instances", "", "max", "Instances whose slots the app has not named, and which have more than ten."),
        ("throttled_slots", "", "sum", "Running tasks that are trying a provider again after an outage or a 429."),
        ("tasks_throttled", "", "sum", "Tasks that wait for a provider after an outage or a 429."),
        ("throttled_time", "ms", "max", "How long no task of a handler has got past a provider."),
        ("tasks_paused", "", "sum", "Tasks whose replay has been paused at least twice in a row."),
        ("tasks_over_quota", "", "sum", "Tasks that wait for a quota, or for another limit on their user."),
        ("overdue_time", "ms", "max", "How far a task that only needs a slot is past the SLA of its class."),
        ("stalled_time", "ms", "max", "How long a handler has had overdue tasks without starting one."),
        ("handler_error_rate", "%", "max", "The highest error_rate of a handler with five failures in a minute, or 0."),
        ("consecutive_failures", "", "max", "Tasks in a row that one handler has failed for good, on any workers."),
        ("sla_time", "ms", "min", "The shortest SLA among the classes that had tasks in the last minute."),
        ("dead_letters", "", "sum", "Failed or expired tasks that are kept to be redriven."),
        ("expired_dead_letters", "", "sum", "Dead letters that waited in their queue for too long."),
        ("tasks_unstartable", "", "sum", "Dead letters that were refused when due, such as a broken schedule's run."),
        ("residents_awake", "", "sum", "Resident programs that have an instance. They hold no slot."),
        ("residents_waiting", "", "sum", "Resident programs that wait for an instance with enough memory."),
        ("resident_instances", "", "sum", "Instances that the memory of awake and waiting residents would fill."),
        ("summary_failures", "", "max", "Attempts in a row that have failed to summarize a long thread."),
        ("residents_failing", "", "sum", "Resident programs that have had to back off, and have not worked since."),
        ("residents_nearly_full", "", "sum", "Resident programs whose stored files use 80 % of a workspace's limit."),
        ("active_users", "", "sum", "Users with a task in the last five minutes. Estimated above 1,024."),
    ),
    **_define(
        "leader",
        ("pool",),
        ("demand", "", "sum", "Slots needed now: busy_slots + queue_depth - throttled_slots, and refused turns."),
        ("tasks_stuck", "", "sum", "Running tasks of handlers that hang: far too long without progress or success."),
        ("usual_quiet_time", "ms", "max", "The longest that running handlers went without progress and ended well."),
        ("queue_depth_gpt", "", "sum", 'queue_depth of the pool "gpt" and of other pools that call a model.'),
        ("total_instances", "", "sum", "Registered instances that are not draining and have not left."),
        ("healthy_instances", "", "sum", "Instances that report healthy or degraded."),
        ("unhealthy_instances", "", "sum", "Instances that report unhealthy, or are suspect or down."),
        ("desired_instances", "", "sum", "Instances that the autoscaler wants; total_instances for other pools."),
        ("pending_instances", "", "sum", "Instances that a scale-out is still starting; 0 while starts fail."),
        ("dispatchers_silent", "", "max", "Shard workers that do not report on the tasks of all their shards."),
        ("demand_forecast", "", "sum", "Demand expected in 15 minutes."),
        ("scale_out_blocked", "", "max", "1 while another instance would share busy cores or a busy shard worker."),
        ("start_failures", "", "max", "Consecutive failed starts of instances."),
        ("plan_workers", "", "sum", "Workers that serve only this pool. For the cluster, those that serve several."),
        ("plan_cores", "", "mean", "cpu_cores of the plan_workers."),
        ("plan_loop_percent", "%", "mean", "Use of the plan_workers' loops and cores, without waits for a core."),
        ("plan_memory_percent", "%", "mean", "memory_bytes of the plan_workers, relative to their limits."),
    ),
    **_define(
        "leader",
        (),
        ("shard_workers", "", "sum", "Workers that hold shards and report their utilization."),
        ("shard_loop_utilization", "%", "mean", "Their mean worker_loop_utilization."),
        ("plan_shard_percent", "%", "mean", "shard_loop_utilization without waits for a core."),
        ("shard_copies", "", "mean", "The copies of a shard that the shard_workers hold."),
        ("core_wait_percent", "%", "mean", "The part of loop_utilization that is spent waiting for a core."),
        ("shard_start_failed", "", "max", "1 while the failed start of a worker with shards blocks further ones."),
        ("shards_unavailable", "", "sum", "Shards without a serving primary."),
        ("shards_under_replicated", "", "sum", "Shards that lack an in-sync replica; no data during a restart."),
        ("masters_unavailable", "", "sum", "Masters that do not follow the leader, or do not vote."),
        ("daemons_starved", "", "sum", "Leaders and shard workers that run late, or use up a quota under one core."),
        ("apps_failing", "", "sum", "Workers whose app cannot be imported, or fails in a startup hook."),
        ("master_cpu_percent", "%", "max", "CPU utilization of the busiest host of a master."),
        ("master_memory_percent", "%", "max", "Memory utilization of the fullest host of a master."),
        ("master_disk_percent", "%", "max", "Space used on the fullest file system of a master's data directory."),
        ("cron_missed", "", "sum", "Cron launches that were missed in the last ten minutes."),
        ("cron_stalled", "", "sum", "Unpaused cron jobs that no worker can run."),
        ("cron_failing", "", "sum", "Unpaused cron jobs whose latest run failed, timed out or was lost."),
        ("backup_age", "ms", "max", "Time since the newest complete scheduled backup began."),
        ("backup_overdue", "", "max", "1 if no complete backup is younger than 1.5 times backup.interval_s."),
    ),
    **_define(
        "leader",
        ("pool", "class"),
        *((name, "ms", "percentile", f"{each}th percentile of {of}.") for name, (of, each) in PERCENTILES.items()),
    ),
    **_define("leader", (), ("availability_percent", "%", "min", "Time in which the cluster served, over 30 days.")),
}

NAMES_BY_SCOPE = {scope: tuple(name for name, each in METRICS.items() if scope in each.scopes) for scope in SCOPES}


def find_metric(name: str, scope: MetricScope | None = None) -> Metric:
    """Return a metric's definition. Raises InvalidRequest if it is unknown or does not exist in `scope`."""
    if (metric := METRICS.get(name)) is None:
        similar = difflib.get_close_matches(name[:100], METRICS, n=1)
        advice = f"did you mean {similar[0]}?" if similar else "see `clusterctl metrics list`"
        raise InvalidRequest(f"unknown metric {name[:100]!r}; {advice}")
    if scope is not None and scope not in metric.scopes:
        raise InvalidRequest(f"metric {name} has no value per {scope}; its scopes are {', '.join(metric.scopes)}")
    return metric


def parse_scope(text: str) -> MetricScope:
    """Validate a scope. Raises InvalidRequest."""
    for scope in SCOPES:
        if scope == text:
            return scope
    raise InvalidRequest(f"unknown scope {text[:100]!r}; use one of {', '.join(SCOPES)}")


def prometheus_name(name: str, scope: MetricScope) -> str:
    """Return the gauge that the leader exports. Except for the cluster, it has one label, named like the scope."""
    return f"coordinator_{scope}_{name}"
