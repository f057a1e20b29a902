"""Which files reload an app."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

from coordinator.apps.dev.data_files import DataFiles
from coordinator.common.runtime.sources import DATA_FILES_VARIABLE

APP = """
from pathlib import Path
from worker_agent.handler.data_files import DataFileReporter

reporter = DataFileReporter(lambda path: False)
for name in ("prompt", "written", "replaced", "removed"):
    Path(name).read_text()
reporter.is_starting = False
Path("late").read_text()
Path("written").write_text("by a handler")
Path("new").write_text("by a handler")
Path("new").replace("replaced")
Path("removed").unlink()
"""


def test_only_an_edit_of_what_the_start_read_counts(tmp_path: Path) -> None:
    """The app's own changes do not, even to such a file."""
    for name in ("prompt", "written", "replaced", "removed", "late"):
        (tmp_path / name).touch()
    with closing(DataFiles()) as files:
        variables = os.environ | {DATA_FILES_VARIABLE: files.endpoint}
        subprocess.run([sys.executable, "-c", APP], cwd=tmp_path, env=variables, check=True)
        (tmp_path / "late").write_text("edited")
        assert not files.poll()
        (tmp_path / "prompt").write_text("edited")
        assert (files.poll(), files.poll()) == (True, False)
