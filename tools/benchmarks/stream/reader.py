"""Send a turn and read its server-sent events, as a front end does."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass, field
from typing import Any, Literal
from uuid import uuid4

import aiohttp

from tools.benchmarks.stream.tokens import TOKEN_INTERVAL_S
from tools.benchmarks.turn.systems import TurnError

Source = Literal["emit", "thread", "llm"]
"""The task that runs a turn. `emit` is called as a task, `thread` through AG-UI, and `llm` as an OpenAI chat."""

UNFINISHED = "not finished within the time limit"


@dataclass(slots=True)
class ObservedTurn:
    """One turn, and what its reader has seen. Times are on the monotonic clock."""

    source: Source
    due_s: float
    """When the user wants to send it."""
    steps_s: list[float]
    tokens: int
    thread: str = ""
    messages: list[dict[str, str]] = field(default_factory=list)
    """The front end's copy of the thread, which the user's turns share."""
    delays_ms: list[float] = field(default_factory=list)
    """For each token that has arrived."""
    reply_due_s: float | None = None
    """When the first token was due; None until it arrives."""
    failure: str | None = UNFINISHED

    async def run(self, http: aiohttp.ClientSession, url: str, secret: str) -> None:
        """Send the turn to a gateway's /v1 with a user's token, and read the reply. Sets `failure`."""
        path, body = "tasks/emit", {"steps_s": self.steps_s, "tokens": self.tokens}
        if self.source == "llm":
            path = "chat/completions"
            body |= {"model": "llm", "stream": True, "messages": [{"role": "user", "content": "Hello"}]}
        elif self.source == "thread":
            self.messages.append({"id": uuid4().hex, "role": "user", "content": json.dumps(body)})
            path, body = "ag-ui/thread", {"threadId": self.thread, "runId": uuid4().hex, "messages": self.messages}
        headers = {"Authorization": f"Bearer {secret}", "Accept": "text/event-stream"}
        try:
            async with http.post(f"{url}/{path}", json=body, headers=headers) as response:
                if not response.ok:
                    raise TurnError(f"status {response.status}: {(await response.text()).strip()}")
                rest = b""
                async for data in response.content.iter_any():
                    *events, rest = (rest + data).split(b"\n\n")
                    now_s = time.monotonic()
                    for event in events:
                        self.on_event(now_s, event.decode())
            if self.failure:
                raise TurnError("the stream ended early")
        except (TurnError, aiohttp.ClientError) as error:
            self.failure = str(error) or repr(error)

    def on_event(self, now_s: float, event: str) -> None:
        """Record an event's tokens, or the end of the reply. Raises TurnError."""
        fields = {name: value for name, _, value in (line.partition(": ") for line in event.split("\n"))}
        kind, data = fields.get("event"), fields.get("data")
        if data is None or kind == "accepted":
            return
        body = None if data == "[DONE]" else json.loads(data)
        if body is None or (kind == "done" and body["state"] == "succeeded") or self._is_run_finished(body):
            if len(self.delays_ms) != self.tokens:
                raise TurnError(f"wrong tokens: got {len(self.delays_ms)} of {self.tokens}")
            self.failure = None
        elif kind == "output":
            self._on_text(now_s, body)
        elif self.source == "thread" and body["type"] not in ("RUN_ERROR", "RUN_FINISHED", "MESSAGES_SNAPSHOT"):
            if body["type"] == "TEXT_MESSAGE_START":
                self.messages.append({"id": body["messageId"], "role": "assistant", "content": ""})
            elif body["type"] == "TEXT_MESSAGE_CONTENT":
                self.messages[-1]["content"] += body["delta"]
                self._on_text(now_s, body["delta"])
        elif kind is None and "choices" in body:
            self._on_text(now_s, body["choices"][0]["delta"].get("content", ""))
        else:
            raise TurnError(f"{kind or 'error'} event: {body.get('error') or body}")

    def _is_run_finished(self, body: Any) -> bool:
        return self.source == "thread" and body.get("outcome") == {"type": "success"}

    def _on_text(self, now_s: float, text: str) -> None:
        for token in text.split():  # The chat endpoint joins the tokens that it gets together.
            index, _, due_s = token.partition("@")
            if index != str(len(self.delays_ms)):
                raise TurnError(f"wrong tokens: got number {index} instead of {len(self.delays_ms)}")
            if self.reply_due_s is None:
                self.reply_due_s = float(due_s)
            self.delays_ms.append(1_000 * (now_s - float(due_s)))

    def overdue_ms(self, now_s: float) -> list[float]:
        """Return how late the tokens are that a stalled reply still owes. Leaving them out would hide the stall."""
        if self.failure != UNFINISHED or self.reply_due_s is None:
            return []
        dues_s = (self.reply_due_s + index * TOKEN_INTERVAL_S for index in range(len(self.delays_ms), self.tokens))
        return [1_000 * (now_s - due_s) for due_s in dues_s if due_s < now_s]

    def first_token_delays_ms(self, now_s: float) -> list[float]:
        """Return the user's wait for the first token, less the steps' own time. Empty if an error came instead."""
        if self.reply_due_s is not None:
            now_s = self.reply_due_s + self.delays_ms[0] / 1_000
        elif self.failure != UNFINISHED:
            return []
        return [1_000 * (now_s - self.due_s - sum(self.steps_s))]
