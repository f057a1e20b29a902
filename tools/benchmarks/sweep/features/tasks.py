"""Tasks: submitting, listing and following them, and what their handlers do."""

from __future__ import annotations

import asyncio
import json
from datetime import UTC, datetime
from typing import Any

from standardwebhooks import Webhook

from tools.benchmarks.sweep.app import WEBHOOK_SECRET
from tools.benchmarks.sweep.feature import RESULT_TIMEOUT_S, Case, Feature, collect, done, result_of, running

WAIT_S = 45
POLL_S = 0.2


async def submit_many(case: Case, task: str, **options: Any) -> list[Any]:
    """Submit as many tasks as the size says, and return their handles."""
    requests = [{"name": task, "user": case.user, **options}] * case.size
    handles: list[Any] = await done(case.client.tasks.submit_many(requests))
    case.task_ids = [handle.id for handle in handles]
    return handles


async def run_many(case: Case) -> None:
    case.check(sum([await result_of(handle) for handle in await submit_many(case, "nothing")]))


async def post_many(case: Case) -> None:
    tasks = [await case.request("POST", "tasks/nothing", {}, user=case.user, wait_s=WAIT_S) for _ in range(case.size)]
    case.check(sum(task["result"] for task in tasks))


async def submit_delayed(case: Case) -> None:
    await submit_many(case, "nothing", delay_s=3600)


async def list_tasks(case: Case) -> None:
    page = await done(case.client.tasks.list(user=case.user, limit=case.size))
    case.check(len(page.tasks))


async def get_tasks(case: Case) -> None:
    page = await case.request("GET", "tasks", user=case.user, limit=case.size)
    case.check(len(page["tasks"]))


async def build_records(case: Case) -> None:
    case.text = json.dumps({"records": [{"id": name, "price": 1.5, "tags": ["new"]} for name in case.names()]})


async def build_text(case: Case) -> None:
    case.text = json.dumps({"text": "x" * 1000 * case.size})


async def echo(case: Case) -> None:
    arguments = json.loads(case.text)
    handle = await done(case.client.tasks.submit("echo", arguments, user=case.user))
    assert await result_of(handle) in arguments.values()


async def post_echo(case: Case) -> None:
    task = await case.request("POST", "tasks/echo", case.text, user=case.user, wait_s=WAIT_S)
    assert task["state"] == "succeeded"


async def read_steps(case: Case) -> None:
    case.check(len(await collect(case.client.tasks.handle(case.task_ids[0]).steps())))


async def read_lines(case: Case) -> None:
    case.check(len(await collect(case.client.tasks.handle(case.task_ids[0]).logs())))


async def get_journal(case: Case, path: str, field: str) -> None:
    count = 0
    after = "0.0"
    while (page := await case.request("GET", f"tasks/{case.task_ids[0]}/{path}", after=after))[field]:
        count += len(page[field])
        after = page["next"]
    case.check(count)


async def signal(case: Case) -> None:
    handle = await case.submit("signals")
    for _ in range(case.size):
        await done(handle.signal("next"))
    case.check(await result_of(handle))


async def post_signals(case: Case) -> None:
    handle = await case.submit("signals")
    for _ in range(case.size):
        await case.request("POST", f"tasks/{handle.id}/signals/next", True)
    case.check(await result_of(handle))


async def stream(case: Case) -> None:
    handle = await case.submit("tokens")
    case.check("".join(await collect(handle.stream())).count("token "))


async def get_events(case: Case) -> None:
    handle = await case.submit("tokens")
    events = await case.request("GET", f"tasks/{handle.id}/events")
    case.check(events.count(b"token "))


async def ask(case: Case) -> None:
    await submit_many(case, "ask")
    async with asyncio.timeout(RESULT_TIMEOUT_S):
        while await count_questions(case) < case.size:  # noqa: ASYNC110  # No call waits for a question.
            await asyncio.sleep(POLL_S)


async def count_questions(case: Case) -> int:
    page = await done(case.client.tasks.questions(user=case.user, limit=case.size))
    return len(page.questions)


async def list_questions(case: Case) -> None:
    case.check(await count_questions(case))


async def get_questions(case: Case) -> None:
    page = await case.request("GET", "questions", user=case.user, limit=case.size)
    case.check(len(page["questions"]))


async def fail_many(case: Case) -> None:
    """Make these the cluster's only dead letters."""
    await case.client.queues.drop(all=True)
    for handle in await submit_many(case, "fail"):
        await handle.wait(RESULT_TIMEOUT_S)


async def list_dead(case: Case) -> None:
    page = await done(case.client.queues.dead(limit=case.size))
    case.check(len(page.tasks))


async def redrive(case: Case) -> None:
    case.check(await done(case.client.queues.redrive(case.task_ids)))
    await done(case.client.tasks.handle(case.task_ids[-1]).wait(RESULT_TIMEOUT_S))


async def drop(case: Case) -> None:
    case.check(await done(case.client.queues.drop(all=True)))


async def deliver_webhooks(case: Case) -> None:
    body = json.dumps({"user": case.user})
    now = datetime.now(UTC)
    for name in case.names():
        event_id = f"{case.user}-{name}"
        headers = {
            "webhook-id": event_id,
            "webhook-timestamp": str(int(now.timestamp())),
            "webhook-signature": Webhook(WEBHOOK_SECRET).sign(event_id, now, body),
        }
        async with case.session.post("/hook", data=body, headers=headers) as response:
            response.raise_for_status()


ECHO = "tasks submit echo --user {0.user} --args {0.text} --wait"

FEATURES = (
    Feature("tasks-run", 50, "tasks", python=run_many),
    Feature("tasks-run", 15, "tasks", http=post_many),
    Feature("tasks-submit", 100, "tasks", python=submit_delayed),
    Feature(
        "tasks-list",
        500,
        "tasks",
        submit_delayed,
        only_reads=True,
        python=list_tasks,
        cli="tasks list --user {0.user} --limit {0.size}",
    ),
    Feature("tasks-list", 100, "tasks", submit_delayed, only_reads=True, http=get_tasks),
    Feature("tasks-records", 2000, "records", build_records, python=echo, http=post_echo, cli=ECHO),
    Feature("tasks-text", 1100, "kB", build_text, python=echo, http=post_echo, cli=ECHO),
    Feature("steps", 100, "steps", handler="steps"),
    Feature("steps-parallel", 200, "steps", handler="parallel_steps"),
    Feature("steps-replay", 100, "steps", handler="replay"),
    Feature(
        "steps-list",
        200,
        "steps",
        running("parallel_steps"),
        only_reads=True,
        python=read_steps,
        http=lambda case: get_journal(case, "steps", "steps"),
        cli="tasks steps {0.task_ids[0]}",
    ),
    Feature("logs-write", 300, "lines", handler="log"),
    Feature(
        "logs-read",
        300,
        "lines",
        running("log"),
        only_reads=True,
        python=read_lines,
        http=lambda case: get_journal(case, "logs", "lines"),
        cli="tasks logs {0.task_ids[0]}",
    ),
    Feature("children", 200, "children", handler="children"),
    Feature("children-delayed", 50, "children", handler="delayed_children"),
    Feature("signals", 10, "signals", python=signal, http=post_signals),
    Feature(
        "stream",
        500,
        "tokens",
        python=stream,
        http=get_events,
        cli='tasks submit tokens --user {0.user} --args {{"size":{0.size}}} --follow',
    ),
    Feature(
        "questions",
        30,
        "questions",
        ask,
        only_reads=True,
        python=list_questions,
        http=get_questions,
        cli="tasks questions --user {0.user} --limit {0.size}",
    ),
    Feature("dead-list", 30, "tasks", fail_many, only_reads=True, python=list_dead, cli="queues dead --limit {0.size}"),
    Feature("dead-redrive", 15, "tasks", fail_many, python=redrive),
    Feature("dead-drop", 15, "tasks", fail_many, python=drop, cli="queues drop --all"),
    Feature("webhooks", 15, "deliveries", http=deliver_webhooks),
)
