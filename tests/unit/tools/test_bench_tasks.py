"""The list of benchmarks, and the command line of the task benchmark."""

from importlib.util import find_spec
from pathlib import Path
from unittest.mock import Mock

import pytest

from tools.benchmarks.main import benchmarks
from tools.benchmarks.tasks.benchmark import run_trace

HEADER = "TIMESTAMP,ContextTokens,GeneratedTokens\n"


def test_every_listed_benchmark_has_a_module() -> None:
    assert {"tasks", "failover"} <= benchmarks().keys()
    assert all(find_spec(module) for module in benchmarks().values())


@pytest.mark.parametrize("text", ["", "a,b\n1,2\n", f"{HEADER}yesterday,1,2\n", f"{HEADER}2023-11-16 18:15:46,1,2\n"])
def test_an_unusable_trace_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "trace.csv").write_text(text)
    with pytest.raises(SystemExit, match=r"cannot read .*trace\.csv"):
        run_trace(Mock(), tmp_path / "trace.csv")
