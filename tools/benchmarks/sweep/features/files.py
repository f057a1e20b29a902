"""Blobs and workspaces."""

from __future__ import annotations

import asyncio
import os

from tools.benchmarks.sweep.feature import Case, Feature, done, running


async def put_and_get(case: Case) -> None:
    await done(case.client.blobs.put(case.user, "file", os.urandom(1000 * case.size)))
    case.check(len(await done(case.client.blobs.get(case.user, "file"))) // 1000)


async def put_and_get_http(case: Case) -> None:
    await case.request("PUT", "blobs/file", os.urandom(1000 * case.size), user=case.user)
    case.check(len(await case.request("GET", "blobs/file", user=case.user)) // 1000)


async def write_file(case: Case) -> None:
    await asyncio.to_thread(case.file.write_bytes, os.urandom(1000 * case.size))


async def put_many(case: Case) -> None:
    for name in case.names():
        await case.client.blobs.put(case.user, name, name.encode())


async def list_blobs(case: Case) -> None:
    case.check(len(await done(case.client.blobs.list(case.user))))


async def get_blobs(case: Case) -> None:
    page = await case.request("GET", "blobs", user=case.user)
    case.check(len(page["blobs"]))


FEATURES = (
    Feature("blobs-transfer", 2000, "kB", python=put_and_get, http=put_and_get_http, handler="blob"),
    Feature("blobs-transfer", 2000, "kB", write_file, cli="blobs put {0.user} file {0.file}"),
    Feature(
        "blobs-list",
        30,
        "blobs",
        put_many,
        only_reads=True,
        python=list_blobs,
        http=get_blobs,
        cli="blobs list {0.user}",
        handler="list_blobs",
    ),
    Feature("workspace-save", 500, "files", handler="write_files"),
    Feature("workspace-steps", 500, "files", running("write_files"), only_reads=True, handler="workspace_steps"),
)
