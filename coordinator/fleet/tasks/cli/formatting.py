"""Format tasks, queues and pools for the terminal."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import asdict

from coordinator.api import records
from coordinator.common.console.formatting import NOTHING, age, duration, local_time, money, names, percent, word
from coordinator.common.console.output import join_lines, join_sections, json_text, multiline
from coordinator.common.console.session import now_unix_ms
from coordinator.common.console.structure import Plain, to_plain
from coordinator.common.console.table import Column, facts, paragraph, table
from coordinator.common.model.findings import describe_incomplete
from coordinator.fleet.tasks.history import LogLine, Overview, Retraction, Step, decode_value, shorten
from coordinator.fleet.tasks.model import CLASSES, DEFAULT_PRIORITY, NEVER_MS
from coordinator.fleet.tasks.model_calls import ModelCall
from coordinator.fleet.tasks.summary import (
    AtLeast,
    PoolSummary,
    QueueSummary,
    describe_balancers,
)
from coordinator.fleet.tasks.unset_fields import UNSET_FIELDS
from coordinator.fleet.tasks.unset_spacing import without_spacing

NO_APPLICATION = "no application is registered; start a worker with --app MODULE:APP"
PAYLOAD_CHARS_MAX = 500
RESULT_CHARS_MAX = 80
MESSAGE_CHARS_MAX = 200


def value_text(value: object) -> str:
    """Format a string as itself and any other value as JSON."""
    return multiline(value) if isinstance(value, str) else json_text(value)


def arguments_text(task: records.TaskInfo) -> str:
    """Return a task's arguments as they are stored, but without the list of their models' unset fields."""
    if task.is_trimmed:
        return "(deleted with its steps and log, because its shard needed space)"
    try:
        arguments = json.loads(task.arguments)
    except ValueError, RecursionError:  # Large arguments are a reference to a blob.
        return task.arguments
    if not isinstance(arguments, dict) or UNSET_FIELDS not in arguments:
        return task.arguments
    del arguments[UNSET_FIELDS]
    return json.dumps(arguments, ensure_ascii=False, separators=(",", ":"))


def task_to_plain(task: records.TaskInfo) -> dict[str, Plain]:
    """Convert a task for `-o json` and `-o yaml`, with its payloads decoded."""
    return to_plain(task) | {
        "arguments": None if task.is_trimmed else decode_value(arguments_text(task) or "{}"),
        "result": decode_value(task.result or "null"),
    }


def overview_to_plain(task: records.TaskInfo, overview: Overview) -> dict[str, Plain]:
    """Convert a task with the shortened steps and logs that `task_text` shows."""
    attempts = [to_plain(each) | {"log": overview.log(task.pipeline.stage, each.number, "")} for each in task.attempts]
    steps = [step_to_plain(step) for step in overview.steps]
    return task_to_plain(task) | {"attempts": [*attempts], "steps": [*steps], "has_more_steps": overview.has_more_steps}


def step_to_plain(step: Step) -> dict[str, Plain]:
    """Convert a step for `-o json` and `-o yaml`."""
    return {**vars(step), "model_call": asdict(step.model_call) if step.model_call else None}


def task_text(task: records.TaskInfo, overview: Overview) -> str:
    """Format a task with its first steps, and its attempts with the end of their logs."""
    pipeline, is_waiting = task.pipeline.definition, task.state == "waiting"
    signals = ", ".join(f"{each.name} from {each.sender}" for each in task.signals)
    pairs = [
        ("task", task.id),
        ("name", task.name),
        ("pipeline", pipeline.name and f"{pipeline.name}, stage {task.pipeline.stage + 1} of {len(pipeline.stages)}"),
        ("state", _state_text(task)),
        *(difference_facts(task.difference) if task.is_paused else [("reason", task.waiting_reason)]),
        ("accepted", ", ".join(f"difference {each}" for each in task.accepted_differences)),
        ("signals", signals and f"{signals} (not taken yet)"),
        ("error", task.error),
        ("user", task.user),
        ("thread", task.thread),
        ("pool", task.pool),
        ("class", _class_name(task.priority)),
        ("parent", task.parent_id),
        ("taken by", task.taker_id),
        ("submitted", local_time(task.submitted_unix_ms)),
        ("next attempt", _next_attempt_text(task)),
        ("expires", _expiry(task) if is_waiting else ""),
        ("finished", local_time(task.finished_unix_ms) if task.finished_unix_ms else ""),
        ("failures", f"{task.failures} of {task.attempts_max} attempts" if task.failures else ""),
        ("model usage", _usage_text(task.attempts)),
        ("arguments", _shorten(arguments_text(task))),
        ("result", _shorten(without_spacing(task.result))),
    ]
    summary = facts([pair for pair in pairs if pair[1]])
    steps = [line for step in overview.steps for line in step_lines(step, step.result)]
    if overview.has_more_steps:
        steps.append(f"[only the first {len(overview.steps)} steps; see `clusterctl tasks steps {task.id}`]")
    sections = [summary, *map(question_text, task.open_questions)]
    if steps:
        sections.append(join_lines("steps", *(f"  {step}" for step in steps)))
    sections += [
        _attempt_text(each, overview.log(task.pipeline.stage, each.number, each.error)) for each in task.attempts
    ]
    return join_sections(*sections)


def question_text(question: records.OpenQuestion, *, with_task: bool = False) -> str:
    """Format an open question with its whole prompt, which is indented so that it cannot pass for another field."""
    audience = "staff" if question.is_for_staff else "the user"
    pairs = [
        ("question", question.id),
        ("task", question.task_name if with_task else ""),
        ("user", question.user if with_task else ""),
        ("asked", local_time(question.asked_unix_ms)),
        ("for", ", ".join(question.senders) or audience),
        ("signals", " or ".join(question.signals) if len(question.signals) > 1 else ""),
        ("takes", question.expects.schema),
    ]
    return join_lines(facts([pair for pair in pairs if pair[1]]), multiline(question.prompt, prefix="  | "))


def difference_facts(difference: records.ReplayDifference) -> list[tuple[str, str]]:
    """Return (label, text) pairs that explain how a paused task's replay differs from its journal."""
    return [
        ("reason", difference.summary),
        ("line", difference.location),
        ("difference", difference.id),
        ("what to do", difference.advice),
    ]


def _next_attempt_text(task: records.TaskInfo) -> str:
    if task.state != "waiting" or not (task.is_paused or task.outage_unix_ms):
        return ""
    is_retrying = task.attempts and not task.attempts[-1].finished_unix_ms
    return "under way" if is_retrying else local_time(task.due_unix_ms)


def _state_text(task: records.TaskInfo) -> str:
    if task.state == "waiting" and (task.is_paused or task.outage_unix_ms):
        return "waiting, paused" if task.is_paused else "waiting for a provider"
    is_stopping = task.cancel_requested and not task.finished_unix_ms
    return task.state + (", cancellation requested" if is_stopping else "")


def step_lines(step: Step, result_json: str) -> list[str]:
    """Format a step as one line, with its result or error shortened. A model call has a further one per message."""
    took = duration(max(0, step.finished_unix_ms - step.started_unix_ms) / 1_000)
    heading = f"{local_time(step.started_unix_ms)}  {took:>6}  {attempt_name(step)}  {step.name}"
    if call := step.model_call:
        details = (f"    {label}: {shorten(text, MESSAGE_CHARS_MAX)}" for label, text in _call_details(call))
        return [f"{heading} (call {call.number}): {call_usage_text(call)}", *details]
    if step.child_id:
        return [f"{heading}: task {step.child_id}"]
    return [f"{heading}: {shorten(f'raised {step.error}' if step.error else result_json, RESULT_CHARS_MAX)}"]


def call_usage_text(call: ModelCall) -> str:
    """Format the tokens and the cost of a model call."""
    if call.is_cached:
        return "from the cache"
    usage = call.usage
    cached = f" ({percent(usage.cached_tokens / usage.input_tokens)} cached)" if usage.cached_tokens else ""
    tokens = f"{usage.input_tokens:,.0f} input{cached} and {usage.output_tokens:,.0f} output tokens"
    price = "price unknown" if usage.cost_usd is None else money(usage.cost_usd)
    return f"{'about ' * usage.is_estimate}{tokens}, {price}"


def _call_details(call: ModelCall) -> list[tuple[str, str]]:
    repeated = [("repeated", f"the first {call.repeated_messages} of the messages of call {call.repeated_from}")]
    details = repeated * bool(call.repeated_messages) + [(each.role, each.text) for each in call.prompt]
    return details + [each for each in (("reply", call.reply), ("error", call.error)) if each[1]]


def cached_share_text(attempts: Sequence[records.AttemptInfo]) -> str:
    """Format the share of the attempts' input that providers had cached, or return "" if they had no input."""
    input_tokens = sum(each.tokens - each.output_tokens for each in attempts)
    cached_tokens = sum(each.cached_tokens for each in attempts)
    return percent(cached_tokens / input_tokens) if input_tokens > 0 else ""


def _usage_text(attempts: Sequence[records.AttemptInfo]) -> str:
    tokens = sum(each.tokens for each in attempts)
    cost_usd = sum(each.cost_usd for each in attempts)
    if not tokens and not cost_usd:
        return ""
    cost = money(cost_usd, sum(each.unpriced_calls for each in attempts))
    text = f"{tokens:,.0f} tokens, cost {cost}"
    cached_share = cached_share_text(attempts)
    if cached_share:
        text += f", {cached_share} of input cached"
    if attempts[0].number > 1:  # A record keeps only its latest attempts.
        text += " in the attempts below"
    return text


def attempt_name(entry: Step | LogLine) -> str:
    """Name the attempt that recorded an entry, with its stage if that is not the first."""
    return f"stage {entry.stage + 1}, attempt {entry.attempt}" if entry.stage else f"attempt {entry.attempt}"


def line_text(line: LogLine) -> str:
    """Format a log entry with its time on every line, so that none can pass for an attempt's heading."""
    return multiline(line.text, f"{local_time(line.unix_ms)}  ")


def retraction_text(retraction: Retraction) -> str:
    """Return the message that lists the already printed values that a task has retracted."""
    values = shorten(", ".join(json.dumps(value, ensure_ascii=False) for value in retraction.values))
    return f"retracted, because the work was interrupted or redone: {values}"


def _attempt_text(attempt: records.AttemptInfo, details: str) -> str:
    took = age(attempt.started_unix_ms, attempt.finished_unix_ms or now_unix_ms())
    outcome = f"{word(attempt.outcome)} after" if attempt.outcome else "running for"
    heading = f"attempt {attempt.number} on {attempt.instance_id}: {outcome} {took}"
    heading += attempt.app_version and f" (version {attempt.app_version})"
    return join_lines(heading, multiline(details.rstrip(), "  ")) if details.strip() else heading


def _shorten(payload: str) -> str:
    return payload if len(payload) <= PAYLOAD_CHARS_MAX else f"{payload[:PAYLOAD_CHARS_MAX]}... (see -o json)"


def tasks_table(response: records.ListTasksResponse) -> str:
    """Format a list of tasks."""
    now_ms = now_unix_ms()
    rows = [
        [
            task.id,
            task.name,
            task.user or NOTHING,
            _class_name(task.priority),
            _state_text(task),
            age(task.submitted_unix_ms, now_ms),
        ]
        for task in response.tasks
    ]
    columns = [*map(Column, ("ID", "NAME", "USER", "CLASS", "STATE")), *_numbers("AGE")]
    listing = _listing(response, table(columns, rows) if rows else "", "no tasks")
    pauses = _pauses_text(response.tasks)
    return join_sections(listing, pauses) if pauses else listing


def _pauses_text(tasks: Sequence[records.TaskInfo]) -> str:
    """Summarize the replay differences that have paused any of the tasks, most common first, or return ""."""
    groups: dict[str, list[records.TaskInfo]] = {}
    for task in tasks:
        if task.is_paused:
            groups.setdefault(task.difference.id, []).append(task)
    lines = []
    for group in sorted(groups.values(), key=len, reverse=True):
        example = group[0]
        difference = example.difference
        lines.append(f"difference {difference.id} pauses {len(group)} of these, such as {example.id}")
        lines.append(f"  {difference.location}: {difference.summary}")
    return join_lines(*lines)


def dead_letters_table(response: records.ListTasksResponse) -> str:
    """Format a list of dead letters."""
    now_ms = now_unix_ms()
    rows = [
        [
            task.id,
            task.name,
            task.user or NOTHING,
            age(task.finished_unix_ms, now_ms),
            task.error or NOTHING,
        ]
        for task in response.tasks
    ]
    columns = [*map(Column, ("ID", "NAME", "USER")), *_numbers("AGE"), Column("ERROR", wrap=True)]
    return _listing(response, table(columns, rows) if rows else "", "no dead letters")


def _listing(response: records.ListTasksResponse, text: str, empty: str) -> str:
    if not text and not response.silent_shards:
        text = empty
    more = "more tasks may match; raise --limit or add a filter" if response.is_truncated else ""
    return join_sections(text, more)


def catalog_table(catalog: records.Catalog) -> str:
    """Format the task and pipeline definitions."""
    rows = [
        [name, task.pool, _class_name(task.priority), _parameters(task), task.description.partition("\n")[0] or NOTHING]
        for name, task in catalog.tasks.items()
        if not task.resident_memory_mb and not task.traits.summarizes_threads
    ]
    for name, pipeline in catalog.pipelines.items():
        first, stages = catalog.tasks[pipeline.stages[0].task], " -> ".join(stage.task for stage in pipeline.stages)
        rows.append([name, first.pool, _class_name(pipeline.priority or first.priority), _parameters(first), stages])
    columns = [*map(Column, ("NAME", "POOL", "CLASS")), Column("ARGUMENTS", wrap=True), Column("SUMMARY", wrap=True)]
    return table(columns, sorted(rows)) if rows else NO_APPLICATION


def _parameters(task: records.TaskDefinition) -> str:
    schema = json.loads(task.arguments_schema or "{}")
    return names([name if name in schema.get("required", ()) else f"[{name}]" for name in schema.get("properties", ())])


def queues_table(queues: Sequence[QueueSummary]) -> str:
    """Format queues, with warnings first."""
    rows = [
        [
            queue.pool,
            queue.name,
            *map(str, (queue.ready, queue.delayed, queue.blocked, queue.running, queue.dead)),
            duration(queue.oldest_ready_s) if queue.ready else NOTHING,
            NOTHING if queue.sla_share is None else percent(queue.sla_share),
        ]
        for queue in queues
    ]
    counts = _numbers("READY", "DELAYED", "BLOCKED", "RUNNING", "DEAD", "OLDEST", "SLA")
    text = table([*map(Column, ("POOL", "QUEUE")), *counts], rows) if rows else NO_APPLICATION
    return _with_warnings((describe_incomplete(queue.silent_shards) for queue in queues), text)


def pool_problems(pools: Iterable[PoolSummary]) -> list[str]:
    """Return one line per problem, naming the pools that have it."""
    affected: dict[str, list[str]] = {}
    for pool in pools:
        for problem in pool.problems:
            affected.setdefault(problem, []).append(pool.name)
    return [f"{'pools' if len(group) > 1 else 'pool'} {names(group)}: {problem}" for problem, group in affected.items()]


def pools_table(pools: Sequence[PoolSummary]) -> str:
    """Format pools, with warnings first."""
    rows = [
        [
            pool.name,
            "?"
            if isinstance(pool.slots, AtLeast)
            else f"{sum(not instance.excluded_reason for instance in pool.instances)}/{len(pool.instances)}",
            *map(str, (pool.slots, pool.running, pool.waiting, pool.dead)),
            describe_balancers(pool),
        ]
        for pool in pools
    ]
    counts = _numbers("INSTANCES", "SLOTS", "RUNNING", "WAITING", "DEAD")
    columns = [Column("POOL"), *counts, Column("BALANCER", wrap=True)]
    return _with_warnings(pool_problems(pools), table(columns, rows) if rows else NO_APPLICATION)


def pool_text(pool: PoolSummary) -> str:
    """Format a pool and its instances."""
    rows = [
        [
            each.id,
            each.app_version or NOTHING,
            str(each.slots),
            str(each.running),
            f"{each.utilization_percent:.0f}%",
            NOTHING if each.weight_share is None else f"{each.weight_share:.0%}",
            NOTHING if each.traffic_share is None else f"{each.traffic_share:.0%}",
            each.excluded_reason or ("P0 only" if each.is_dedicated else "ready"),
        ]
        for each in pool.instances
    ]
    numbers = _numbers("SLOTS", "RUNNING", "UTILIZATION", "WEIGHT", "TRAFFIC")
    columns = [Column("INSTANCE"), Column("VERSION"), *numbers, Column("STATUS", wrap=True)]
    empty = "the instances are unknown" if isinstance(pool.slots, AtLeast) else "no instance is connected"
    return join_sections(pools_table([pool]), table(columns, rows) if rows else empty)


def _expiry(task: records.TaskInfo) -> str:
    if task.has_deadline:
        return local_time(task.expires_unix_ms)
    if task.expires_unix_ms >= NEVER_MS:
        return ""
    return local_time(task.expires_unix_ms) + (", or later if it is delayed again" if task.attempts else "")


def _class_name(priority: records.TaskPriority) -> str:
    return priority or CLASSES[DEFAULT_PRIORITY].name


def _numbers(*titles: str) -> list[Column]:
    return [Column(title, right=True) for title in titles]


def _with_warnings(problems: Iterable[str], text: str) -> str:
    warnings = join_lines(*(paragraph(problem, "warning: ") for problem in dict.fromkeys(problems) if problem))
    return join_sections(warnings, text)
