"""Show a task's reply on the terminal, and ask for its signals. `clusterctl chat` and `clusterctl run` share this."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from functools import cache

from coordinator.common.config.text_files import read_piped_lines
from coordinator.common.console.output import echo, json_text, multiline, safe
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.waits import parse_value

_ANSWERS = {"y": "true", "yes": "true", "n": "false", "no": "false"}
_piped_lines = cache(read_piped_lines)
"""All reads of a pipe share one decoder, because only its first bytes have the byte order mark."""


class ReplyPrinter:
    """Prints emitted strings as running text, other values as JSON lines, and then the rest of the result."""

    def __init__(self) -> None:
        self.text = ""
        self._is_line_open = False

    def show(self, value: object) -> None:
        """Print an emitted value."""
        if not isinstance(value, str):
            self.end_line()
            echo(json_text(value))
        elif value:
            echo(multiline(value), newline=False)
            self.text += value
            self._is_line_open = not value.endswith("\n")

    def retract(self) -> None:
        """Tell the user that output was retracted. The result is then printed in full, unless it is emitted again."""
        self.note("[interrupted; the reply starts again]")
        self.text = ""

    def finish(self, result: object) -> None:
        """Print the result, unless it has been emitted."""
        if isinstance(result, str) and result.startswith(self.text):
            self.show(result.removeprefix(self.text))
        elif result is not None and not (isinstance(result, str) and self.text.endswith(result)):
            self.end_line()
            self.show(result)
        self.end_line()

    def note(self, line: str) -> None:
        """Print a line that is not part of the reply, to standard error."""
        self.end_line()
        echo(line, err=True)

    def end_line(self) -> None:
        """Complete the current line of text."""
        if self._is_line_open:
            self._is_line_open = False
            echo("")

    def ask(self, task_name: str, signal: str, on_message: Callable[[str], bool] | None = None) -> str:
        """Return the JSON value that the person gives for a signal, or "" for none. Raises EOFError.

        Args:
            on_message: Is offered a number or any other text as a message, and returns whether it took it.
        """
        self.note(f"{task_name} waits for {signal}.")
        choices = "y, n, a message, a JSON object," if on_message else "y, n, a JSON value,"
        while answer := read_line(f"{choices} or Enter for no answer> "):
            signal_value = _parse_answer(answer, takes_numbers=on_message is None)
            if signal_value:
                return signal_value
            if on_message and on_message(answer):
                break
            self.note("that is not y, n or JSON; put text in double quotes")
        return ""


def _parse_answer(line: str, *, takes_numbers: bool) -> str:
    """Return the JSON value that a typed line stands for, or "" if it is no answer.

    In a thread, "7" is a message, as it is in every other client. As an answer, it would be true in an `if`.
    """
    try:
        value = parse_value(_ANSWERS.get(line.lower(), line))
    except InvalidRequest:  # As a string, a mistyped "no" would be true.
        return ""
    is_number = type(value) in (int, float)
    return "" if is_number and not takes_numbers else json.dumps(value)


def read_line(prompt: str) -> str:
    """Read a line of standard input, with a prompt if a person types it. Raises EOFError or ConfigError."""
    if not sys.stdin.isatty():
        line = next(_piped_lines(sys.stdin.buffer), None)
        if line is None:
            raise EOFError
        return line.strip()
    if sys.stdout.isatty():
        return input(safe(prompt)).strip()
    echo(prompt, err=True, newline=False)
    return input().strip()
