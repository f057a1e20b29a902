"""The comparisons with other systems. The chart of ratios has all of them, and the tables have the chief ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from tools.benchmarks.page.overload import one_worker
from tools.benchmarks.page.selection import Selection, ratio
from tools.benchmarks.page.tables import bold_if, cell, table
from tools.benchmarks.result import OURS

Peers = Mapping[str, Sequence[str]]
"""Each peer's systems in the records, by its name on the page. The best of them counts."""

AIOHTTP: Peers = {"Plain aiohttp": ["aiohttp"]}
RESTATE: Peers = {"Restate": ["restate"]}
ENGINES: Peers = {**RESTATE, "DBOS": ["dbos"], "Temporal": ["temporal"]}
QUEUES: Peers = {name: [name.lower()] for name in ("Celery", "Dramatiq", "Procrastinate", "Taskiq")}
SCHEDULERS: Peers = {"APScheduler": ["apscheduler-interval", "apscheduler-cron"], "Celery": ["celery"]}
ETCD: Peers = {"etcd": ["etcd"]}
RENDEZVOUS: Peers = {"Rendezvous hashing": ["rendezvous"]}
REDIS: Peers = {"Redis Cluster": ["redis"]}
DURABLE_REDIS: Peers = {"Durable Redis Cluster": ["redis-durable"]}
LITELLM: Peers = {"LiteLLM": ["litellm"]}
LIMITS: Peers = {"limits on Redis": ["limits"]}
OPENCLAW: Peers = {"OpenClaw alone": ["bare"]}


@dataclass(frozen=True, slots=True)
class Comparison:
    """Our value beside one peer's."""

    label: str
    peer: str
    ours: float
    theirs: float
    is_more_better: bool

    @property
    def advantage(self) -> float | None:
        """How many times better we are. Below 1 is a loss."""
        return ratio(self.ours, self.theirs) if self.is_more_better else ratio(self.theirs, self.ours)

    @property
    def is_loss(self) -> bool:
        """Whether the peer is better."""
        return self.ours < self.theirs if self.is_more_better else self.ours > self.theirs


@dataclass(frozen=True, slots=True)
class Measure:
    """One metric in one case, for us and some peers."""

    label: str
    metric: str
    peers: Peers
    results: Selection
    is_chief: bool

    @property
    def is_more_better(self) -> bool:
        """Whether the metric is a rate."""
        return self.metric.endswith("_per_s") or self.metric == "goodput"

    @property
    def needs_row(self) -> bool:
        """Whether a table shows the measure. The chart cannot show a value that is missing or zero."""
        values = [self.results.value(self.metric), *(self.theirs(peer) for peer in self.peers)]
        return self.is_chief or not all(values)

    def theirs(self, peer: str) -> float | None:
        """Return a peer's value."""
        return self._best(self.results.value(self.metric, system) for system in self.peers[peer])

    def against_the_best(self) -> Comparison | None:
        """Compare with the peer that does best. Returns None if either side has no value."""
        ours = self.results.value(self.metric)
        by_value = {self.theirs(peer): peer for peer in self.peers}
        best = self._best(by_value)
        if ours is None or best is None:
            return None
        peer = by_value[best]
        return Comparison(label=self.label, peer=peer, ours=ours, theirs=best, is_more_better=self.is_more_better)

    def _best(self, values: Iterable[float | None]) -> float | None:
        measured = [value for value in values if value is not None]
        return max(measured, default=None) if self.is_more_better else min(measured, default=None)


@dataclass(frozen=True, slots=True)
class Contest:
    """Results that we share with some peers. The keywords of a method select a case, as in `Selection.where`."""

    results: Selection
    peers: Peers

    def bar(self, label: str, metric: str, /, **params: object) -> Measure:
        """Return a measure for the chart alone."""
        results = self.results.where(**params)
        return Measure(label=label, metric=metric, peers=self.peers, results=results, is_chief=False)

    def chief(self, label: str, metric: str, /, **params: object) -> Measure:
        """Return a measure that also has a row."""
        return replace(self.bar(label, metric, **params), is_chief=True)


def side_by_side(measures: Iterable[Measure]) -> str:
    """Format a column for each peer. Our value is bold if any peer's is better."""
    shown = [each for each in measures if each.needs_row]
    peers = dict.fromkeys(peer for each in shown for peer in each.peers)
    rows = []
    for each in shown:
        theirs = [cell(each.theirs(peer)) if peer in each.peers else "" for peer in peers]
        rows.append([each.label, _our_cell(each), *theirs])
    return table(["Measure", "Ours", *peers], rows)


def one_by_one(measures: Iterable[Measure]) -> str:
    """Format measures that each have a peer of their own."""
    rows = []
    for each in measures:
        if each.needs_row:
            [peer] = each.peers
            rows.append([each.label, _our_cell(each), cell(each.theirs(peer)), peer])
    return table(["Measure", "Ours", "Theirs", "Peer"], rows)


def _our_cell(measure: Measure) -> str:
    comparison = measure.against_the_best()
    is_loss = comparison is not None and comparison.is_loss
    return bold_if(is_loss, cell(measure.results.value(measure.metric)))


def overload(run: Selection) -> Iterator[Measure]:
    """Compare the curve of one worker. It has a chart of its own, and no bars in that of the ratios."""
    curve = Contest(one_worker(run), AIOHTTP)
    yield curve.chief("Capacity, turns a second", "capacity_per_s")
    yield curve.chief("Replies in time at 10x, as a share of our capacity", "goodput", scenario="10")
    yield curve.chief("Accepted turns that did not finish at 10x", "lost", scenario="10")


def turns(run: Selection) -> Iterator[Measure]:
    """Compare with the engines of durable execution."""
    engines = Contest(run.benchmark("turn").where(turn=None), ENGINES)
    restate = Contest(engines.results, RESTATE)
    yield engines.chief("Turns a second, from 64 clients", "turns_per_s", clients=64)
    yield restate.bar("Turns a second with slow steps, from 500 users", "slow_turns_per_s")
    yield engines.chief("CPU time per turn, ms", "cpu_ms_per_turn", clients=64)
    yield engines.bar("A single client's turn, p50, ms", "turn_ms", of="p50")
    yield engines.chief("A single client's turn, p99, ms", "turn_ms", of="p99")
    yield engines.bar("CPU use when idle, % of a core", "idle_cpu_percent")
    for steps in (20, 200):
        yield engines.bar(f"One durable step in a turn of {steps}, ms", "step_ms", steps=steps)
        yield engines.bar(f"Disk writes per step in a turn of {steps}, KiB", "written_kib_per_step", steps=steps)
    signals = Contest(run.benchmark("waits").where(of="p50"), RESTATE)
    yield signals.bar("Signalling a task that waits in memory, p50, ms", "signal_ms", wait="in memory")
    yield signals.bar("Signalling a task that waits on disk, p50, ms", "signal_ms", wait="parked")


def tasks(run: Selection) -> Iterator[Measure]:
    """Compare with the task queues."""
    queues = Contest(run.benchmark("tasks"), QUEUES)
    yield queues.chief("Empty tasks a second, with 2 slots", "tasks_per_s", slots=2)
    yield queues.chief("Empty tasks a second, with 32 slots", "tasks_per_s", slots=32)
    yield queues.bar("From submitting a task to its start, with 2 slots, p50, ms", "start_ms", slots=2, of="p50")
    yield queues.chief("From submitting a task to its start, with 32 slots, p50, ms", "start_ms", slots=32, of="p50")


def cron(run: Selection) -> Iterator[Measure]:
    """Compare both kinds of our jobs with the peers' only kind, which calls a function."""
    results = run.benchmark("cron").results

    def contest(job: str | None) -> Contest:
        comparable = [each for each in results if each.system != OURS or each.params.get("job") == job]
        return Contest(Selection(comparable), SCHEDULERS)

    commands = contest(job=None)
    task_jobs = contest(job="task")
    spread = {"start": "spread", "leader": "steady", "of": "p50"}
    at_once = {**spread, "start": "burst"}
    yield commands.bar("Lateness of ten cron commands spread over a second, p50, ms", "lateness_ms", **spread)
    yield task_jobs.bar("Lateness of ten cron tasks spread over a second, p50, ms", "lateness_ms", **spread)
    yield commands.bar("Lateness of ten cron commands due at once, p50, ms", "lateness_ms", **at_once)
    yield task_jobs.chief("Lateness of ten cron tasks due at once, p50, ms", "lateness_ms", **at_once)
    yield commands.chief("Cron commands launched a second", "launches_per_s", workers="real")
    yield task_jobs.bar("Cron tasks launched a second", "launches_per_s", workers="real")


def coordination(run: Selection) -> Iterator[Measure]:
    """Compare consensus and placement."""
    raft = Contest(run.benchmark("raft").where(layer=None), ETCD)
    yield raft.chief("Raft commits a second, from 64 callers", "commits_per_s", clients=64, call=None)
    yield raft.bar("Raft commits a second, with our batching client", "commits_per_s", clients=64, call="shared client")
    yield raft.bar("Raft commands a second, in one large batch at a time", "commits_per_s", clients=1, call="batch")
    yield raft.bar("Raft commands a second, in 8 large batches at a time", "commits_per_s", clients=8, call="batch")
    yield raft.bar("One Raft commit, p50, ms", "commit_ms", through="leader", of="p50")
    yield raft.chief("Failover of a killed leader, p50, s", "leader_failover_s", of="p50")

    placement = Contest(run.benchmark("placement").where(workers=100, shards=16_384), RENDEZVOUS)
    yield placement.chief("Shards on the fullest of 100 workers, times the mean", "peak_to_average")
    yield placement.bar("Placing 16,384 shards, s", "plan_s", step="initial")


def storage(run: Selection) -> Iterator[Measure]:
    """Compare state, failover and migration."""
    # Plain Redis acknowledges a write from memory, so only the durable one is comparable.
    state = Contest(run.benchmark("state").where(shards=None), DURABLE_REDIS)
    yield state.chief("Writes a second, from 64 clients", "puts_per_s", clients=64)
    yield state.bar("Writes a second, in one client's batches", "puts_per_s", clients=1, call="batch")
    yield state.chief("One write, p50, ms", "put_ms", clients=1, call=None, of="p50")
    yield state.bar("Reads a second, from 64 clients", "gets_per_s", clients=64)

    failovers = run.benchmark("failover").where(until="all keys", of="p50")
    defaults = Contest(Selection([each for each in failovers.results if each.params["setting"] != "fast"]), REDIS)
    yield defaults.chief("From killing a worker until all keys take writes, s", "worker_failover_s")

    migration = Contest(run.benchmark("migration").where(shards=None, moves=None, load="50 writes per s"), REDIS)
    yield migration.bar("Keys moved to a new worker, a second", "keys_per_s")
    for quantile in ("p50", "p99"):
        yield migration.bar(f"One write while keys move, {quantile}, ms", "client_ms", when="during", of=quantile)


def model_calls(run: Selection) -> Iterator[Measure]:
    """Compare streaming, the model client and quotas."""
    stream = Contest(run.benchmark("stream"), AIOHTTP)
    yield stream.bar("CPU time per streamed turn, with 30 users, ms", "cpu_ms_per_turn", scenario="30")
    yield stream.chief("CPU time per streamed turn, with 100 users, ms", "cpu_ms_per_turn", scenario="100")
    yield stream.bar("CPU time per streamed turn, with long histories, ms", "cpu_ms_per_turn", scenario="50-long")

    calls = Contest(run.benchmark("agent"), LITELLM)
    yield calls.bar("Time added to a model call, one at a time, ms", "llm_added_ms", callers=1)
    yield calls.chief("Time added to a model call, 8 at a time, ms", "llm_added_ms", callers=8)

    quota = Contest(run.benchmark("quota").where(callers=64), LIMITS)
    yield quota.chief("Quota checks a second, each one stored", "checks_per_s", kind="exact", users=50)
    for users in (50, 100_000):
        label = f"Quota checks a second, from a local allowance, for {users:,} users"
        yield quota.bar(label, "checks_per_s", kind="leased", users=users)


def residents(run: Selection) -> Iterator[Measure]:
    """Compare OpenClaw with and without a cluster."""
    resident = Contest(run.benchmark("resident"), OPENCLAW)
    yield resident.chief("A turn of a running OpenClaw, s", "turn_s")
    yield resident.chief("Starting OpenClaw and a new user's first turn, s", "start_s", case="empty home")
    yield resident.bar("Starting OpenClaw and a returning user's first turn, s", "start_s", case="wake 1")


def against_the_best(run: Selection) -> list[Comparison]:
    """Return each measure of the chart, against the peer that does best in it."""
    groups = (turns, tasks, cron, coordination, storage, model_calls, residents)
    comparisons = [measure.against_the_best() for group in groups for measure in group(run)]
    return [each for each in comparisons if each is not None]
