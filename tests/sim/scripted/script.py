"""Run a script's commands, and return its text with their actual output. scripts/README.md describes the format."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from contextlib import ExitStack

SEPARATOR = "----"
_RECORDED_OUTPUT = re.compile(rf"^{SEPARATOR}\n(?:.+\n)*", re.MULTILINE)


class Interpreter:
    """The base of a set of commands. The command `a-b x key=y` calls `do_a_b("x", key="y")`."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        """Ends the simulation after the last command."""
        self._output: list[str] = []

    def say(self, line: str) -> None:
        """Add a line to the output of the current command."""
        self._output.append(line)

    def forget_output(self) -> None:
        """Drop the output so far, such as that of a cluster's start."""
        self._output.clear()

    def run(self, line: str) -> list[str]:
        """Run one command and return its output."""
        name, *words = shlex.split(line)
        arguments = [word for word in words if "=" not in word]
        keywords = dict(word.split("=", 1) for word in words if "=" in word)
        command: Callable[..., None] = getattr(self, "do_" + name.replace("-", "_"))
        self._output = []
        command(*arguments, **keywords)
        return self._output


def play(script: str, interpreter_type: type[Interpreter]) -> str:
    """Return a script with the output that its commands give now, in place of the recorded one."""
    lines = []
    with ExitStack() as stack:
        interpreter = interpreter_type(stack)
        for line in _RECORDED_OUTPUT.sub("", script).splitlines():
            lines.append(line)
            is_command = line and not line.startswith("#")
            output = interpreter.run(line) if is_command else []
            if output:
                lines += [SEPARATOR, *output]
    return "\n".join(lines) + "\n"
