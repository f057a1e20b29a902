"""A handler sees the same exception of a step in its first attempt and in a replay."""

from __future__ import annotations

import gzip
import io
import subprocess
import threading
import traceback
import urllib.error
from collections.abc import Callable
from decimal import Decimal
from http import HTTPStatus
from http.client import parse_headers
from typing import Any

import aiohttp
import httpx
import pytest
import requests
from multidict import CIMultiDict, CIMultiDictProxy
from yarl import URL

from tests.unit.worker_agent.sdk.test_replay import run, serve
from worker_agent import Context, Outage, Step
from worker_agent.runtime.llm.outages import find_outage
from worker_agent.runtime.replay.entries.failures import copy_failure, store_failure

ADDRESS = "https://shop.test/s3cret/orders?key=s3cret"
SENT = {"X-Shop-Token": "s3cret"}
RECEIVED = {"Retry-After": "7", "Set-Cookie": "s3cret", "Content-Encoding": "gzip"}


class Declined(Exception):
    def __init__(self) -> None:
        super().__init__("declined", Decimal("1.5"))
        self.status = HTTPStatus.NOT_FOUND
        self.lock = threading.Lock()
        self.itself = self


def httpx_error(body: bytes = b'"gone"') -> Exception:
    request = httpx.Request("GET", ADDRESS, headers=SENT)
    response = httpx.Response(404, headers=RECEIVED, content=gzip.compress(body), request=request)
    return httpx.HTTPStatusError("not found", request=request, response=response)


def requests_error() -> Exception:
    response = requests.Response()
    response.status_code = 404
    response.headers.update(RECEIVED)
    response.raw = io.BytesIO(b'"gone"')
    response.request = requests.Request("GET", ADDRESS, headers=SENT).prepare()
    return requests.HTTPError(response.text, response=response)


def aiohttp_error() -> Exception:
    url = URL("https://shop.test/orders")
    request = aiohttp.RequestInfo(url, "GET", CIMultiDictProxy(CIMultiDict(SENT)), url)
    return aiohttp.ClientResponseError(request, (), status=404, headers=CIMultiDictProxy(CIMultiDict(RECEIVED)))


def urllib_error() -> Exception:
    headers = parse_headers(io.BytesIO(b"Retry-After: 7\r\n\r\n"))
    with urllib.error.HTTPError("https://shop.test", 404, "gone", headers, io.BytesIO()) as error:
        return error


def read_response(error: Any) -> object:
    response = error.response
    return error.request.method, response.status_code, response.json(), response.headers["retry-after"]


@pytest.mark.parametrize(
    ("error", "read", "expected"),
    [
        (httpx_error(), read_response, ("GET", 404, "gone", "7")),
        (httpx_error(b"x" * 1_000_000), lambda error: len(error.response.text), 16_384),
        (requests_error(), read_response, ("GET", 404, "gone", "7")),
        (aiohttp_error(), lambda error: (error.status, error.headers["retry-after"]), (404, "7")),
        (urllib_error(), lambda error: (error.code, error.headers["retry-after"]), (404, "7")),
        (urllib.error.URLError(ConnectionRefusedError(111, "refused")), lambda error: error.reason.errno, 111),
        (subprocess.CalledProcessError(1, ["ls"], stderr=b"no" * 9_000), lambda error: error.stderr[:2], b"no"),
        (UnicodeDecodeError("ascii", b"a\xff", 1, 2, "bad"), lambda error: error.object[error.start], 255),
        (Declined(), lambda error: (error.args[1], error.status.name), (Decimal("1.5"), "NOT_FOUND")),
        (Declined(), lambda error: hasattr(error, "lock"), False),
    ],
)
async def test_each_attempt_reads_the_same(error: Exception, read: Callable[[Any], object], expected: object) -> None:
    """The journal gets no secret of the request."""
    seen = []

    async def fail() -> None:
        raise error

    async def handler(ctx: Context) -> None:
        with pytest.raises(type(error)) as caught:
            await ctx.step(Step("fetch", inputs=[]), fail)
        assert traceback.format_exception(caught.value)
        seen.append(read(caught.value))
        await ctx.sleep(60)

    await run(serve(handler))
    assert seen == [expected] * 3  # The tester replays it after the wait, and at its end.
    assert "s3cret" not in store_failure(error)


def test_an_outage_is_recognized_behind_a_copy_and_its_members() -> None:
    error = RuntimeError("the tool failed")
    error.__cause__ = Outage("the shop is down")
    copy = copy_failure(ExceptionGroup("tools", [error]))
    assert isinstance(copy, ExceptionGroup)
    assert find_outage(copy) is find_outage(copy.exceptions[0]) is error.__cause__


@pytest.mark.parametrize("has_cause", [False, True])
async def test_a_traceback_shows_the_exception_once_and_with_its_cause(has_cause: bool) -> None:
    tracebacks = []
    error = ValueError("no such order")

    async def fetch() -> None:
        raise error from (KeyError(17) if has_cause else None)

    async def handler(ctx: Context) -> None:
        with pytest.raises(ValueError, match="order") as caught:
            await ctx.step(Step("fetch", inputs=[]), fetch)
        tracebacks.append("".join(traceback.format_exception(caught.value)))

    await run(serve(handler))
    first = tracebacks[0]
    assert first.count("ValueError: no such order") == 1
    assert "in handler" in first
    assert "in fetch" in first
    assert ("KeyError: 17" in first) == has_cause
