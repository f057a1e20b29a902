"""Conversations."""

from __future__ import annotations

import base64
import os

from coordinator.client import File
from tools.benchmarks.sweep.app import SENTENCE, THREAD
from tools.benchmarks.sweep.feature import Case, Feature, done, result_of, running

ABSENT_WORD = "zebra"
"""A search for it reads every message."""

say = running("say")


async def post(case: Case, text: str, *files: File) -> None:
    threads = case.client.threads
    await result_of(await done(threads.post("chat", text, user=case.user, thread=THREAD, attachments=files)))


async def post_http(case: Case, text: str, *files: File) -> None:
    attachments = [{"data": base64.b64encode(_bytes(file)).decode(), "media_type": file.media_type} for file in files]
    body = {"task": "chat", "text": text, "attachments": attachments}
    posted = await case.request("POST", f"threads/{THREAD}/messages", body, user=case.user)
    await result_of(case.client.tasks.handle(posted["turn"]))


def _bytes(file: File) -> bytes:
    assert isinstance(file.content, bytes)
    return file.content


async def converse(case: Case) -> None:
    for _ in range(case.size):
        await post(case, SENTENCE)


async def converse_http(case: Case) -> None:
    for _ in range(case.size):
        await post_http(case, SENTENCE)


def long_message(case: Case) -> str:
    return SENTENCE * (1000 * case.size // len(SENTENCE))


def attachment(case: Case) -> File:
    return File(os.urandom(1000 * case.size), "application/octet-stream")


async def read(case: Case) -> None:
    page = await done(case.client.threads.read(THREAD, user=case.user, limit=case.size))
    case.check(len(page.events))


async def read_http(case: Case) -> None:
    page = await case.request("GET", f"threads/{THREAD}", user=case.user, limit=case.size)
    case.check(len(page["events"]))


async def follow(case: Case) -> None:
    events = case.client.threads.follow(THREAD, user=case.user)
    is_async = hasattr(events, "aclose")
    for _ in range(case.size):
        await done(anext(events) if is_async else next(events))
    await done(events.aclose() if is_async else events.close())


async def search(case: Case) -> None:
    start = ""
    while start := (await done(case.client.threads.search(ABSENT_WORD, user=case.user, start=start))).next:
        pass


async def search_http(case: Case) -> None:
    start = ""
    while start := (await case.request("GET", "threads/-/search", user=case.user, q=ABSENT_WORD, start=start))["next"]:
        pass


async def list_threads(case: Case) -> None:
    page = await done(case.client.threads.list(user=case.user, limit=case.size))
    case.check(len(page.threads))


async def list_threads_http(case: Case) -> None:
    page = await case.request("GET", "threads", user=case.user, limit=case.size)
    case.check(len(page["threads"]))


FEATURES = (
    Feature("threads-turns", 8, "turns", python=converse, http=converse_http),
    Feature(
        "threads-message",
        100,
        "kB",
        python=lambda case: post(case, long_message(case)),
        http=lambda case: post_http(case, long_message(case)),
    ),
    Feature(
        "threads-attachment",
        500,
        "kB",
        python=lambda case: post(case, SENTENCE, attachment(case)),
        http=lambda case: post_http(case, SENTENCE, attachment(case)),
    ),
    Feature("threads-say", 30, "messages", handler="say"),
    Feature(
        "threads-read",
        100,
        "messages",
        say,
        only_reads=True,
        python=read,
        http=read_http,
        cli=f"threads show {THREAD} --user {{0.user}} --limit {{0.size}}",
        handler="read_thread",
    ),
    Feature("threads-history", 100, "messages", say, only_reads=True, handler="history"),
    Feature("threads-follow", 100, "messages", say, only_reads=True, python=follow),
    Feature(
        "threads-search",
        100,
        "messages",
        say,
        only_reads=True,
        python=search,
        http=search_http,
        cli=f"threads search {ABSENT_WORD} --user {{0.user}}",
    ),
    Feature("threads-export", 100, "messages", say, only_reads=True, cli="users export {0.user} {0.file}"),
    Feature(
        "threads-list",
        20,
        "threads",
        running("open_threads"),
        only_reads=True,
        python=list_threads,
        http=list_threads_http,
        cli="threads list --user {0.user}",
    ),
    Feature("threads-delete", 10, "turns", converse, cli=f"threads delete {THREAD} --user {{0.user}}"),
)
