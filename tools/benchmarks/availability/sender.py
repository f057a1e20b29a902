"""Send a request as each kind of caller does. None of the HTTP callers ever repeats a POST."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from http import HTTPStatus

import aiohttp

from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError
from tools.benchmarks.availability.load import Request
from tools.benchmarks.availability.reply import BadAnswer, Reply, check_task
from tools.benchmarks.availability.report import Outcome

PATIENCE_S = 30
"""A caller waits beyond the limit for a good answer, so that the results show how late it was."""
SILENCE_S = 4.0
"""An open stream sends something every 2 s. After this long without anything, its caller resumes it."""
RESUME_PAUSE_S = 0.25


class Sender:
    """The connections of all callers."""

    def __init__(self, client: AsyncClusterClient, http: aiohttp.ClientSession, addresses: Mapping[str, str]) -> None:
        """`http` must send the token. `addresses` has each proxy's, by its name."""
        self._client = client
        self._http = http
        self._addresses = addresses

    async def send(self, request: Request, *, start_s: float) -> Outcome:
        """Send a request now. Its time counts from when it was due, so a stalled sender hides no delay."""
        due_s = start_s + request.due_s
        error = ""
        try:
            async with asyncio.timeout(due_s + PATIENCE_S - time.monotonic()):
                await self.ask(request)
        except BadAnswer as failure:
            error = str(failure)
        except (CoordinatorError, aiohttp.ClientError) as failure:
            error = type(failure).__name__
        except TimeoutError:
            error = "no answer"
        return Outcome(request=request, elapsed_s=time.monotonic() - due_s, error=error)

    async def ask(self, request: Request) -> None:
        """Wait for a request's whole answer. Raises BadAnswer, CoordinatorError or aiohttp.ClientError."""
        caller = request.caller
        if caller.proxy is None:
            await self._call(request)
            return
        tasks_url = f"http://{self._addresses[caller.proxy]}/v1/tasks"
        if caller.is_stream:
            await self._stream(request, tasks_url)
        else:
            await self._post(request, tasks_url)

    async def _call(self, request: Request) -> None:
        task = await self._client.tasks.submit("turn", {"request": request.id}, user=request.user)
        if await task.result() != request.id:
            raise BadAnswer("wrong result")

    async def _post(self, request: Request, tasks_url: str) -> None:
        query = {"user": request.user, "wait_s": str(PATIENCE_S)}
        async with self._http.post(f"{tasks_url}/turn", params=query, json={"request": request.id}) as response:
            await _check_status(response)
            check_task(await response.json(), request.id)

    async def _stream(self, request: Request, tasks_url: str) -> None:
        reply = Reply(request.id)
        async with self._http.post(
            f"{tasks_url}/talk",
            params={"user": request.user},
            json={"request": request.id},
            headers={"Accept": "text/event-stream"},
        ) as response:
            await _check_status(response)
            await _read_events(response, reply)
        if not reply.task_id:
            raise BadAnswer("cut before it was accepted")
        while not reply.is_whole:
            await asyncio.sleep(RESUME_PAUSE_S)
            with suppress(aiohttp.ClientError, TimeoutError):
                await self._resume(reply, tasks_url)

    async def _resume(self, reply: Reply, tasks_url: str) -> None:
        headers = {"Last-Event-ID": reply.last_event_id} if reply.last_event_id else {}
        async with asyncio.timeout(SILENCE_S):
            response = await self._http.get(f"{tasks_url}/{reply.task_id}/events", headers=headers)
        async with response:
            if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                return  # The next attempt may reach another gateway.
            await _check_status(response)
            await _read_events(response, reply)


async def _check_status(response: aiohttp.ClientResponse) -> None:
    if response.status == HTTPStatus.OK:
        return
    # A gateway's error has a code, and a proxy's own has none.
    body = await response.json() if response.content_type == "application/json" else {}
    raise BadAnswer(f"status {response.status} {body.get('code', '')}".strip())


async def _read_events(response: aiohttp.ClientResponse, reply: Reply) -> None:
    """Read until the stream ends, breaks or falls silent."""
    unread = b""
    with suppress(aiohttp.ClientError, TimeoutError):
        while chunk := await asyncio.wait_for(response.content.readany(), SILENCE_S):
            *events, unread = (unread + chunk).split(b"\n\n")
            for event in events:
                reply.add(event.decode())
