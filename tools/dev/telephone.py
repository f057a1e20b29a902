"""A stand-in for Twilio's voice service with scripted callers, for the tests and the benchmark.

It follows Twilio's documentation, signs with Twilio's library, and raises `Refusal` for what Twilio would refuse.
"""

from __future__ import annotations

import asyncio
import base64
import json
import math
import queue
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, urldefrag, urlencode
from uuid import uuid4
from xml.etree import ElementTree

import aiohttp
from twilio.request_validator import RequestValidator

from tools.dev.stand_in import QuietHandler, StandInServer

PUBLIC_URL = "https://agent.example.com"
ACCOUNT_SID = "AC" + "0" * 32
AUTH_TOKEN = "twilio-secret-0123456789"
NUMBER = "+15550000000"
HUNG_UP = "(hung up)"
"""What a caller hears once the call is over."""
BUSY = "(busy)"

_URL_CHARS_MAX = 4_000
_PARAMETER_CHARS_MAX = 500
_INPUTS = ("none", "dtmf", "speech", "any")
_RELAY_ATTRIBUTES = {
    "dtmfDetection",
    "hints",
    "ignoreBackchannel",
    "language",
    "ttsProvider",
    "url",
    "voice",
    "welcomeGreeting",
}
_TEXT_FIELDS = {"type": str, "token": str, "last": bool, "lang": str, "interruptible": bool, "preemptible": bool}

Post = Callable[[str, bytes, dict[str, str]], Awaitable[tuple[int, str]]]
"""Sends a body and headers to a path, and returns the status and the text. Raises aiohttp.ClientError."""


class Refusal(AssertionError):
    """Twilio would have reported an error."""


class Placed(NamedTuple):
    """A call that the app has asked for."""

    url: str
    status_callback: str


@dataclass
class Connected:
    """A call that has been picked up, and is therefore billed."""

    number: str
    started_s: float
    ended_s: float | None = None
    last_words: str = ""
    """What the app has said, if it has ended the call through the REST API."""


class Exchange(StandInServer):
    """The REST API that places, shows and ends calls. It runs in a thread, inside `with`."""

    def __init__(self) -> None:
        self.barred: set[str] = set()
        """The numbers that the account may not call."""
        self._placed: dict[str, queue.Queue[Placed]] = {}
        self.calls: dict[str, Connected] = {}
        """By id."""
        self.now_s: Callable[[], float] = time.monotonic
        exchange = self

        class Handler(QuietHandler):
            def do_POST(self) -> None:
                fields = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
                status, answer = exchange._serve(self.path, fields, self.headers.get("Authorization", ""))
                self.send_response(status)
                self.end_headers()
                self.wfile.write(json.dumps(answer).encode())

            do_GET = do_POST

        super().__init__(Handler)

    def ringing(self, number: str) -> queue.Queue[Placed]:
        """Return the calls to a number that have not been picked up."""
        return self._placed.setdefault(number, queue.Queue())

    def billed_minutes(self, number: str) -> int:
        """Return how many minutes the calls with a number have begun."""
        calls = [each for each in self.calls.values() if each.number == number]
        return sum(1 + math.floor(((each.ended_s or self.now_s()) - each.started_s) / 60) for each in calls)

    def end(self, call_id: str) -> None:
        """Stop billing a call."""
        call = self.calls.get(call_id)
        if call and call.ended_s is None:
            call.ended_s = self.now_s()

    def _serve_call(self, call_id: str, fields: dict[str, str]) -> tuple[int, dict[str, object]]:
        call = self.calls[call_id]
        if "Twiml" in fields:
            if call.ended_s is not None:
                return 400, {"code": 21220}
            response = ElementTree.fromstring(fields["Twiml"])
            call.last_words = response.findtext("Say", "")
            if response.find("Hangup") is not None:
                self.end(call_id)
        return 200, {"sid": call_id, "status": "in-progress" if call.ended_s is None else "completed"}

    def _serve(self, path: str, fields: dict[str, str], authorization: str) -> tuple[int, dict[str, object]]:
        if authorization != "Basic " + base64.b64encode(f"{ACCOUNT_SID}:{AUTH_TOKEN}".encode()).decode():
            return 401, {"code": 20003}
        call_id = path.removeprefix(f"/2010-04-01/Accounts/{ACCOUNT_SID}/Calls/").removesuffix(".json")
        if call_id in self.calls:
            return self._serve_call(call_id, fields)
        if path != f"/2010-04-01/Accounts/{ACCOUNT_SID}/Calls.json":
            return 404, {"code": 20404}
        if fields.get("From") != NUMBER:
            return 400, {"code": 21210}
        if not re.fullmatch(r"\+[0-9]{7,15}", fields.get("To", "")) or fields["To"] in self.barred:
            return 400, {"code": 21215}
        if not fields.get("Url", "").startswith("http") or len(fields["Url"]) > _URL_CHARS_MAX:
            return 400, {"code": 21205}
        self.ringing(fields["To"]).put(Placed(fields["Url"], fields.get("StatusCallback", "")))
        return 201, {"sid": f"CA{uuid4().hex}", "status": "queued"}


class Network:
    """Takes the requests for PUBLIC_URL to `address`, which is that of a gateway or a proxy, and may change."""

    def __init__(self, http: aiohttp.ClientSession, address: str, *, scheme: str = "http") -> None:
        self.address = address
        self._scheme = scheme
        self._http = http

    async def post(self, path: str, body: bytes, headers: dict[str, str]) -> tuple[int, str]:
        """See `Post`."""
        async with self._http.post(f"{self._scheme}://{self.address}{path}", data=body, headers=headers) as response:
            return response.status, await response.text()

    async def connect(self, url: str, *, auth_token: str = AUTH_TOKEN) -> aiohttp.ClientWebSocketResponse:
        """Open a signed WebSocket."""
        headers = {"X-Twilio-Signature": RequestValidator(auth_token).compute_signature(url, {})}
        path = url.replace("wss:", "https:").removeprefix(PUBLIC_URL)
        return await self._http.ws_connect(f"{self._scheme}://{self.address}{path}", headers=headers)


class Caller:
    """A person with a phone, and Twilio's side of their calls. Without a `network`, a call stops at <Connect>."""

    def __init__(
        self, exchange: Exchange, number: str, post: Post, network: Network | None = None, *, timeout_s: float = 30
    ) -> None:
        self.number = number
        self.call_id = ""
        self.ticket: dict[str, str] = {}
        """The parameters of the latest <ConversationRelay>."""
        self.unfinished = ""
        """The tokens since the last one that was marked as last."""
        self.on_token: Callable[[str], None] = lambda _: None
        self._exchange = exchange
        self._post = post
        self._network = network
        self._timeout_s = timeout_s
        self._heard: asyncio.Queue[str | Exception] = asyncio.Queue()
        self._fields: dict[str, str] = {}
        self._status_callback = ""
        self._gather_action = ""
        self._connect_action = ""
        self._relay: ElementTree.Element | None = None
        self._socket: aiohttp.ClientWebSocketResponse | None = None
        self._session: asyncio.Task[None] | None = None

    # What the person does

    async def dial(self) -> str:
        """Call the app, and return the first thing that it says."""
        self._begin({"From": self.number, "To": NUMBER, "Direction": "inbound"})
        await self._fetch(f"{PUBLIC_URL}/channels/phone#rc=3&rp=all", CallStatus="ringing")
        return await self.hear()

    async def pick_up(self) -> str:
        """Wait until the phone rings, and return the first thing that the app says."""
        await self._fetch(await self._wait_for_ring())
        return await self.hear()

    async def let_ring(self) -> None:
        """Wait until the phone rings, and do not pick up."""
        await self._wait_for_ring()
        await self._report_end("no-answer")

    async def key(self, digits: str) -> None:
        """Key in digits. In a menu, the hash key follows."""
        if self._socket is None or self._relay is None:
            await self._fetch(self._gather_action, Digits=digits, FinishedOnKey="#")
        elif self._relay.get("dtmfDetection") == "true":
            for digit in digits:
                await self._socket.send_json({"type": "dtmf", "digit": digit})

    async def enter(self, digits: str) -> str:
        """Key in digits, and return what is said next."""
        await self.key(digits)
        return await self.hear()

    async def link(self, code: str, pin: str) -> None:
        """Key in a link code, hang up, and choose a PIN in the call back."""
        await self.dial()
        await self.enter(code)
        await self.pick_up()
        await self.enter(pin)
        await self.key(pin)

    async def say(self, text: str) -> None:
        """Finish an utterance."""
        assert self._socket is not None
        await self._socket.send_json({"type": "prompt", "voicePrompt": text, "lang": "en-US", "last": True})

    async def interrupt(self, heard: str) -> None:
        """Speak over what follows `heard`."""
        assert self._socket is not None
        self.unfinished = ""
        report = {"type": "interrupt", "utteranceUntilInterrupt": heard, "durationUntilInterruptMs": 460}
        await self._socket.send_json(report)

    async def hear(self) -> str:
        """Return the next whole utterance, or HUNG_UP. Raises Refusal."""
        heard = await asyncio.wait_for(self._heard.get(), self._timeout_s)
        if isinstance(heard, Exception):
            raise heard
        return heard

    @property
    def unheard_count(self) -> int:
        """How many utterances `hear` has not returned yet."""
        return self._heard.qsize()

    async def hang_up(self) -> None:
        """End the call."""
        if self._session:
            self._session.cancel()
            with suppress(asyncio.CancelledError):
                await self._session
            self._session = None
            await self._request(self._connect_action, CallStatus="completed", **_session_fields("completed"))
        await self._report_end("completed")

    async def lose_connection(self) -> None:
        """Report that the WebSocket has failed, as Twilio does, and follow the answer."""
        failure = {"ErrorCode": "64105", "ErrorMessage": "WebSocket Ended"}
        await self._fetch(self._connect_action, **_session_fields("failed"), **failure)

    # What Twilio does

    def _begin(self, fields: dict[str, str]) -> None:
        self._exchange.end(self.call_id)
        self.call_id = f"CA{uuid4().hex}"
        self.ticket = {}
        self._fields = {"AccountSid": ACCOUNT_SID, "ApiVersion": "2010-04-01", "CallSid": self.call_id, **fields}
        self._fields |= {"Caller": fields["From"], "Called": fields["To"], "FromCity": "", "FromCountry": "US"}
        self._heard = asyncio.Queue()

    async def _wait_for_ring(self) -> str:
        ringing = self._exchange.ringing(self.number)
        deadline_s = time.monotonic() + self._timeout_s
        while ringing.empty() and time.monotonic() < deadline_s:  # noqa: ASYNC110  # Another thread fills it.
            await asyncio.sleep(0.02)
        placed = ringing.get_nowait()
        self._begin({"From": NUMBER, "To": self.number, "Direction": "outbound-api"})
        self._status_callback = placed.status_callback
        return placed.url

    async def _report_end(self, status: str) -> None:
        self._exchange.end(self.call_id)
        url = self._status_callback
        self._status_callback = ""
        if url:
            await self._request(url, CallStatus=status, CallbackSource="call-progress-events")

    async def _request(self, url: str, **fields: str) -> str:
        url, overrides = urldefrag(url)
        if not url.startswith(PUBLIC_URL) or len(url) > _URL_CHARS_MAX:
            raise Refusal(f"11100: invalid URL {url!r}")
        form = self._fields | {"CallStatus": "in-progress"} | fields
        headers = {"X-Twilio-Signature": RequestValidator(AUTH_TOKEN).compute_signature(url, form)}
        for _ in range(1 + int(dict(parse_qsl(overrides)).get("rc", 0))):
            try:
                status, text = await self._post(url.removeprefix(PUBLIC_URL), urlencode(form).encode(), headers)
            except aiohttp.ClientError as error:
                status, text = 502, repr(error)
            if status < 300:
                return text
        raise Refusal(f"11200: status {status}: {text}")

    async def _fetch(self, url: str, **fields: str) -> None:
        """Run the TwiML at a URL, until it waits for the person."""
        response = ElementTree.fromstring(await self._request(url, **fields))
        if response.tag != "Response":
            raise Refusal(f"12100: the root is {response.tag}")
        if response.find("Reject") is not None:
            self._heard.put_nowait(BUSY)
            return
        self._exchange.calls.setdefault(self.call_id, Connected(self.number, self._exchange.now_s()))
        for verb in response:
            if verb.tag == "Say":
                self._heard.put_nowait(verb.text or "")
            elif verb.tag == "Gather":
                self._heard.put_nowait(verb.findtext("Say", ""))
                self._gather_action = verb.attrib["action"]
                return
            elif verb.tag == "Redirect":
                await self._fetch(verb.text or "")
                return
            elif verb.tag == "Connect":
                self._connect(verb)
                return
            elif verb.tag != "Hangup":
                raise Refusal(f"12200: unknown verb {verb.tag}")
        self._heard.put_nowait(HUNG_UP)
        await self._report_end("completed")

    def _connect(self, connect: ElementTree.Element) -> None:
        (relay,) = connect
        if relay.tag != "ConversationRelay" or not relay.get("url", "").startswith("wss://"):
            raise Refusal("64101: <ConversationRelay> needs a wss:// URL")
        for name, value in relay.items():
            is_input = name in ("interruptible", "reportInputDuringAgentSpeech") and value in _INPUTS
            if not is_input and name not in _RELAY_ATTRIBUTES:
                raise Refusal(f"64101: invalid attribute {name}={value}")
        self.ticket = {each.attrib["name"]: each.attrib["value"] for each in relay}
        if any(len(name + value) > _PARAMETER_CHARS_MAX for name, value in self.ticket.items()):
            raise Refusal("64101: a parameter is too long")
        self._relay = relay
        self._connect_action = connect.get("action", "")
        if self._network:
            self._session = asyncio.create_task(self._run_session(self._network, relay.attrib["url"]))

    async def _run_session(self, network: Network, url: str) -> None:
        try:
            with suppress(aiohttp.ClientError):
                await self._relay_messages(await network.connect(url))
            self._session = None
            await self.lose_connection()
        except Exception as error:
            self._heard.put_nowait(error)

    async def _relay_messages(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket
        self.unfinished = ""
        try:
            await socket.send_json({"type": "setup", "callSid": self.call_id, "customParameters": self.ticket})
            async for frame in socket:
                if frame.type is aiohttp.WSMsgType.TEXT:
                    self._play(frame.json())
        finally:
            self._socket = None
            await socket.close()

    def _play(self, message: dict[str, Any]) -> None:
        is_typed = all(type(value) is _TEXT_FIELDS.get(name) for name, value in message.items())
        if not is_typed or message.get("type") != "text" or "token" not in message:
            raise Refusal(f"64107: invalid message {message}")
        self.on_token(message["token"])
        self.unfinished += message["token"]
        if message.get("last"):
            self._heard.put_nowait(self.unfinished)
            self.unfinished = ""


def _session_fields(status: str) -> dict[str, str]:
    return {"SessionId": f"VX{uuid4().hex}", "SessionStatus": status, "SessionDuration": "10"}
