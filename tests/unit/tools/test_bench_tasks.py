"""The command line of the task benchmark."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from tools.benchmarks import main, tasks

HEADER = "TIMESTAMP,ContextTokens,GeneratedTokens\n"


def test_helper_modules_are_not_listed_as_benchmarks() -> None:
    assert [name for name in main.names() if name.startswith("tasks")] == ["tasks"]


@pytest.mark.parametrize("text", ["", "a,b\n1,2\n", f"{HEADER}yesterday,1,2\n", f"{HEADER}2023-11-16 18:15:46,1,2\n"])
def test_an_unusable_trace_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "trace.csv").write_text(text)
    with pytest.raises(SystemExit, match=r"cannot read .*trace\.csv"):
        tasks.run_trace(Mock(), tmp_path / "trace.csv")
