"""clusterctl chat: talk to an agent in the terminal."""

from __future__ import annotations

import importlib
import json
import mimetypes
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, BinaryIO, NamedTuple

import click

from coordinator.apps.threads.calls import File
from coordinator.apps.threads.cli.reader import COMMANDS, ThreadReader
from coordinator.apps.threads.client import ThreadsClient
from coordinator.apps.threads.formatting import event_text
from coordinator.apps.threads.model import MAIN_THREAD, check_attachment_sizes
from coordinator.common.console.errors import EXIT_FAILED
from coordinator.common.console.output import echo
from coordinator.common.console.session import Session, pass_session
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, TaskError, UnknownTask
from coordinator.fleet.tasks.cli.conversation import ReplyPrinter, read_line
from coordinator.fleet.tasks.cli.options import arguments_option
from coordinator.fleet.tasks.cli.tasks import NOTICE_AFTER_S
from coordinator.fleet.tasks.client import TaskHandle, TasksClient
from coordinator.fleet.tasks.history import Retraction

POLL_S = 0.2
"""After this long without output, look whether the turn waits for a signal."""
_END = object()


@click.command()
@click.argument("name", metavar="TASK")
@click.option("--user", required=True, help="The user whose state the handler sees.")
@click.option("--thread", metavar="ID", help=f'Talk in this thread; "{MAIN_THREAD}" if the task is serial="thread".')
@click.option("--attach", "files", type=click.File("rb"), multiple=True, help="A file for the first message.")
@arguments_option
@pass_session
def chat(
    session: Session, name: str, user: str, thread: str | None, files: Sequence[BinaryIO], arguments: dict[str, Any]
) -> int:
    """Talk to an agent: each line is a task, and its reply is streamed.

    A line goes to the parameter `message`, or to the only required one that --args does not give. A parameter
    `messages` gets the conversation so far. If the task, or a child that it awaits, waits for a signal such as an
    approval, you are asked for the value. In a thread, you also see its end, tool calls, and what others add to it.

    A thread also has commands. /new starts the conversation anew, /retry answers your last message again, and
    /edit TEXT replaces it. /title TEXT names the thread, and /search WORDS looks through it.

    Ctrl-C cancels the running turn, and Ctrl-D ends the conversation. Exits with status 1 if a turn has failed.

    \b
    Examples:
      clusterctl chat assistant --user ann
      clusterctl chat assistant --user ann --thread trip --attach map.png
    """
    if session.output != "table":
        raise click.UsageError(f"chat prints text; use `tasks submit --wait` for {session.output}")
    tasks, status = session.client(TasksClient), 0
    history: list[dict[str, str]] = []
    reader = _open_thread(session, name, user, thread, _parameters(tasks, name, arguments))
    if files and not reader:
        raise click.UsageError("only a message in a thread has attachments; add --thread")
    attachments = [File(each.read(), _media_type(each.name), Path(each.name).name) for each in files]
    check_attachment_sizes([len(each.content) for each in attachments])
    if sys.stdin.isatty():
        with suppress(ImportError):
            importlib.import_module("readline")  # It gives `input` line editing and a history.
        echo("Ctrl-C cancels a turn, and Ctrl-D ends the conversation.", err=True)
        if reader:
            echo(f"The commands are {COMMANDS}.", err=True)
    if reader:
        _resume(tasks, reader)
    with suppress(EOFError):
        while True:
            if not (line := (reader.read_line if reader else read_line)(f"{user}> ")):
                continue
            printer, messages = ReplyPrinter(), [*history, {"role": "user", "content": line}]
            try:
                if reader and reader.run_command(line):
                    continue
                if reader:
                    handle, attachments = reader.post(name, line, attachments, arguments), []
                    _TurnWatcher(tasks, handle, printer, reader).run()
                    continue
                # The parameters may change with a reload.
                given = {key: messages if key == "messages" else line for key in _parameters(tasks, name, arguments)}
                reply = _TurnWatcher(tasks, tasks.submit(name, arguments | given, user=user), printer).run()
                history = [*messages, {"role": "assistant", "content": reply}] if reply else messages
            except CoordinatorError as error:
                printer.note(f"error: {error}")
                status = EXIT_FAILED
    return status


def _media_type(filename: str) -> str:
    return mimetypes.guess_type(filename)[0] or "application/octet-stream"


def _open_thread(session: Session, name: str, user: str, thread: str | None, keys: list[str]) -> ThreadReader | None:
    """Choose the thread, if any, for a task whose parameters `keys` take what the person types."""
    definition = session.client(TasksClient).catalog().tasks.get(name)
    if definition is None or keys[0] not in ("message", "messages"):
        if thread is not None:
            raise InvalidRequest(f"{name!r} cannot be a turn; use a task with `message: str`, or omit --thread")
    elif thread is not None or definition.is_serial_in_thread:
        return ThreadReader(session.client(ThreadsClient), MAIN_THREAD if thread is None else thread, user)
    return None


def _resume(tasks: TasksClient, reader: ThreadReader) -> None:
    """Show where a thread stands, and let a person answer its latest open approval."""
    reader.show_end()
    approvals = list(reader.approvals())
    # A script's first message must not be taken for an answer.
    asked = approvals.pop() if approvals and sys.stdin.isatty() else None
    for approval in approvals:
        echo(event_text(approval, f"open {approval.id} "), err=True)
        echo(f"to approve, run: {reader.answer_command(approval.id)}", err=True)
    if asked:
        try:
            _TurnWatcher(tasks, tasks.handle(asked.turn), ReplyPrinter(), reader).run()
        except TaskError as error:
            echo(f"error: {error}", err=True)


def _parameters(tasks: TasksClient, name: str, given: dict[str, Any]) -> list[str]:
    """Return the parameters that take what the person types."""
    catalog = tasks.catalog()
    first = catalog.pipelines[name].stages[0].task if name in catalog.pipelines else name
    if first not in catalog.tasks:
        raise UnknownTask(f"unknown task {name!r}; see `clusterctl tasks catalog`")
    schema = json.loads(catalog.tasks[first].arguments_schema or "{}")
    free = [key for key in schema.get("properties", ()) if key not in given]
    missing = [key for key in free if key in schema.get("required", ())]
    if not (chosen := [key for key in free if key in ("message", "messages")] or missing[:1]):
        raise InvalidRequest(f"task {name!r} has no parameter for your messages; add `message: str`")
    if others := [key for key in missing if key not in chosen]:
        raise InvalidRequest(f"task {name!r} also needs {', '.join(others)}; pass that with --args")
    return chosen


class _Notice(NamedTuple):
    line: str


class _Question(NamedTuple):
    task_id: str
    task_name: str
    signal: str
    until_unix_ms: int
    """Tells successive waits for one signal apart."""


class _TurnWatcher:
    """Follows one submitted message."""

    def __init__(
        self, tasks: TasksClient, handle: TaskHandle, printer: ReplyPrinter, reader: ThreadReader | None = None
    ) -> None:
        self._tasks = tasks
        self._handle = handle
        self._printer = printer
        self._reader = reader
        self._output = SimpleQueue[Any]()
        self._notice_s = time.monotonic() + NOTICE_AFTER_S

    def run(self) -> str:
        """Show the reply and return its text, or "" if the turn is left waiting. Raises CoordinatorError."""
        threading.Thread(target=self._stream, daemon=True).start()
        try:
            if not self._follow():
                if not self._has_next_message:
                    command = "threads answer" if self._reader and self._reader.approvals() else "tasks signal"
                    self._printer.note(f"task {self._handle.id} keeps waiting; answer with `clusterctl {command}`")
                return ""
        except KeyboardInterrupt:
            echo("", err=True)  # Ends the line of the prompt or of the "^C".
            self._handle.cancel()
            if self._reader:
                self._follow()  # The thread keeps the text so far, and records the end.
        result = self._handle.result()
        self._printer.finish(None if self._reader and isinstance(result, str) else result)  # A thread has said it.
        return result if isinstance(result, str) else self._printer.text

    def _stream(self) -> None:
        try:
            with suppress(CoordinatorError):  # `result` reports it.
                stream = self._handle.stream(on_waiting=lambda line: self._output.put(_Notice(line)))
                for value in self._reader.until_end(self._handle.id) if self._reader else stream:
                    self._output.put(value)
        finally:
            self._output.put(_END)

    def _follow(self) -> bool:
        """Return True at the end of the output, or False if the person answers no question."""
        seen: list[_Question] = []
        while True:
            try:
                value = self._output.get(timeout=POLL_S)
            except Empty:
                # Ask on the second look. Output that explains the question may still be on its way.
                before, seen = seen, self._questions()
                if seen and seen == before:
                    if not any(map(self._answer, seen)):
                        return False
                    seen = []
                continue
            if value is _END:
                return True
            if self._reader:
                self._reader.show(value, self._printer, self._handle.id)
            elif isinstance(value, Retraction):
                self._printer.retract()
            elif isinstance(value, _Notice):
                self._printer.note(value.line)
            else:
                self._printer.show(value)

    def _questions(self) -> list[_Question]:
        questions, task_ids = [], [self._handle.id]
        for task_id in task_ids:
            try:
                task = self._tasks.handle(task_id).get(load=False)
            except CoordinatorError:  # The stream outlasts an outage, and so does this.
                continue
            wait, sent = task.wait, {each.name for each in task.signals}
            if sent.isdisjoint(wait.signals):
                questions += [_Question(task.id, task.name, each, wait.until_unix_ms) for each in wait.signals]
            task_ids += [each for each in (task.taker_id, *wait.children) if each and each not in task_ids]
            is_explained = wait.signals or wait.children or task.waiting_cause
            if task.waiting_reason and not is_explained and time.monotonic() > self._notice_s:
                self._notice_s = float("inf")
                self._printer.note(f"task {task.id} is waiting: {task.waiting_reason}")
        return questions

    @property
    def _has_next_message(self) -> bool:
        return bool(self._reader and self._reader.typed_ahead)

    def _answer(self, question: _Question) -> bool:
        if self._has_next_message:
            return False
        approvals = self._reader.approvals() if self._reader else ()
        approval_id = ""
        for approval in approvals:
            if (approval.turn, approval.signal) == (question.task_id, question.signal):
                self._printer.note(event_text(approval))
                approval_id = approval.id
        # A message withdraws the approval.
        on_message = self._reader.take_message if self._reader and approval_id else None
        try:
            value = self._printer.ask(question.task_name, question.signal, on_message)
        except EOFError:
            return False
        # Signals are buffered, so a late answer would approve whatever the task asks next.
        if value and question not in self._questions():
            self._printer.note("the answer was not sent, because that wait has ended")
        elif value:
            self._send_answer(question, approval_id, json.loads(value))
        return bool(value)

    def _send_answer(self, question: _Question, approval_id: str, value: object) -> None:
        try:
            if self._reader and approval_id:
                self._reader.answer(approval_id, value)
            else:
                self._tasks.handle(question.task_id).signal(question.signal, value)
        except InvalidRequest as error:  # It does not fit the question, which is then asked again.
            self._printer.note(str(error))
