"""Validate task arguments against a JSON Schema.

Validation can take arbitrarily long, so a worker runs this module as a child process for the expensive cases.
"""

from __future__ import annotations

import json
import math
import os
import pickle
import re
import signal
import sys
from contextlib import suppress
from typing import NamedTuple, NoReturn

from coordinator.common.model.errors import CorruptData
from coordinator.features.blobs.reference import Reference
from coordinator.features.blobs.transfer import decompress
from coordinator.fleet.tasks.nesting import TOO_DEEP, is_too_deep
from coordinator.fleet.tasks.schemas import compile_schema
from coordinator.fleet.tasks.unset_fields import UNSET_FIELDS
from worker_agent.tasks.rpc.arguments.digests import digest_arguments

PROBLEM_CHARS_MAX = 300
NICENESS = 5
MEMORY_BYTES_MAX = 2 << 30
"""The memory limit of the checker process. Parsed JSON can take thirty times the size of its text."""


class CompressedText(NamedTuple):
    """JSON arguments that are stored as a blob: its compressed `parts`, and the text `before` and `after` it."""

    before: str
    reference: Reference
    parts: list[bytes]
    after: str

    def expand(self) -> str:
        """Return the whole text. Raises CorruptData or UnicodeError."""
        text = b"".join(decompress(self.reference, *each) for each in enumerate(self.parts)).decode()
        return self.before + text + self.after


_HIGH, _LOW = "[dD][89abAB]..", "[dD][c-fC-F].."
_LONE_SURROGATE = re.compile(rf"\\u(?:{_HIGH}(?!\\u{_LOW})|(?<!\\u{_HIGH}\\u){_LOW})")
"""Matches the JSON escape of an unpaired UTF-16 surrogate, which Python parses but a handler cannot.

Escaped backslashes must be removed from the text first.
"""


def find_problem(schema: str, text: str, *, may_backtrack: bool) -> str:
    """Return why JSON text is not an object that matches the schema, or ""."""
    try:
        arguments = _DECODER.decode(text)
        if not isinstance(arguments, dict):
            raise ValueError("expected a JSON object")
        if is_too_deep(text):
            return TOO_DEEP
        if lone := _LONE_SURROGATE.search(text.replace(r"\\", "_")):
            raise ValueError(f"{lone[0]} is half of a surrogate pair; send the whole character")
        arguments.pop(UNSET_FIELDS, None)  # It describes the arguments, and is not one of them.
        # Without a validator, for example for a pattern in Python's dialect, only the handler process validates.
        if schema and (validate := compile_schema(schema, may_backtrack)):
            validate(arguments)
    except RecursionError:
        return TOO_DEEP
    except ValueError as error:
        path = ".".join(map(str, getattr(error, "instance_path", ())))
        problem, half = f"{path}{': ' if path else ''}{getattr(error, 'message', error)}", PROBLEM_CHARS_MAX // 2
        # A message quotes the offending value, which may be large, before it names the problem.
        return problem if len(problem) <= PROBLEM_CHARS_MAX else f"{problem[:half]}...{problem[-half:]}"
    return ""


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON")


def _parse_float(text: str) -> float:
    if math.isinf(number := float(text)):
        raise ValueError(f"the number {text} is too large; send one below 1e308")
    return number


_DECODER = json.JSONDecoder(parse_constant=_reject_constant, parse_float=_parse_float)


def _answer(schema: str | None, text: str | CompressedText) -> str | bytes:
    """Return the problem of some arguments, or "". Without a schema, they are valid, so return their digest."""
    try:
        whole = text if isinstance(text, str) else text.expand()
    except CorruptData, UnicodeError:
        return "expected a JSON object in UTF-8"
    if schema is not None:
        return find_problem(schema, whole, may_backtrack=True)
    return digest_arguments(whole)


def serve() -> None:
    """Run the checker process: read (schema, text, CPU limit) requests, and write each one's `_answer`.

    The first message is sent before any request, and tells the worker that the process is ready.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the worker.
    if sys.platform != "win32":
        import resource

        os.nice(NICENESS)
        with suppress(ValueError, OSError):  # A lower limit is in force, or the system has none.
            resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    answer = _answer("{}", "{}")
    with suppress(EOFError, BrokenPipeError, MemoryError):
        while True:
            pickle.dump(answer, sys.stdout.buffer)
            sys.stdout.buffer.flush()
            schema, text, cpu_s_max = pickle.load(sys.stdin.buffer)
            if sys.platform != "win32":  # The worker kills this process, unless the worker is killed first.
                signal.setitimer(signal.ITIMER_PROF, 2 * cpu_s_max)
            answer = _answer(schema, text)
            del text


if __name__ == "__main__":
    serve()
