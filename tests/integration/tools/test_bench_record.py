"""Recording a benchmark in a Git checkout."""

import signal
import subprocess
from pathlib import Path

import pytest

from tools.benchmarks import main, records, revocation
from tools.benchmarks.page.render import render_benchmarks
from tools.benchmarks.records import PAGE
from tools.benchmarks.result import OURS, Emit


def test_a_failed_run_is_recorded_and_changed_code_is_not(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(emit: Emit) -> None:
        emit(OURS, "revocation_s", 6, "s", {})
        raise TimeoutError

    git = ["git", "-C", str(tmp_path), "-c", "user.name=Ann", "-c", "user.email=ann@example.com"]
    subprocess.run([*git, "init"], check=True)
    subprocess.run([*git, "commit", "--allow-empty", "--no-gpg-sign", "--message=Start"], check=True)
    monkeypatch.setattr(main, "ROOT", tmp_path)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(revocation, "run", run)
    for size in ("--full", "--quick"):  # The first record does not count as a change.
        with pytest.raises(TimeoutError):
            main.main(["revocation", size, "--record"])
    page = render_benchmarks(records.load(tmp_path))[PAGE]
    assert "`tools/bench revocation --quick`" in page
    assert "**Ended early**" in page
    assert "`tools/bench raft`: **Not run**" in page
    assert [each.value for record in records.load(tmp_path) for each in record.results] == [6]

    (tmp_path / "new.py").touch()
    assert main.main(["revocation", "--record"]) == 2
