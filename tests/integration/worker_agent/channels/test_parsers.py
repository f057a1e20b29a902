"""Mail and documents are parsed in limited processes, where users take turns."""

import asyncio
import threading
from unittest.mock import Mock

import pytest

from tests.support.waiting import WAIT_S
from worker_agent import App, Context
from worker_agent.channels.mail_signature import claimed_sender
from worker_agent.channels.mail_text import divide_text
from worker_agent.channels.mailbox import REST_LEFT_OUT, Mail
from worker_agent.runtime.llm import documents
from worker_agent.runtime.parsing import process
from worker_agent.runtime.parsing.process import Output
from worker_agent.sdk.internals import Internals
from worker_agent.testing import AppTester

HTML = b"Content-Type: text/html\r\n\r\n"
NESTED = b"".join(b"Content-Type: multipart/mixed; boundary=%d\r\n\r\n--%d\r\n" % (n, n) for n in range(900))


@pytest.mark.parametrize(
    "rest",
    [
        pytest.param(NESTED + b"\r\n" * 75_000, id="nested parts"),
        pytest.param(HTML + b"<ol>" + b"<li>a</li>" * 200_000, id="endless HTML", marks=pytest.mark.full),
    ],
)
def test_a_costly_mail_keeps_its_headers(rest: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its text says that something is missing."""
    monkeypatch.setattr(process, "CPU_S_MAX", 2)
    assert Mail.parse(b"Subject: Hello\r\n" + rest) == Mail(subject="Hello", text=REST_LEFT_OUT)


def test_the_html_of_a_long_conversation_is_read() -> None:
    """Each reply adds a level."""
    assert Mail.parse(HTML + b"<div>" * 600 + "Grüße".encode()).text == "Grüße"


@pytest.mark.full
@pytest.mark.parametrize(
    "raw",
    [
        b"From: " + b"(" * 60_000 + b"\r\n\r\n",
        b'Content-Type: a/b; c="' + b";" * 1_000_000 + b"\r\n\r\n",
        b"Content-Type: message/rfc822\r\n\r\n" * 5_000,
        b"Content-Type: text/html\r\n\r\n" + b"<style <br <blockquote " * 40_000,
        b"\r\n" + b"@" * 1_000_000,
        b"Subject: =?utf-7?q?+2AA-?=\r\nContent-Type: text/plain; charset=utf-7\r\n\r\n+2AA-",
    ],
    ids=range(6),
)
def test_hostile_mail_is_parsed_to_valid_text(raw: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Deep nesting and long runs neither raise nor hang."""
    monkeypatch.setattr(process, "CPU_S_MAX", 1)
    assert not claimed_sender(raw)
    "".join(divide_text(Mail.parse(raw))).encode()


async def test_the_documents_of_one_user_hold_up_nobody_else(monkeypatch: pytest.MonkeyPatch) -> None:
    """Eve's are parsed one at a time, and those that she no longer waits for are dropped."""
    release = threading.Event()
    has_begun = threading.Event()
    started: list[bytes] = []

    def extract(program: str, document: bytes, arguments: list[str]) -> Output:
        started.append(document)
        if document.startswith(b"eve"):
            has_begun.set()
            release.wait(WAIT_S)
        return Output(document, has_succeeded=True)

    monkeypatch.setattr(documents, "run_program", extract)
    app = App()

    @app.task
    async def read(ctx: Context, name: str) -> str:
        return await Internals(ctx).resources.get(documents.DocumentTexts).text_of(name.encode())

    async with AppTester(app) as tester:
        texts = documents.DocumentTexts(Mock())
        waiting = [asyncio.create_task(texts.text_of(b"eve %d" % number, user="eve")) for number in range(40)]
        await asyncio.to_thread(has_begun.wait, WAIT_S)
        assert await tester.run(read, {"name": "lease"}, user="ann") == "lease"
        for each in waiting:
            each.cancel()
        await asyncio.wait(waiting)
        release.set()
        assert await tester.run(read, {"name": "last"}, user="eve") == "last"
    assert started[1:] == [b"lease", b"last"]
