"""The results that are judged by a target instead of a peer."""

from __future__ import annotations

from collections.abc import Iterator

from tools.benchmarks.page.selection import Selection, difference, percent, ratio
from tools.benchmarks.page.tables import ANY, ZERO, Column, Figure, Target, case_table

P50 = {"of": "p50"}
P99 = {"of": "p99"}
MODEL_GAINS = {
    "batching": ("more throughput", 30),
    "caching": ("less latency", 20),
    "streaming": ("less waiting", 50),
    "trimming": ("fewer tokens", 20),
    "pooling": ("less overhead", 10),
}
"""What each technique gains, and the least percentage that the specification expects."""


def faults(run: Selection) -> Iterator[Figure]:
    """Yield the cost of faults, restarts and deployments."""
    resume = run.benchmark("resume")
    yield Figure("Requests while workers restart", resume.total("requests"))
    yield Figure("Of those, failed", resume.total("failed_requests"), ZERO)
    for fault, case in resume.by("fault").items():
        target = Target(high=3) if fault.startswith("killed") else ANY
        yield Figure(f"Until all tasks have results ({fault}), s", case.value("resume_s"), target)
    yield Figure("Writes lost in failovers", run.benchmark("failover").total("lost_writes"), ZERO)
    yield Figure("Requests that failed in failovers", run.benchmark("failover").total("failed_requests"), ZERO)
    migration = run.benchmark("migration")
    yield Figure("Writes lost in moves", migration.total("lost_writes"), ZERO)
    yield Figure("Requests that failed in moves", migration.total("failed_requests"), ZERO)
    yield Figure("A read during a move's handoff, p99 of the worst case, ms", migration.highest("pause_ms", of="p99"))
    yield Figure("Tasks lost without any fault", run.benchmark("tasks").total("lost_tasks"), ZERO)
    yield Figure("Waiting tasks and schedules lost in a failover", run.benchmark("waits").total("lost"), ZERO)
    yield Figure("Cron runs missed", run.benchmark("cron").total("missed"), ZERO)
    yield Figure("Cron runs doubled", run.benchmark("cron").total("doubled"), ZERO)

    deploy = run.benchmark("deploy")
    yield Figure("Requests during deployments and rollbacks", deploy.total("requests"))
    yield Figure("Of those, failed", deploy.total("failed_requests"), ZERO)
    yield Figure("Waiting tasks lost meanwhile", deploy.total("lost"), ZERO)
    yield Figure("Streams broken meanwhile", deploy.total("broken_streams"), ZERO)
    for waiting, commands in deploy.by("waiting tasks").items():
        target = Target(high=15 if waiting == "0" else 30)
        for command, case in commands.by("command").items():
            yield Figure(f"A {command} beside {waiting} waiting tasks, s", case.value("serving_s"), target)
    revocation_s = run.benchmark("revocation").value("revocation_s")
    yield Figure("From a revocation until open streams end, s", revocation_s, Target(high=5))


def contention(run: Selection) -> Iterator[Figure]:
    """Yield what one kind of load does to another."""
    stream = run.benchmark("stream")
    p0_ms = stream.value("first_token_ms", group="P0", of="p99")
    yield Figure("P0's first token beside streaming users, p99, ms", p0_ms, Target(high=200))
    yield Figure("Accepted streams that failed", stream.total("turns", of="failed"), ZERO)
    short = run.benchmark("overload").where(topology="one-worker", scenario="short")
    yield Figure("Turns/s without a model, on one core", short.value("turns_per_s"))
    channel = run.benchmark("overload").where(topology="one-worker", scenario="channel")
    unanswered = difference(channel.value("messages"), channel.value("replies"))
    yield Figure("Unanswered messages after a flood on a channel", unanswered, ZERO)
    yield Figure("The rate of their replies, C", channel.value("reply_rate"))

    turn = run.benchmark("turn")
    yield Figure("A turn beside uploads over one alone, p99", turn.value("upload_p99_ratio"), Target(high=2))
    for size, case in turn.by("mib").items():
        yield Figure(f"An upload of {size} MiB beside turns, s", case.value("upload_s"), Target(high=4))
    for connections, case in run.benchmark("state").by("connections").items():
        goodput = percent(case.value("overload_goodput_share"))
        yield Figure(f"Puts under overload (connections: {connections}), % of the peak", goodput, Target(low=80))
        yield Figure("Puts that failed meanwhile", case.value("failed_requests"), ZERO)
        yield Figure("Shards that lost a replica or failed over meanwhile", case.value("overload_epoch_changes"), ZERO)

    deadlines = run.benchmark("deadlines")
    best = deadlines.where(case="with deadlines")
    for name, case in deadlines.by("case").items():
        # A pool without deadlines is judged by the same pool with them.
        goodput_target = ANY if case == best else Target(low=percent(best.value("goodput_share")))
        recovery_target = ANY if case == best else Target(high=best.value("recovery_s"))
        goodput = percent(case.value("goodput_share"))
        yield Figure(f"Timely results of an overloaded pool {name}, % of capacity", goodput, goodput_target)
        yield Figure("Its recovery, or the rest of the run, s", case.value("recovery_s"), recovery_target)


def users(run: Selection) -> Iterator[Figure]:
    """Yield the results of each number of users."""
    second = Target(high=1_000)
    for count, case in run.benchmark("users").by("users").items():
        yield Figure(f"Memory with {count} users, MiB", case.value("memory_mib"))
        yield Figure("Memory per user, KiB", case.value("memory_each_kib"))
        yield Figure("Disk per user, KiB", case.value("disk_each_kib"))
        yield Figure("Failover, s", case.value("failover_s"), Target(high=4))
        yield Figure("Restart, s", case.value("restart_s"), Target(high=20))
        for when, lists in case.by("when").items():
            rare_ms = lists.value("list_ms", list="tasks of a rare name")
            yield Figure(f"List by a rare task name {when}, ms", rare_ms, second)
            yield Figure(f"Slowest list or page {when}, ms", lists.highest("list_ms"), second)
        for state, turns in case.by("schedules").items():
            yield Figure(f"Slowest turn while all schedules are {state}, ms", turns.value("turn_ms", of="max"), second)
        yield Figure("Scheduled greetings/s", case.value("greetings_per_s"))
        yield Figure("Users greeted, %", case.value("greeted_percent"), Target(low=100))


def costs(run: Selection) -> Iterator[Figure]:
    """Yield the cost of waits, histories, workspaces and the dashboard."""
    waits = run.benchmark("waits")
    empty = Target(high=waits.value("idle_cpu", holds="nothing"))
    yield Figure("Idle CPU of an empty cluster, % of a core", empty.high)
    for kind in ("waiting tasks", "schedules"):
        for count, case in waits.by(kind).items():
            yield Figure(f"Idle CPU after adding {count} {kind}, % of a core", case.value("idle_cpu"), empty)
            yield Figure("Memory for each, KiB", case.value("memory_each_kib"), Target(high=1))
    yield Figure("Slots that they use", waits.highest("slots_used"), ZERO)

    for messages, case in run.benchmark("turn").by("messages").items():
        yield Figure(f"A turn with {messages} messages of history, p50, ms", case.value("history_turn_ms", of="p50"))
    stream = run.benchmark("stream")
    long = stream.where(scenario="50-long")
    cpu_ratio = ratio(long.value("cpu_ms_per_turn"), long.value("cpu_ms_per_turn", "aiohttp"))
    yield Figure("CPU per streamed turn with a long history, ours / plain aiohttp", cpu_ratio, Target(high=1.15))
    yield Figure("A new handler process's first token, ms", stream.value("process_ready_ms"), Target(high=500))

    workspace = run.benchmark("workspace")
    for files, cases in workspace.by("files").items():
        for name, case in cases.by("case").items():
            target = Target(high=0.5) if name == "unchanged" else ANY
            yield Figure(f"A workspace of {files} files ({name}), s", case.value("added_s"), target)
    yield Figure("CPU to start a sandbox, ms", workspace.value("cpu_ms", case="sandbox"), Target(high=20))

    ui = run.benchmark("ui")
    yield Figure(
        "Dashboard's load time, large / small cluster, worst page", ui.highest("large_over_small"), Target(high=2)
    )
    one_tab = ui.value("master_calls_per_s", tabs=1)
    for pages, case in ui.where(tabs=10).by("pages").items():
        calls = ratio(case.value("master_calls_per_s"), one_tab)
        yield Figure(f"Calls to the masters, ten tabs / one (distinct pages: {pages})", calls, Target(high=1))


def residents(run: Selection) -> Iterator[Figure]:
    """Yield what a cluster adds to OpenClaw."""
    resident = run.benchmark("resident")
    added_s = difference(resident.value("turn_s"), resident.value("turn_s", "bare"))
    yield Figure("Added to a warm turn of OpenClaw, s", added_s, Target(high=0.3))
    wake = resident.where(case="wake 1")
    yield Figure("Its wake, ours / bare", ratio(wake.value("start_s"), wake.value("start_s", "bare")), Target(high=1.2))


def optimizations(run: Selection) -> Iterator[Figure]:
    """Yield the gain of each optimization that the specification names."""
    agent = run.benchmark("agent")
    for technique, (gain, percent_min) in MODEL_GAINS.items():
        for workload, case in agent.where(technique=technique).by("workload").items():
            label = f"{technique.capitalize()} ({workload}), % {gain}"
            yield Figure(label, case.value("llm_gain"), Target(low=percent_min))
    for arrivals, case in agent.by("arrivals").items():
        saved_ms = difference(case.value("page_open_ms", "cold browser"), case.value("page_open_ms"))
        yield Figure(f"Browser pool (pages {arrivals}), ms saved", saved_ms, Target(low=5_000))
    for optimization, percent_min in (("cache", 30), ("blocking", 40)):
        case = agent.where(optimization=optimization)
        remaining = ratio(case.value("page_load_ms"), case.value("page_load_ms", "without"))
        saved = percent(difference(1, remaining))
        yield Figure(f"Resource {optimization}, % less load time", saved, Target(low=percent_min))
    speedup = ratio(agent.value("pages_per_s"), agent.value("pages_per_s", "without"))
    yield Figure("Parallel tabs, times the throughput", speedup, Target(low=2))


def calls(run: Selection) -> str:
    """Show a caller's delay for each size of cluster."""
    columns = []
    for count in dict.fromkeys(each.params["users"] for each in run.benchmark("calls").results):
        load = f"Beside {count} streaming users" if count else "Alone"
        columns += [
            Column(f"{load}, p50, ms", "first_token_delay_ms", params={"users": count, **P50}),
            Column("p99, ms", "first_token_delay_ms", Target(high=200), params={"users": count, **P99}),
        ]
    return case_table("Workers", run.benchmark("calls").by("workers"), columns)


def attacks(run: Selection) -> str:
    """Show what each attack does to the other users."""
    columns = [
        Column("Failed turns", "failed", ZERO),
        Column("Elections", "elections", ZERO),
        Column("Failovers", "failovers", ZERO),
        Column("Turn p50, ms", "turn_ms", params=P50),
        Column("Turn p99, ms", "turn_ms", params=P99),
        Column("Peak memory, MiB", "memory_mib"),
    ]
    return case_table("Attack", run.benchmark("abuse").by("attack"), columns)


def ledger(run: Selection) -> Iterator[Figure]:
    """Yield the ledger's ceiling. The target is what a hundred busy cores can ask of it."""
    quota = run.benchmark("quota")
    yield Figure("Most model calls/s", quota.highest("calls_per_s"), Target(low=2_000))
    yield Figure("Most requests admitted beyond a budget", quota.highest("overshoot"), ZERO)
    for rate, case in quota.by("offered_per_s").items():
        yield Figure(f"A reservation with {rate} calls/s offered, p50, ms", case.value("reserve_ms_p50"))
        yield Figure("The primary's CPU for such a call, ms", case.value("primary_cpu_ms"))


def pools(run: Selection) -> str:
    """Show a dispatcher's cost for each state and size of a pool."""
    dispatch = run.benchmark("dispatch")
    columns = []
    for count in dict.fromkeys(each.params["instances"] for each in dispatch.results):
        size = {"instances": count}
        target = Target(high=10) if count == 100 else ANY
        columns += [
            Column(f"{count:,} instances: % of a core", "dispatcher_cpu", target, params=size),
            Column("Frames per task", "frames_per_task", params=size),
        ]
    return case_table("Pool", dispatch.by("pool"), columns)
