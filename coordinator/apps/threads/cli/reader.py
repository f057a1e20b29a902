"""Show the thread of `clusterctl chat`: its latest messages, its running turns, and new messages between turns."""

from __future__ import annotations

import shlex
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from coordinator.api.conversion import to_proto
from coordinator.api.records import Thread, ThreadEvent
from coordinator.apps.threads.calls import File
from coordinator.apps.threads.client import ThreadsClient
from coordinator.apps.threads.controls import is_bare_answer
from coordinator.apps.threads.drafts import Drafts
from coordinator.apps.threads.formatting import event_text, match_text
from coordinator.common.console.output import echo
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, Refused
from coordinator.fleet.tasks.cli.conversation import ReplyPrinter, read_line
from coordinator.fleet.tasks.client import TaskHandle

RECENT_EVENTS = 12
IDLE_POLL_S = 1.0
COMMANDS = "/new, /stop, /retry, /edit TEXT, /title TEXT and /search WORDS"


class ThreadReader:
    """Shows each event once. Replies go to standard output, and everything else to standard error."""

    def __init__(self, client: ThreadsClient, thread: str, user: str) -> None:
        self._client, self._thread, self._user = client, thread, user
        self._position = 0
        self._drafts, self._message_id = Drafts(), ""
        self.typed_ahead: list[str] = []
        """Messages that were typed in place of an answer. `read_line` returns them first."""

    def answer_command(self, approval_id: str) -> str:
        """Return the shell command that answers yes to an approval."""
        return shlex.join(["clusterctl", "threads", "answer", self._thread, approval_id, "true", "--user", self._user])

    def show_end(self) -> None:
        """Show the last events, if the thread exists."""
        with suppress(Refused):
            for event in self._client.read(self._thread, user=self._user, limit=RECENT_EVENTS, view="visible").events:
                self._position = event.position
                if event.state != "succeeded":
                    echo(event_text(event), err=True)

    def approvals(self) -> Sequence[ThreadEvent]:
        """Return the open approvals."""
        with suppress(Refused):
            return self._client.read(self._thread, user=self._user, limit=1).approvals
        return ()

    def answer(self, approval_id: str, value: object) -> None:
        """Answer an approval, or say that it is no longer open."""
        try:
            self._client.answer(self._thread, approval_id, value, user=self._user)
        except Refused as error:
            echo(str(error), err=True)

    def take_message(self, text: str) -> bool:
        """Keep a text that was typed in place of an answer, unless it would leave the question open, like "OK"."""
        if is_bare_answer(text):
            return False
        self.typed_ahead.append(text)
        return True

    def run_command(self, line: str) -> bool:
        """Run a line if it is one of the commands that start no turn, and return whether it was."""
        command, _, text = line.partition(" ")
        if command == "/title":
            self._client.set_title(self._thread, text, user=self._user)
        elif command == "/search":
            page = self._client.search(text, user=self._user, thread=self._thread)
            for found in list(map(match_text, page.matches)) or ["no messages"]:
                echo(found, err=True)
        elif line == "/new":
            if self._describe().has_resident:  # The program keeps its own history, and may know this command.
                return False
            self._position = self._client.reset(self._thread, user=self._user).length
            echo("the conversation starts anew", err=True)
        else:
            return False
        return True

    def post(self, task: str, line: str, files: Sequence[File], arguments: dict[str, Any]) -> TaskHandle:
        """Post a message, or else `/retry` or `/edit` the last one. Return the turn."""
        options: dict[str, Any] = {"user": self._user, "thread": self._thread, "arguments": arguments}
        command, _, text = line.partition(" ")
        turn: TaskHandle
        if line == "/retry":
            turn = self._client.regenerate(task, self._last_message(), seen=self._position, **options)
        elif command == "/edit":
            turn = self._client.post(task, text, replaces=self._last_message(), seen=self._position, **options)
        else:
            turn = self._client.post(task, line, attachments=files, **options)
        # The thread starts again if it has been deleted.
        self._position = min(self._position, turn.get(load=False).thread_position - 1)
        return turn

    def _describe(self) -> Thread:
        return self._client.read(self._thread, user=self._user, limit=1).thread

    def _last_message(self) -> int:
        """Return the position of the user's last visible message."""
        before = 0
        while True:
            page = self._client.read(self._thread, user=self._user, before=before, view="visible")
            positions = [each.position for each in page.events if each.type == "user"]
            if positions:
                return positions[-1]
            if not page.has_more:
                raise InvalidRequest("this conversation has no message of yours yet; write one")
            before = page.events[0].position

    def until_end(self, turn: str) -> Iterator[ThreadEvent]:
        """Yield the events that have not been shown, up to the end of a turn."""
        for event in self._client.follow(self._thread, user=self._user, after=self._position):
            yield event
            if event.type == "end" and event.turn == turn:
                return

    def show(self, event: ThreadEvent, printer: ReplyPrinter, own_turn: str = "") -> None:
        """Show an event. The caller deals with the message, the approvals and the outcome of its own turn."""
        self._position = event.position or self._position
        for addition in self._drafts.add(to_proto(event)):
            if addition.text and addition.id != self._message_id:  # A task may speak in the middle of a reply.
                self._message_id = addition.id
                printer.end_line()
            if addition.is_replacement:
                printer.retract()
            printer.show(addition.text)
        if event.type in ("assistant", "notice"):
            printer.end_line()
            if event.tool_calls:
                printer.note(event_text(replace(event, text="")))
        elif event.type == "summary":
            printer.note("[earlier messages have been summarized for the model]")
        elif event.type in ("tool", "waiting") or (event.position and event.turn != own_turn):
            if event.state != "succeeded":
                printer.note(event_text(event))

    def read_line(self, prompt: str) -> str:
        """Read a line, and meanwhile show what others add. Raises EOFError."""
        if self.typed_ahead:
            return self.typed_ahead.pop(0)
        is_read = threading.Event()
        (watcher := threading.Thread(target=self._watch, args=(prompt, is_read), daemon=True)).start()
        try:
            line = read_line(prompt)
        finally:
            is_read.set()
        watcher.join()
        return line

    def _watch(self, prompt: str, is_read: threading.Event) -> None:
        # Whole messages only: a draft would be written into the line that is being typed.
        while not is_read.wait(IDLE_POLL_S):
            with suppress(CoordinatorError):  # The next message reports it.
                if not (events := self._client.read(self._thread, user=self._user, after=self._position).events):
                    continue
                echo("", err=True)
                for event in events:
                    self.show(event, ReplyPrinter())
                if readline := sys.stdin.isatty() and sys.modules.get("readline"):
                    echo(prompt + readline.get_line_buffer(), err=True, newline=False)
