"""Record the replies that an attempt got but did not journal, for `clusterctl replay`. No I/O.

The executor keeps them in memory. If the attempt fails, they become one entry of its line log, which no retry reads.
That entry is written with the traceback, and is deleted with the rest of the journal.
"""

from __future__ import annotations

import json
from collections import defaultdict, deque
from typing import Any

from msgspec.structs import asdict

from worker_agent.common.protocol.requests import (
    Append,
    CheckSubmission,
    Commit,
    ListBlobs,
    ListSchedules,
    ReadKeys,
    ReadLog,
    ReadState,
    Submit,
)

INPUT_BYTES_MAX = 128 << 10
"""The most bytes of replies that are stored per failed attempt. Later ones are left out, so a replay stops there."""
_OVERHEAD_CHARS = 64
_READS = (ReadState, ReadLog, ReadKeys, ListSchedules, ListBlobs)
RECORDED = (*_READS, Submit, CheckSubmission)


def question(request: Any) -> tuple[Any, ...]:
    """Return the key under which a replay looks up the reply to a request of a `RECORDED` type."""
    if isinstance(request, Submit | CheckSubmission):
        return type(request).__name__, request.submission.name, request.submission.idempotency_key
    # Transactions are numbered anew in each attempt.
    return type(request).__name__, *(value for name, value in asdict(request).items() if name != "transaction")


class InputRecorder:
    """Collects the replies to one attempt's reads and submissions since its last commit."""

    def __init__(self) -> None:
        self._answers: list[tuple[tuple[Any, ...], object]] = []
        self._chars = 0
        self._log_ends: dict[str, int] = {}
        """By state key, the end position of each log that an adapter reads without journaling it.

        A replay fetches the log up to that position.
        """

    def observe(self, request: object, answer: object) -> None:
        """Record a served request and its reply, if `clusterctl replay` needs them."""
        if isinstance(request, ReadLog) and request.is_fresh and answer:
            # The answer is [first, end, start, entries] as JSON. Parsing it all would block the worker's loop.
            _first, end, _rest = str(answer).split(",", 2)
            self._log_ends[request.key] = int(end)
        elif isinstance(request, Append):
            for key in request.logs.keys() & self._log_ends:
                self._log_ends[key] += len(request.logs[key])
        elif isinstance(request, RECORDED):
            self._chars += _OVERHEAD_CHARS + len(str(answer))
            if self._chars <= INPUT_BYTES_MAX:
                self._answers.append((question(request), answer))
        elif isinstance(request, Commit):  # The journal has the answers so far.
            self._answers = []
            self._chars = 0

    def encode(self) -> str:
        """Return one line of JSON per answer, within `INPUT_BYTES_MAX`."""
        ends = [(("end", key), end) for key, end in self._log_ends.items()]
        text = "".join(f"{json.dumps(each)}\n" for each in (*ends, *self._answers))
        last_newline = text.rfind("\n", 0, INPUT_BYTES_MAX)
        return text[: last_newline + 1]


def decode_inputs(text: str) -> dict[tuple[Any, ...], deque[Any]]:
    """Parse the output of `InputRecorder.encode`. Return the replies by their `question` key, oldest first."""
    answers = defaultdict[tuple[Any, ...], deque[Any]](deque)
    for asked, answer in map(json.loads, text.splitlines()):
        answers[tuple(asked)].append(answer)
    return answers
