"""A user as a whole, and a user's schedules and secrets."""

from __future__ import annotations

from tools.benchmarks.sweep.feature import Case, Feature, done
from tools.benchmarks.sweep.features.state import write_keys

YEARLY = "0 8 1 1 *"


async def export(case: Case) -> None:
    await done(case.client.users.export(case.user, case.file))


async def write_and_export(case: Case) -> None:
    await write_keys(case)
    await export(case)


async def create_schedules(case: Case) -> None:
    for name in case.names():
        await done(case.client.schedules.create(name, "nothing", user=case.user, cron=YEARLY))


async def put_schedules(case: Case) -> None:
    for name in case.names():
        await case.request("PUT", f"schedules/{name}", {}, user=case.user, task="nothing", cron=YEARLY)


async def list_schedules(case: Case) -> None:
    case.check(len(await done(case.client.schedules.list(user=case.user))))


async def get_schedules(case: Case) -> None:
    page = await case.request("GET", "schedules", user=case.user)
    case.check(len(page["schedules"]))


async def set_secrets(case: Case) -> None:
    for name in case.names():
        await done(case.client.secrets.set(name, "password", user=case.user))


async def put_secrets(case: Case) -> None:
    for name in case.names():
        await case.request("PUT", f"secrets/{name}", "password", user=case.user)


async def list_secrets(case: Case) -> None:
    case.check(len(await done(case.client.secrets.list(user=case.user))))


async def get_secrets(case: Case) -> None:
    page = await case.request("GET", "secrets", user=case.user)
    case.check(len(page["secrets"]))


FEATURES = (
    Feature(
        "users-show",
        1000,
        "keys",
        write_keys,
        only_reads=True,
        python=lambda case: done(case.client.users.show(case.user)),
        cli="users show {0.user}",
    ),
    Feature(
        "users-export", 1000, "keys", write_keys, only_reads=True, python=export, cli="users export {0.user} {0.file}"
    ),
    Feature(
        "users-import",
        1000,
        "keys",
        write_and_export,
        python=lambda case: done(case.client.users.import_(f"{case.user}-copy", case.file)),
        cli="users import {0.user}-copy {0.file}",
    ),
    Feature(
        "users-erase",
        1000,
        "keys",
        write_keys,
        python=lambda case: done(case.client.users.erase(case.user)),
        cli="users erase {0.user}",
    ),
    Feature("schedules-create", 10, "schedules", python=create_schedules, http=put_schedules),
    Feature(
        "schedules-list",
        10,
        "schedules",
        create_schedules,
        only_reads=True,
        python=list_schedules,
        http=get_schedules,
        cli="schedules list --user {0.user}",
    ),
    Feature("secrets-set", 10, "secrets", python=set_secrets, http=put_secrets),
    Feature(
        "secrets-list",
        10,
        "secrets",
        set_secrets,
        only_reads=True,
        python=list_secrets,
        http=get_secrets,
        cli="secrets list {0.user}",
    ),
)
