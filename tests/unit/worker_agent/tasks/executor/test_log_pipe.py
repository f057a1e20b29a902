"""Log lines between a handler process and the executor."""

from __future__ import annotations

import io
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from worker_agent.common.protocol.log_pipe import LINE_CHARS_MAX, LogReader, LogWriter
from worker_agent.runtime.logs import CUT_MARK, AttemptLog, capture_output, current_logs


@pytest.mark.parametrize("read_bytes", [1, 3, 1000, 1 << 20])
def test_lines_and_other_output_are_separated_however_they_are_read(tmp_path: Path, read_bytes: int) -> None:
    """Lines are whole, valid Unicode and visibly cut, even if they look like records."""
    with (tmp_path / "pipe").open("wb", buffering=0) as pipe:
        log = AttemptLog(partial(LogWriter(pipe.fileno()).write, 7))
        pipe.write(b"no newline\0")
        for text in ("a", "é\r\n\n\0log\ud800\n", "x" * LINE_CHARS_MAX, "y" * 100, "\nrest"):
            log.write(text)
        pipe.write(b"\0logdamaged\n")
        log.flush()
    data, reader = (tmp_path / "pipe").read_bytes(), LogReader()
    reads = [reader.feed(data[start : start + read_bytes]) for start in range(0, len(data), read_bytes)]
    lines = [record.text for records, _ in reads for record in records]
    assert lines == ["aé", "", "\0log?", "x" * LINE_CHARS_MAX + CUT_MARK, "rest"]
    assert b"".join(other for _, other in reads) == b"no newline\0damaged\n"


def test_output_is_captured_after_an_app_wraps_it_again(tmp_path: Path) -> None:
    """Scripts do that to choose an encoding."""
    lines: list[str] = []
    with (tmp_path / "output").open("w") as output, pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stdout", output)
        patch.setattr("sys.stderr", output)
        patch.setattr("logging.basicConfig", lambda **_: None)
        capture_output()
        stdout: Any = sys.stdout
        token = current_logs.set((AttemptLog(lines.append),))
        try:
            with io.TextIOWrapper(stdout.detach(), encoding="utf-8") as wrapped:
                wrapped.write("é\n")
                assert wrapped.fileno() == output.fileno()
            stdout.writelines(["still ", "open\n"])
        finally:
            current_logs.reset(token)
    assert lines == ["é", "still open"]
