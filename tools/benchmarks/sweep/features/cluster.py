"""Features of the whole cluster. Where data cannot be replaced, each size adds its own to that of the smaller ones."""

from __future__ import annotations

import asyncio
import json

from coordinator.client import Put, Write, records
from tools.benchmarks.sweep.feature import Case, Feature, collect, done
from tools.benchmarks.sweep.features.state import VALUE, write_keys
from tools.benchmarks.sweep.features.users import YEARLY


def new_users(case: Case) -> list[str]:
    return [f"{case.user}-{name}" for name in case.names()]


async def write_users(case: Case) -> None:
    results = await done(case.client.state.execute([Write(user, [Put("key", VALUE)]) for user in new_users(case)]))
    case.check(sum(not isinstance(result, Exception) for result in results))


async def list_users(case: Case) -> None:
    users = await collect(case.client.state.users())
    case.check(sum(user.startswith(f"{case.user}-") for user in users))


async def queue_tasks(case: Case) -> None:
    await case.client.tasks.submit_many({"name": "nothing", "user": user, "delay_s": 3600} for user in new_users(case))


async def spend(case: Case) -> None:
    async def call_model(user: str) -> None:
        decision = await case.client.quotas.reserve(user, 100)
        await case.client.quotas.settle(decision.reservation_id, 100)

    await asyncio.gather(*map(call_model, new_users(case)))


async def create_tokens(case: Case) -> None:
    for name in new_users(case):
        await done(case.client.tokens.create(name))


async def apply_jobs(case: Case) -> None:
    jobs = [records.CronJobSpec(id=name, schedule=YEARLY, command=["true"]) for name in case.names()]
    await done(case.client.cron.apply(jobs, prune=True))


async def remove_jobs_and_write_file(case: Case) -> None:
    await case.client.cron.apply([], prune=True)
    jobs = [{"id": name, "schedule": YEARLY, "command": ["true"]} for name in case.names()]
    await asyncio.to_thread(case.file.write_text, json.dumps({"jobs": jobs}))  # JSON is also YAML.


async def list_jobs(case: Case) -> None:
    page = await done(case.client.cron.list())
    case.check(len(page.jobs))


FEATURES = (
    Feature("backup", 1000, "keys", write_keys, only_reads=True, cli="backup create {0.file}"),
    Feature("users-list", 300, "users", write_users, only_reads=True, python=list_users, cli="state users"),
    Feature("state-execute", 200, "users", python=write_users),
    Feature(
        "queues-list",
        100,
        "users",
        queue_tasks,
        only_reads=True,
        python=lambda case: done(case.client.queues.list()),
        cli="queues list",
    ),
    Feature("quota-spend", 100, "users", python=spend, is_async_only=True),
    Feature(
        "usage",
        100,
        "users",
        spend,
        only_reads=True,
        python=lambda case: done(case.client.quotas.history("user")),
        cli="quota usage --by user",
    ),
    Feature(
        "tokens-list",
        30,
        "tokens",
        create_tokens,
        only_reads=True,
        python=lambda case: done(case.client.tokens.list()),
        cli="tokens list",
    ),
    Feature("tokens-create", 10, "tokens", python=create_tokens),
    Feature("cron-list", 50, "jobs", apply_jobs, only_reads=True, python=list_jobs, cli="cron list"),
    Feature("cron-apply", 50, "jobs", remove_jobs_and_write_file, python=apply_jobs, cli="cron apply {0.file}"),
)
