"""The [tasks] section of cluster.toml."""

import secrets
from dataclasses import dataclass, field
from typing import Annotated, Literal

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.toml import KeyPath
from coordinator.common.model.options import (
    DAY_S,
    NAME,
    URL_ADDRESS,
    URL_LOGIN,
    URL_PATH,
    Compare,
    Range,
    TableName,
    matches,
)

BROKER_URL = matches(
    rf"((redis|amqp)s?://{URL_LOGIN}{URL_ADDRESS}{URL_PATH})?",
    "is not a broker's URL; use redis:// or amqp:// with a percent-encoded password",
)
QUEUE_NAME = matches(r"[\w.:/-]{0,200}", "is not a queue name; use up to 200 letters, digits and the characters _.:/-")


@dataclass(frozen=True, slots=True)
class SourceSettings:
    """A Redis list or RabbitMQ queue from which the cluster takes submissions; see tools/docs/calling/http.md. Give
    every worker that holds shards the same tables."""

    name: Annotated[str, TableName()] = ""
    url: Annotated[str, BROKER_URL] = field(default="", repr=False)
    """A redis:// or amqp:// URL; use rediss or amqps for TLS. Only workers that hold shards need it."""
    queue: Annotated[str, QUEUE_NAME] = ""
    """The name of the list or queue; empty for the source's name."""
    tasks: Annotated[tuple[str, ...], NAME] = ()
    """The tasks and pipelines that producers may submit. Required."""
    priority_max: Literal["P0", "P1", "P2", "P3", "P4", "P5", "P6"] = "P0"
    """The most urgent class that producers may use. A more urgent default class is lowered to it."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Require a list of tasks."""
        if not self.tasks:
            report.reject((*path, "tasks"), "is empty; list the tasks that producers may submit")


@dataclass(frozen=True, slots=True)
class PoolSettings:
    """Optional settings of one pool."""

    name: Annotated[str, TableName()] = ""
    balancer: Literal[
        "",
        "least_connections",
        "round_robin",
        "weighted_round_robin",
        "consistent_hash",
        "priority_queue",
        "random_with_retry",
        "least_response_time",
        "resource_based",
        "dynamic_weighted",
        "power_of_two",
    ] = ""
    """How to choose an instance; empty uses the default of each task's class."""
    slow_start_s: Annotated[float, Range(0, 3600)] = 30.0
    """Time over which a new or recovered instance ramps up to its full share of tasks; 0 disables this."""
    ejected_percent_max: Annotated[int, Range(0, 100)] = 50
    """Share of instances that may be ejected for failing tasks. It does not limit exclusion by health checks."""
    reserved_slots: Annotated[int, Range(0, 100_000)] = 0
    """Slots of the pool that only P0 tasks may use. Other classes always keep at least one slot."""
    waiting_max: Annotated[int, Range(1, 10_000_000)] = 200_000
    """Submissions are refused when a queue has this many unfinished tasks. Tasks in a long wait do not count, and one
    user may use 90% of the limit. A burst can exceed it, because workers learn each other's counts about a second
    late."""
    background_per_s: Annotated[float, Range(0.001, 1_000_000)] = 100.0
    """Rate at which the pool starts background tasks."""
    cross_user_instances: bool = False
    """Let stateless instances run this pool's `cross_user` tasks. They may then also submit `cross_user` tasks to any
    pool, and submit the tasks of webhooks. Each instance that may serve the pool can then act as any user, in any
    pool."""
    names: tuple[str, ...] = ()
    """The names of the pool's tasks and pipelines. Stateless instances may register only these names in this pool, and
    may not register them in another. If empty, they may register any name that no other pool has."""


@dataclass(frozen=True, slots=True)
class TaskSettings:
    """Task queues."""

    lease_s: Annotated[float, Range(0.2, 3600)] = 10.0
    """An instance that cannot reach a task's owner for this long loses that task. Keep it above the shard
    failover time."""
    attempts_max: Annotated[int, Range(1, 1000)] = 3
    """By default, a task becomes a dead letter after this many failed attempts. Finishing a step resets the count."""
    timeout_s: Annotated[float, Range(0.01, 30 * DAY_S)] = 600.0
    """Default time for which a task may run without finishing a step."""
    backoff_s: Annotated[float, Range(0, DAY_S), Compare("at most", "backoff_s_max")] = 1.0
    """Wait before the first retry, plus up to 25% jitter. It doubles with each failure."""
    backoff_s_max: Annotated[float, Range(0, DAY_S)] = 60.0
    """Longest wait before a retry."""
    result_ttl_s: Annotated[float, Range(1, 366 * DAY_S)] = 86_400.0
    """How long a finished task, and with it its idempotency key, is kept."""
    dead_letter_ttl_s: Annotated[float, Range(1, 366 * DAY_S)] = 604_800.0
    """How long a dead letter is kept."""
    history_bytes_max: Annotated[int, Range(1 << 10, 1 << 40)] = 268_435_456
    """Space for the tasks and journals of one shard. When it is full, old finished tasks are deleted early, starting
    with the users who have the most. One with an idempotency key keeps its outcome. This is also the limit for one
    task's journal."""
    user_bytes_max: Annotated[int, Range(1 << 10, 1 << 40)] = 134_217_728
    """Space for one user's unfinished tasks and dead letters, including their journals. When it is full, submissions
    and signals are refused; children and awaited signals get more room. Tasks without a user are divided into 64
    groups, each with this limit. Values stored as blobs do not count. The outcomes that a full shard keeps for a user's
    idempotency keys have a second limit of this size."""
    recurring_per_s: Annotated[float, Range(0.001, 1_000_000)] = 50.0
    """Rate at which each worker with shards starts the runs of recurring schedules that are due together. Raise it if
    such runs are late while the workers have CPU time to spare."""
    hash_seed: Annotated[int, Range(0, 2**32 - 1)] = 0
    """PYTHONHASHSEED of all handler processes, so that a replay iterates over a set in the same order. `clusterctl
    init` and `dev` choose a random one. Do the same in a file of your own, so that callers cannot craft colliding keys.
    A change can pause unfinished tasks."""
    pools: tuple[PoolSettings, ...] = ()
    sources: tuple[SourceSettings, ...] = ()

    @classmethod
    def of_new_cluster(cls) -> TaskSettings:
        """Return the defaults with a random hash seed."""
        return cls(hash_seed=secrets.randbits(32))

    def pool(self, name: str) -> PoolSettings:
        """Return a pool's settings, or the defaults if it has none."""
        return next((pool for pool in self.pools if pool.name == name), PoolSettings(name))
