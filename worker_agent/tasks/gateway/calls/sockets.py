"""Carry calls between ConversationRelay's WebSockets and threads.

A connection has no state that another gateway would need. So after any fault it just closes: Twilio then asks the
channel what to do next, and connects again.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import NamedTuple, assert_never

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.apps.threads.calls import ThreadCalls
from coordinator.apps.threads.model import PHONE_THREAD, channel_task
from coordinator.common.model.errors import CoordinatorError, Forbidden
from coordinator.common.runtime.http.listener import accept_websocket
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.router import TaskRouter, task_result
from coordinator.fleet.tasks.waits import new_answer
from worker_agent.common.protocol.webhooks import AdmittedCall
from worker_agent.tasks.gateway.calls.dialogue import Action, Answer, Change, Dialogue, Post, ReportHeard, Speak, Stop

SETUP_TIMEOUT_S = 10.0
PING_INTERVAL_S = 20.0
"""The interval between WebSocket pings.

Proxies close a connection that has been idle for 60 s, and a caller may be silent for longer.
"""
MESSAGE_BYTES_MAX = 64 << 10
FINISH_TIMEOUT_S = 5.0
"""How long a caller's last words may take to be stored once the connection has ended."""

Admit = Callable[[bytes], Awaitable[AdmittedCall]]
_log = logging.getLogger(__name__)


class _Message(msgspec.Struct, rename="camel"):
    """The fields that are used of any message from Twilio."""

    type: str
    voice_prompt: str | None = None
    last: bool = True
    utterance_until_interrupt: str | None = None
    digit: str = ""
    description: str = ""


class _Posted(NamedTuple):
    """A stored message of the caller."""

    position: int
    text: str


class CallSockets:
    """The calls of one gateway. `router` may act for any user."""

    def __init__(self, router: TaskRouter) -> None:
        self._router = router
        self._is_stopping = asyncio.Event()

    def hand_over(self) -> None:
        """Close all connections, so that their calls continue at other gateways. A call can outlast any grace time."""
        self._is_stopping.set()

    async def serve(self, request: web.Request, admit: Admit) -> web.StreamResponse:
        """Accept a verified WebSocket handshake, and serve its phone call until the connection ends.

        `admit` takes Twilio's setup message, and identifies the call's user.
        """
        websocket = web.WebSocketResponse(heartbeat=PING_INTERVAL_S, max_msg_size=MESSAGE_BYTES_MAX, compress=False)
        await accept_websocket(request, websocket)
        code = WSCloseCode.GOING_AWAY
        try:
            async with asyncio.timeout(SETUP_TIMEOUT_S):  # Each ping would restart the time limit of `receive`.
                setup = await websocket.receive()
            if setup.type is WSMsgType.TEXT:
                call = await admit(setup.data.encode())
                await _Connection(websocket, ThreadCalls(self._router, call.user), call).run(self._is_stopping)
        except (Forbidden, TimeoutError, msgspec.DecodeError) as error:
            _log.warning("refused a call: %s", str(error) or "no setup message")
            code = WSCloseCode.POLICY_VIOLATION
        except CoordinatorError as error:
            _log.warning("closed the connection of a call: %s", error)
            code = WSCloseCode.INTERNAL_ERROR
        except ConnectionError:
            pass
        await websocket.close(code=code)
        return websocket


class _Connection:
    """Runs one `Dialogue`. Speech and changes have a queue each, so that a slow write delays no word."""

    def __init__(self, websocket: web.WebSocketResponse, threads: ThreadCalls, call: AdmittedCall) -> None:
        self._websocket = websocket
        self._threads = threads
        self._call = call
        self._id = secrets.token_hex(8)
        self._dialogue = Dialogue(self._id)
        self._now_s = asyncio.get_running_loop().time
        self._speech: asyncio.Queue[Speak] = asyncio.Queue()
        self._changes: asyncio.Queue[Change] = asyncio.Queue()
        self._timer: asyncio.TimerHandle | None = None
        self._last_posted: _Posted | None = None

    async def run(self, is_stopping: asyncio.Event) -> None:
        """Return once the socket has closed or the gateway stops. Turns go on: "send it, goodbye" must send it."""
        await self._check_ticket()
        self._do(self._dialogue.on_connect(self._call.greeting))
        listening = asyncio.create_task(self._listen())
        parts = (self._follow(), self._speak(), self._make_changes(), is_stopping.wait())
        tasks = [listening, *(asyncio.ensure_future(each) for each in parts)]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            done.pop().result()
        finally:
            listening.cancel()  # A caller who has been refused must add nothing more.
            try:
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._changes.join(), FINISH_TIMEOUT_S)
            finally:
                for task in tasks:
                    task.cancel()
                if self._timer:
                    self._timer.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _check_ticket(self) -> None:
        """Raise Forbidden if another socket has used the call's ticket, or if it is no longer valid."""
        submission = TaskSubmission(
            name=channel_task(PHONE_THREAD, "admit"),
            arguments=to_json({"ticket_ms": self._call.ticket_ms, "socket_id": self._id}),
            user=self._call.user,
            deadline_s=SETUP_TIMEOUT_S,
        )
        accepted = await self._threads.router.submit(submission)
        task = await self._threads.router.wait(accepted.id)
        if task_result(task) != "true":
            raise Forbidden("its ticket has been used or replaced, or its number has been unlinked")

    def _do(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, Speak):
                self._speech.put_nowait(action)
            else:
                self._changes.put_nowait(action)
        self._set_timer()

    def _set_timer(self) -> None:
        # Every token postpones the time. An early timer does no harm, so it is replaced only by an earlier one.
        wake_at_s = self._dialogue.wake_at_s
        if wake_at_s is not None and (self._timer is None or wake_at_s < self._timer.when()):
            if self._timer:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_at(wake_at_s, self._wake)

    def _wake(self) -> None:
        self._timer = None
        self._do(self._dialogue.on_advance(self._now_s()))

    async def _listen(self) -> None:
        async for frame in self._websocket:
            if frame.type is not WSMsgType.TEXT:
                return
            message = msgspec.json.decode(frame.data, type=_Message)
            if message.type == "prompt" and message.last:
                self._do(self._dialogue.on_prompt(self._now_s(), message.voice_prompt or ""))
            elif message.type == "interrupt":
                self._dialogue.on_interrupt(self._now_s(), message.utterance_until_interrupt or "")
                self._set_timer()
            elif message.type == "dtmf":
                self._do(self._dialogue.on_key(self._now_s(), message.digit))
            elif message.type == "error":  # After the colon, Twilio may quote what was to be said.
                _log.warning("Twilio reports an error in a call: %.200s", message.description.partition(":")[0])

    async def _follow(self) -> None:
        async with aclosing(self._threads.follow(PHONE_THREAD, self._call.after)) as updates:
            async for update in updates:
                # Unlinking adds a message outside of any turn.
                if any(each.type == "assistant" and each.turn_position == each.position for each in update.events):
                    await self._check_ticket()
                self._do(self._dialogue.on_events(self._now_s(), update.events))

    async def _speak(self) -> None:
        while True:
            speak = await self._speech.get()
            await self._websocket.send_json({"type": "text", "token": speak.text, "last": speak.is_last})

    async def _make_changes(self) -> None:
        while True:
            change = await self._changes.get()
            try:
                await self._make(change)
            except CoordinatorError as error:
                _log.warning("a call could not change its thread: %s", error)
                if isinstance(change, Post):
                    self._do(self._dialogue.on_refusal(change.message_id))
                elif isinstance(change, Answer):
                    self._do(self._dialogue.on_refusal(change.approval.id))
            finally:
                self._changes.task_done()

    async def _make(self, change: Change) -> None:
        threads = self._threads
        match change:
            case Post():
                await self._post(change)
            case Stop(turn):
                await threads.router.cancel(turn)
            case ReportHeard(position, text):
                await threads.report_heard(PHONE_THREAD, position, text)
            case Answer(approval, is_yes):
                await threads.router.signal(approval.turn, new_answer(approval.signal, is_yes, approval.id))
            case _:
                assert_never(change)

    async def _post(self, post: Post) -> None:
        text = post.text
        previous = self._last_posted
        # No model reads a turn that is stopped before its guard has answered. So its words are checked with the rest.
        if post.is_continuation and previous and await self._lacks_verdict(previous.position):
            text = f"{previous.text} {text}"
        options = TaskSubmission(priority=TASK_PRIORITY_P0)
        outcome = await self._threads.post(
            self._call.task, PHONE_THREAD, text, message_id=post.message_id, options=options
        )
        self._last_posted = _Posted(outcome.thread_position, text)

    async def _lacks_verdict(self, position: int) -> bool:
        """Return whether the task has a guard, which has neither passed nor refused the caller's latest message."""
        try:
            page = await self._threads.read(PHONE_THREAD, after=position)
        except CoordinatorError:  # The new words must still be posted.
            return False
        for event in page.events:
            if event.type == "refusal" and event.turn_position == position:
                return event.is_automatic
        return any(each.position == position and each.is_unchecked for each in page.thread.turns)
