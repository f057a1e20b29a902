"""The requests with which one user costs a gateway most. They are for the app in `apps/costly.py`.

`store_history` gives the user something large to read. `build` makes a request of any shape for any route, and
`worst_requests` lists those that once took the service from other users. `send_unread` sends one, and reads nothing.
"""

from __future__ import annotations

import base64
import json
import re
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from http.client import HTTPConnection
from typing import Any
from uuid import uuid4

from coordinator.apps.threads.model import ATTACHMENT_BYTES_MAX
from coordinator.common.config.addresses import split_address
from tests.support.waiting import WAIT_S

APP = "tests.support.apps.costly:app"
LONG_THREAD = "long"
ESCAPED_TEXT = "\x01" * 1_000_000
"""About the longest message. As JSON it is six times as long."""
_VALUE = "<value>"
"""Stands for JSON that is too deep for `json.dumps`."""

Json = dict[str, Any]


@dataclass(frozen=True)
class Request:
    """An HTTP request, without its token."""

    method: str
    target: str
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)
    chunk_bytes: int = 0
    """If it is not 0, the body is sent in chunks of this size."""

    def encode(self, token: str) -> bytes:
        headers = {"Host": "gateway", "Authorization": f"Bearer {token}", **self.headers}
        body = self.body
        if self.chunk_bytes:
            headers["Transfer-Encoding"] = "chunked"
            chunks = [body[start : start + self.chunk_bytes] for start in range(0, len(body), self.chunk_bytes)]
            body = b"".join(b"%x\r\n%s\r\n" % (len(each), each) for each in [*chunks, b""])
        elif body or self.method != "GET":
            headers["Content-Length"] = str(len(body))
        lines = [f"{self.method} {self.target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
        return "\r\n".join([*lines, "", ""]).encode() + body


@dataclass(frozen=True)
class Shape:
    """What to put into a body, wherever its route has a place for that."""

    text: str = "hi"
    value: str = "null"
    """JSON, for where the route takes any."""
    history_values: int = 0
    """About how many JSON values the earlier messages have."""
    is_history_invalid: bool = False
    file: str = ""
    """The address of an attachment."""
    file_count: int = 1
    chunk_bytes: int = 0
    thread: str = "short"
    """The thread, for the routes that name it in the body."""

    def history(self, message: Json, *, value_count: int) -> list[Any]:
        """Return the earlier messages, given one of them and how many values it has."""
        if self.is_history_invalid:
            return [0] * self.history_values
        numbers = range(self.history_values // value_count)
        return [message | {"id": f"m{number}"} if "id" in message else message for number in numbers]

    def files(self, part: Json) -> list[Json]:
        """Return the attachments, given one of them."""
        return [part] * self.file_count if self.file else []


def _objects(count: int) -> str:
    return f"[{','.join(['{}'] * count)}]"


def _nested(depth: int) -> str:
    return "[" * depth + "]" * depth


def _data_url(size_bytes: int) -> str:
    return f"data:image/png;base64,{base64.b64encode(bytes(size_bytes)).decode()}"


SHAPES: dict[str, Callable[[], Shape]] = {
    "the most values of a signal": lambda: Shape(value=_objects(21_000)),
    "the most objects": lambda: Shape(value=_objects(95_000)),
    "the most keys": lambda: Shape(value=json.dumps({str(number): 0 for number in range(190_000)})),
    "too many values": lambda: Shape(value=_objects(1_000_000)),
    "the most messages": lambda: Shape(history_values=190_000),
    "the most mistakes": lambda: Shape(history_values=190_000, is_history_invalid=True),
    "the longest message": lambda: Shape(text=ESCAPED_TEXT),
    # One such character makes Python take four bytes for each of the others.
    "the longest text": lambda: Shape(text="\U0001f600" + "a" * 30_000_000),
    "the longest value": lambda: Shape(text="\U0001f600", value=f'"{"a" * 30_000_000}"'),
    "the largest file": lambda: Shape(text="\U0001f600", file=_data_url(ATTACHMENT_BYTES_MAX)),
    "the most files": lambda: Shape(file=_data_url(1), file_count=20_000),
    "a stored file many times": lambda: Shape(file="/v1/threads/file/attachments/1/0", file_count=20, thread="file"),
    "the deepest value": lambda: Shape(value=_nested(190)),
    "a value that is too deep": lambda: Shape(value=_nested(30_000)),
    "the smallest chunks": lambda: Shape(text="a" * 10_000, chunk_bytes=1),
}


def _message(shape: Shape) -> Json:
    files = shape.files({"url": shape.file})
    return {"task": "echo", "text": shape.text, "attachments": files, "arguments": {"extra": _VALUE}}


def _arguments(shape: Shape) -> Json:
    return {"message": shape.text, "extra": _VALUE}


def _completion(shape: Shape) -> Json:
    parts = [
        {"type": "text", "text": shape.text},
        *shape.files({"type": "image_url", "image_url": {"url": shape.file}}),
    ]
    messages = [*shape.history({"role": "user", "content": "hi"}, value_count=3), {"role": "user", "content": parts}]
    return {"model": "echo", "stream": True, "messages": messages, "extra": _VALUE}


def _ag_ui_run(shape: Shape) -> Json:
    file = {"type": "image", "source": {"type": "url", "value": shape.file}}
    parts = [{"type": "text", "text": shape.text}, *shape.files(file)]
    history = shape.history({"id": "", "role": "user", "content": "hi"}, value_count=4)
    messages = [*history, {"id": uuid4().hex, "role": "user", "content": parts}]
    return {"threadId": shape.thread, "runId": "r", "messages": messages, "tools": [], "context": [], "state": _VALUE}


def _ai_sdk_chat(shape: Shape) -> Json:
    parts = [{"type": "text", "text": shape.text}, *shape.files({"type": "file", "url": shape.file})]
    history = shape.history({"id": "", "role": "user", "parts": [{"type": "text"}]}, value_count=6)
    messages = [*history, {"id": uuid4().hex, "role": "user", "parts": parts}]
    return {"id": shape.thread, "messages": messages, "context": _VALUE}


def _tool_call(shape: Shape) -> Json:
    params = {"name": "echo", "arguments": _arguments(shape)}
    return {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}


_BODIES: dict[str, Callable[[Shape], Json]] = {
    "/v1/threads/{id}": lambda shape: {"title": shape.text},
    "/v1/threads/{id}/messages": _message,
    "/v1/threads/{id}/rewind": lambda shape: {"position": 1},
    "/v1/threads/{id}/regenerate": lambda shape: {"task": "echo", "position": 1, "arguments": {"extra": _VALUE}},
    "/v1/chat/completions": _completion,
    "/v1/ag-ui/{task}": _ag_ui_run,
    "/v1/ai-sdk/{task}": _ai_sdk_chat,
    "/mcp": _tool_call,
}
"""The bodies of the routes that do not take a task's arguments, or any JSON."""
_QUERIES = {
    ("GET", "/v1/tasks"): "limit=1000",
    ("GET", "/v1/questions"): "limit=1000",
    ("POST", "/v1/tasks/{name}"): "wait_s=45",
    ("GET", "/v1/threads/{id}"): "limit=1000",
    ("GET", "/v1/threads/{id}/search"): "q=absent",
    ("PUT", "/v1/schedules/{name}"): "task=echo&every_s=86400&paused=true",
}


@dataclass(frozen=True)
class History:
    """What `store_history` has stored, apart from the threads LONG_THREAD and "file", and the blob "echo"."""

    task_id: str = "none"
    """A task with large output and a large result."""


def build(method: str, route: str, shape: Shape, history: History) -> Request:
    """Return a request for a route, such as "/v1/threads/{id}". It reads the user's history, but never removes it."""
    is_read = method in ("GET", "HEAD")
    thread = LONG_THREAD if is_read else "short"
    values = {"id": history.task_id if route.startswith("/v1/tasks") else thread, "position": "1", "index": "0"}
    if route.startswith("/v1/questions"):
        values["id"] = f"{history.task_id}:ok.1"
    name = "echo"
    if route.startswith("/v1/blobs") and not is_read:
        name = "other"
    elif route.startswith("/chat/static"):
        name = "view/turns.js"
    target = re.sub(r"{(\w+)}", lambda match: values.get(match[1], name), route)
    query = _QUERIES.get((method, route))
    if query:
        target += f"?{query}"
    if is_read or method == "DELETE":
        return Request(method, target, headers={"Last-Event-ID": f"{history.task_id} 1"} if route == "/mcp" else {})
    body = json.dumps(_BODIES.get(route, _arguments)(shape), ensure_ascii=False, separators=(",", ":"))
    body = body.replace(f'"{_VALUE}"', shape.value)
    return Request(method, target, body.encode(), {"Content-Type": "application/json"}, shape.chunk_bytes)


def worst_requests() -> dict[str, Request]:
    """Return the requests that cost most, by what they do. Those that read need `store_history`."""

    def post(route: str, shape: str) -> Request:
        return build("POST", route, SHAPES[shape](), History())

    return {
        "a stream of a long thread": build("GET", "/v1/threads/{id}/events", Shape(), History()),
        "a page of a long thread": build("GET", "/v1/threads/{id}", Shape(), History()),
        "all messages of a long thread": build("GET", "/v1/ai-sdk/{task}/{id}/messages", Shape(), History()),
        "a message with the most objects": post("/v1/threads/{id}/messages", "the most objects"),
        "a run with the most messages": post("/v1/ag-ui/{task}", "the most messages"),
        "a completion with the most messages": post("/v1/chat/completions", "the most messages"),
        "a completion with the largest file": post("/v1/chat/completions", "the largest file"),
        "a message in the smallest chunks": build(
            "POST", "/v1/threads/{id}/messages", Shape(text="a" * 150_000, chunk_bytes=1), History()
        ),
    }


def store_history(address: str, token: str, *, message_count: int = 10) -> History:
    """Give a token's user a thread with 2 MB for each message, and other large things. `address` is without TLS."""

    def call(request: Request) -> Any:
        headers = {"Authorization": f"Bearer {token}", **request.headers}
        with closing(HTTPConnection(address, timeout=10 * WAIT_S)) as connection:
            connection.request(request.method, request.target, request.body, headers)
            response = connection.getresponse()
            body = response.read()
        assert response.status in (200, 202), body
        return json.loads(body)

    first = Shape(file=_data_url(ATTACHMENT_BYTES_MAX))
    # The newest pages have the escaped texts, because most routes read those.
    later = [Shape(text="a" * len(ESCAPED_TEXT))] * (message_count - 3) + [Shape(text=ESCAPED_TEXT)] * 3
    for shape in (first, *later):
        request = build("POST", "/v1/threads/{id}/messages", shape, History())
        turn = call(replace(request, target=f"/v1/threads/{LONG_THREAD}/messages"))["turn"]
    assert call(Request("GET", f"/v1/tasks/{turn}?wait_s=45"))["state"] == "succeeded"
    call(replace(build("POST", "/v1/threads/{id}/messages", first, History()), target="/v1/threads/file/messages"))
    call(Request("PUT", "/v1/blobs/echo", bytes(10_000_000)))
    task = call(Request("POST", "/v1/tasks/large?wait_s=45", b'{"size_chars": 4000000}'))
    assert task["state"] == "succeeded", task
    return History(task["id"])


def send_unread(address: str, data: bytes, tls: ssl.SSLContext | None = None) -> socket.socket:
    """Send an encoded request on a connection that takes little of the response. The server may close it meanwhile."""
    connection = socket.socket()
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    connection.settimeout(WAIT_S)
    connection.connect(split_address(address))
    if tls:
        connection = tls.wrap_socket(connection)
    with suppress(OSError):
        connection.sendall(data)
    return connection
